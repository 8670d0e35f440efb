//! Changes the replica count of a pool: all its placement groups (PGs) get a new configuration in one command.
//!
//! No primary changes, so IO continues. An added replica starts out of sync, and the rebuild resyncs it (safety rule
//! S3). Out-of-sync replicas are removed first; their devices drop the data later, as after a move. A rebalance evens
//! out any remaining skew.

use std::collections::BTreeMap;

use pflex_proto::ids::{DeviceId, PgId};

use crate::{
    command::{ErrorCode, proto},
    placement::{self, Candidate, FaultDomain},
    state::{
        apply::{CommandRejection, Effect, audit::AuditEvent, done, validate},
        feature,
        limits::MAX_COPIES,
        model::{Pg, Pool, Severity},
    },
};

/// Number of replicas assigned to each device.
type Load = BTreeMap<DeviceId, u64>;

impl feature::Pgs {
    pub(in crate::state::apply) fn set_copies(&mut self, set: &proto::SetCopies) -> Effect {
        let before = self.named_pool(&set.pool)?;
        let id = before.id;
        let object = format!("pool {}", before.name);
        if let Some(scheme) = before.erasure {
            let what =
                format!("its scheme, {scheme}, is fixed; move its volumes to another pool with `pflex volume move`");
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        if set.copies == 0 || set.copies > MAX_COPIES {
            return Err(validate::invalid(object, format!("it can have 1 to {MAX_COPIES} copies, not {}", set.copies)));
        }
        if set.copies == before.copies {
            return done(id.get());
        }
        if set.copies < before.min_in_sync {
            let what = format!(
                "its writes need {} in-sync replicas; run `pflex pool set-min-in-sync {} {}` first",
                before.min_in_sync, before.name, set.copies
            );
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        self.topology().check_not_recovering(&object)?;
        let pool = Pool { copies: set.copies, ..before.clone() };
        let assignments = self
            .assign_replicas(&pool)
            .map_err(|what| CommandRejection::new(ErrorCode::Precondition, &object, what))?;
        if pool.copies > before.copies {
            self.volumes().check_overcommit(&object, &pool, 0.into(), 0.into())?;
        }
        self.replace(pool);
        for (pg, replicas) in assignments {
            let Some(mut config) = self.pgs.get(pg).map(|pg| pg.config.clone()) else { continue };
            config.in_sync.retain(|member| replicas.contains(&member.device));
            self.open_epoch_with_assignment(pg, replicas.into(), config.in_sync, config.primary);
        }
        self.place_if_unplaced(id);
        done(id.get())
    }

    pub(in crate::state::apply) fn set_copies_event(set: &proto::SetCopies) -> AuditEvent {
        let audit_event = |what: String| AuditEvent::new("pool.copies", format!("pool {}", set.pool), what);
        match set.copies {
            1 => audit_event("now keeps 1 copy: any device failure loses data".to_owned())
                .with_severity(Severity::Warning),
            copies => audit_event(format!("now keeps {copies} copies")),
        }
    }

    /// Returns each PG's replica devices for the replica count of `pool`, or the reason why the count cannot change
    /// now.
    fn assign_replicas(&self, pool: &Pool) -> Result<Vec<(PgId, Vec<DeviceId>)>, String> {
        let copies = pool.copies as usize;
        let candidates = self.candidates(pool.id);
        let mut load = Load::new();
        self.pgs_of(pool.id).flat_map(|pg| &pg.replicas).for_each(|device| *load.entry(*device).or_default() += 1);
        let too_few = || {
            let domains = placement::fault_domains(&candidates);
            let remedy = if candidates.iter().any(|candidate| matches!(candidate.domain, FaultDomain::Set(_))) {
                "a fault set counts once, so add a server in a new fault set first, or move a node to one with \
                 `pflex node set NODE --fault-set NAME`"
            } else {
                "add a server first"
            };
            format!(
                "{copies} copies need devices in service on {copies} servers or fault sets, and it has them on \
                     {domains}; {remedy}"
            )
        };
        let mut assignments = Vec::new();
        for pg in self.pgs_of(pool.id) {
            if pg.config.primary.is_none() || !pg.is_activated() {
                return Err(format!("placement group {} is not serving IO; try again when it is active", pg.id));
            }
            if pg.leaving.is_some() {
                return Err("its replicas are moving; try again when `pflex rebuild list` shows no drain or rebalance"
                    .to_owned());
            }
            let mut replicas = pg.replicas.clone();
            while replicas.len() < copies {
                let device = self.pick_extra_target(&replicas, &candidates, &load).ok_or_else(too_few)?;
                *load.entry(device).or_default() += 1;
                replicas.push(device);
            }
            while replicas.len() > copies {
                let device = self
                    .pick_replica_to_remove(pg, &replicas, &load)
                    .expect("at least one of two replicas is not the primary");
                let is_alive = self.devices.get(device).is_some_and(|row| row.alive);
                if let Some(unsettled) = self.verification().unsettled(pg).filter(|_| is_alive) {
                    return Err(format!("placement group {} cannot drop a replica yet: {unsettled}", pg.id));
                }
                load.entry(device).and_modify(|copies| *copies -= 1);
                replicas.retain(|other| *other != device);
            }
            assignments.push((pg.id, replicas));
        }
        Ok(assignments)
    }

    /// Returns the least loaded device that shares no fault domain with `replicas` (invariant I5).
    pub(in crate::state::apply) fn pick_extra_target(
        &self,
        replicas: &[DeviceId],
        candidates: &[Candidate],
        load: &Load,
    ) -> Option<DeviceId> {
        let taken: Vec<_> = replicas
            .iter()
            .filter_map(|id| self.devices.get(*id))
            .map(|row| self.rebuild().fault_domain_of(row))
            .collect();
        let apart = candidates.iter().filter(|candidate| !taken.contains(&candidate.domain));
        apart.map(|candidate| candidate.device).min_by_key(|device| self.load_per_byte(*device, load))
    }

    /// Picks the replica to remove, never the primary. Prefers one that is out of sync, then one whose device is down,
    /// draining or in maintenance, then the one on the most loaded device.
    fn pick_replica_to_remove(&self, pg: &Pg, replicas: &[DeviceId], load: &Load) -> Option<DeviceId> {
        replicas.iter().copied().filter(|device| Some(*device) != pg.config.primary).max_by_key(|id| {
            let device = self.devices.get(*id);
            let is_leaving = device
                .is_none_or(|row| !row.alive || row.draining.is_some() || self.topology().is_in_maintenance(row.sds));
            (pg.config.member(*id).is_none(), is_leaving, self.load_per_byte(*id, load))
        })
    }

    /// Returns a device's load per byte with one more replica. Integer arithmetic gives every MDM the same result.
    fn load_per_byte(&self, device: DeviceId, load: &Load) -> u128 {
        let capacity = self.devices.get(device).map_or(1, |row| row.capacity.get().max(1));
        (u128::from(load.get(&device).copied().unwrap_or(0) + 1) << 64) / u128::from(capacity)
    }
}
