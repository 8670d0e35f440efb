//! Changes of a coded placement group's (PG's) holders, other than moves.
//!
//! Only the primary makes a holder complete, after an audit (E2). It also makes one incomplete before it seals without
//! it (E9). The MDM does so when a device loses its data (E13).

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{DeviceId, Epoch, PgId, SdsId};

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{
            CommandRejection, Effect,
            audit::{AuditEvent, object_names::counted},
            done,
            pg::member_of,
            validate,
        },
        erasure::bugs::Bug,
        feature, listed,
        model::{Device, Pg, Pool, Severity},
        rebuild::moves::ReplicaAssignment,
    },
};

impl feature::Erasure {
    /// Checks the part of a proposal that concerns holders. The caller checks the proposer and the epoch.
    pub(in crate::state::apply) fn check_holder_changes(&self, id: PgId, raw: &proto::Proposal) -> Result<(), String> {
        let Some(pg) = self.pgs.get(id).filter(|_| raw.changes_holders()) else { return Ok(()) };
        if pg.coding.is_none() {
            return Err("its pool is not erasure-coded, so it has no holders".to_owned());
        }
        if raw.activate || raw.lost_writes_device_id != 0 {
            return Err("an activation or a report of lost writes cannot change holders".to_owned());
        }
        let mut named = raw.complete_holders.iter().map(|it| &it.device_id).chain(&raw.incomplete_device_ids);
        if let Some(device) = named.find(|id| !pg.replicas.contains(&DeviceId(**id))) {
            return Err(format!("device {device} is not one of its holders"));
        }
        for holder in raw.complete_holders.iter().map(member_of) {
            if raw.incomplete_device_ids.contains(&holder.device.get()) {
                return Err(format!("device {} is named as both complete and incomplete", holder.device));
            }
            // A primary serves nothing before the activation, so it cannot have finished an audit (safety rule S11).
            if !pg.is_activated() {
                return Err(format!("PG epoch {} is not activated, so no holder can be complete", pg.config.epoch));
            }
            let is_current = self.pgs().current_member(holder.device) == Some(holder) && self.is_alive(&holder);
            if !is_current && !Bug::AnyIncarnationCompletes.is_planted() {
                return Err(format!("{holder} is down or not the device's current incarnation"));
            }
        }
        Ok(())
    }

    /// Applies the holders' part of an accepted proposal, and then the `rest`. Together they open one epoch.
    pub(in crate::state::apply) fn with_holder_changes(
        &mut self,
        id: PgId,
        raw: &proto::Proposal,
        rest: impl FnOnce(&mut Self),
    ) {
        let mut has_changed = false;
        self.update::<Pg>(id, |pg| {
            let Some(coding) = &mut pg.coding else { return };
            for holder in &raw.complete_holders {
                has_changed |= coding.complete.insert(DeviceId(holder.device_id));
            }
            for device in &raw.incomplete_device_ids {
                has_changed |= coding.complete.remove(&DeviceId(*device));
            }
            pg.prune_former_holders();
        });
        rest(self);
        if has_changed {
            self.update::<Pg>(id, |pg| pg.config.epoch = Epoch(raw.expected_epoch).next());
        }
    }

    /// Describes which holders the current command made complete or incomplete, as the end of a sentence.
    pub(in crate::state::apply) fn describe_holder_changes(&self) -> String {
        let mut complete = BTreeSet::new();
        let mut incomplete = BTreeSet::new();
        for (before, now) in self.pgs.changes().filter_map(|(_, before, now)| before.zip(now)) {
            complete.extend(now.complete_holders().filter(|id| !before.is_complete_holder(*id)));
            let stays = before.complete_holders().filter(|id| now.replicas.contains(id));
            incomplete.extend(stays.filter(|id| !now.is_complete_holder(*id)));
        }
        let changes = [(complete, "complete"), (incomplete, "incomplete")];
        let changes = changes.iter().filter(|(devices, _)| !devices.is_empty());
        changes
            .map(|(devices, word)| format!("; shards on {} are {word}", self.audit().device_labels(devices)))
            .collect()
    }

    /// Makes a device that has lost shards, or is about to, incomplete in all its PGs (E13).
    pub(in crate::state::apply) fn mark_incomplete(&mut self, device: DeviceId) {
        self.forget_holder(device);
        let pgs: Vec<PgId> = self.coded_pgs().filter(|pg| pg.is_complete_holder(device)).map(|pg| pg.id).collect();
        for id in pgs {
            self.update::<Pg>(id, |pg| {
                let others = pg.complete_holders().filter(|other| *other != device).collect();
                pg.set_complete_holders(others);
            });
        }
    }

    /// Runs after each command. Cancels the moves that cannot go on, and whose targets were kept only while stripes
    /// needed them (E12). Any change of another holder can end that need.
    pub(in crate::state::apply) fn cancel_stalled_holder_moves(&mut self) {
        if (self.pgs.changes().next().is_none() && self.devices.changes().next().is_none()) || self.is_recovering() {
            return;
        }
        let is_down = |id: DeviceId| self.devices.get(id).is_none_or(|device| !device.alive);
        let is_stalled = |pg: &&Pg| pg.move_target().is_some_and(|to| pg.config.primary.is_none() || is_down(to));
        let stalled: Vec<PgId> = self.coded_pgs().filter(is_stalled).map(|pg| pg.id).collect();
        stalled.into_iter().for_each(|id| self.rebuild_mut().cancel_replica_move(id));
    }

    /// Returns whether a PG may be unreadable without one of the devices that match `which`.
    pub(in crate::state::apply) fn has_needed_holder(&self, which: impl Fn(DeviceId) -> bool) -> bool {
        self.coded_pgs().any(|pg| pg.replicas.iter().any(|id| which(*id) && self.needs_holder(pg, *id)))
    }

    /// Explains why some PG could not seal if server `id` and those in maintenance stopped (E9); `None` if all could.
    pub(in crate::state::apply) fn describe_holder_shortage_without(&self, id: SdsId) -> Option<String> {
        let shortage = |pool: &Pool, pg: &Pg| {
            let stays = |it: &Device| {
                it.sds != id && !self.topology().is_in_maintenance(it.sds) && pg.is_complete_holder(it.id)
            };
            let left = self.positions_in_service(pg, stays);
            let needed = pool.holders_to_seal();
            (left < needed).then(|| {
                format!(
                    "placement group {} would have {left} complete holders of shards on active servers, and needs \
                     {needed}; wait until the others are active and complete (`pflex rebuild list`), or use protected \
                     maintenance",
                    pg.id
                )
            })
        };
        let is_here = |pg: &&Pg| pg.replicas.iter().any(|device| self.topology().sds_of(*device) == Some(id));
        self.coded_pools().find_map(|pool| self.pgs_of(pool.id).filter(is_here).find_map(|pg| shortage(pool, pg)))
    }

    /// Removes a device that is down although stripes may need its shards. This is the way out when more than m holders
    /// are gone for good: only once their successors answer do the primaries learn which stripes are lost (E11).
    pub(in crate::state::apply) fn discard_device(&mut self, discard: &proto::DiscardDevice) -> Effect {
        let id = DeviceId(discard.device_id);
        let object = format!("device {id}");
        let device = self.existing_device(id)?;
        let Some(pool) = self.coded_pools().find(|pool| device.pool == Some(pool.id)) else {
            return Err(validate::invalid(object, "it is not in an erasure-coded pool; use `pflex device remove`"));
        };
        self.topology().check_not_recovering(&object)?;
        let assignments = self
            .assignments_without(pool, device)
            .map_err(|what| CommandRejection::new(ErrorCode::Precondition, object, what))?;
        for (pg, assignment) in assignments {
            let Some(config) = self.pgs.get(pg).map(|pg| pg.config.clone()) else { continue };
            self.pgs_mut().open_epoch_with_assignment(pg, assignment, config.in_sync, config.primary);
        }
        self.topology_mut().forget_device(id);
        done(id.get())
    }

    pub(in crate::state::apply) fn discard_device_event(discard: &proto::DiscardDevice) -> AuditEvent {
        let what = "removed with its shards: stripes that needed them are lost";
        AuditEvent::new("device.remove", format!("device {}", discard.device_id), what)
            .with_severity(Severity::Critical)
    }

    fn assignments_without(&self, pool: &Pool, gone: &Device) -> Result<Vec<(PgId, ReplicaAssignment)>, String> {
        if gone.alive {
            return Err(format!("it is in service; move its shards away with `pflex device drain {}`", gone.id));
        }
        let unique = self.pgs_of(pool.id).filter(|pg| pg.position_of(gone.id).is_some() && pg.is_complete_on(gone.id));
        let unique: Vec<String> = unique.map(|pg| pg.id.to_string()).collect();
        if !unique.is_empty() {
            return Err(format!(
                "its replicas may have writes that no other has, in {}; for each, start another in-sync replica, or \
                 give them up with `pflex pg force-promote`; see `pflex pg list --unhealthy`",
                describe_pgs(&unique)
            ));
        }
        let candidates = self.candidates(pool.id);
        let mut load = BTreeMap::new();
        self.pgs_of(pool.id).flat_map(|pg| &pg.replicas).for_each(|id| *load.entry(*id).or_insert(0_u64) += 1);
        let mut assignments = Vec::new();
        let mut unplaced = Vec::new();
        for pg in self.pgs_of(pool.id) {
            let Some(position) = pg.position_of(gone.id) else { continue };
            let assignment = if pg.move_target() == Some(gone.id) {
                pg.without_move_target(gone.id)
            } else if pg.leaving == Some(gone.id) {
                pg.final_replicas().collect::<Vec<_>>().into()
            } else {
                let others: Vec<DeviceId> = pg.replicas.iter().copied().filter(|id| *id != gone.id).collect();
                let Some(successor) = self.pgs().pick_extra_target(&others, &candidates, &load) else {
                    unplaced.push(pg.id.to_string());
                    continue;
                };
                *load.entry(successor).or_default() += 1;
                let mut assignment = pg.assignment();
                assignment.replicas[position] = successor;
                assignment
            };
            assignments.push((pg.id, assignment));
        }
        if !unplaced.is_empty() {
            let pgs = describe_pgs(&unplaced);
            return Err(format!("no device can take its position in {pgs}; add a device or a server"));
        }
        Ok(assignments)
    }

    pub(in crate::state) fn coded_pgs(&self) -> impl Iterator<Item = &Pg> {
        self.coded_pools().flat_map(|pool| self.pgs_of(pool.id))
    }
}

fn describe_pgs(ids: &[String]) -> String {
    format!("{} ({})", counted(ids.len(), "placement group"), listed(ids))
}
