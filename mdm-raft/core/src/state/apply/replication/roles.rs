//! Changes of role: switchover, failover and demotion, and clones for a failover test.
//!
//! **Invariant:** only an operator's failover makes two primaries, and only an operator's demotion lets a transfer
//! replace what was written on this side.

use super::{refusal, refuse};
use crate::{
    command::{Answer, ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, done, snapshot::barrier::StagedTrees, validate},
        feature,
        limits::{MAX_BARRIER_VOLUMES, MAX_SNAPSHOTS_PER_VOLUME},
        model::{Access, Replication, Volume},
    },
};

impl feature::Replications {
    pub(super) fn begin_switchover(&mut self, name: &str) -> Effect {
        let replication = self.named_replication(name)?;
        if replication.is_standby {
            return Err(refuse(&replication, "this side is the standby; run the switchover on the primary"));
        }
        if replication.split_brain {
            return Err(refuse(
                &replication,
                "both sides are primaries; run `pflex replication demote` on one of them",
            ));
        }
        self.check_no_writers(&replication)?;
        for (_, volume) in self.members_of(&replication) {
            // A restore or shrink that ends after the final point would be lost.
            if !volume.barrier.and_then(|id| self.barriers.get(id)).is_some_and(|barrier| barrier.is_internal()) {
                self.snapshots().check_no_open_barrier(volume)?;
            }
        }
        self.update::<Replication>(replication.id, |it| it.switching_over = true);
        done(replication.id)
    }

    pub(super) fn accept_handover(
        &mut self,
        mut replication: Replication,
        point_id: u64,
    ) -> Result<(), CommandRejection> {
        if !replication.is_standby {
            return Ok(());
        }
        // A side that is handing over itself got this call late, from the switchover before.
        if replication.switching_over || replication.confirmed.is_none_or(|point| point.id != point_id) {
            return Err(refuse(&replication, "this side does not have the peer's final recovery point"));
        }
        self.promote(&mut replication)?;
        self.put(replication);
        Ok(())
    }

    pub(super) fn fail_over(&mut self, name: &str) -> Effect {
        let mut replication = self.named_replication(name)?;
        match (replication.is_standby, replication.switching_over) {
            (false, false) => return Err(refuse(&replication, "this side is already the primary")),
            (false, true) => end_switchover(&mut replication),
            (true, _) if replication.members.is_empty() => {
                return Err(refuse(
                    &replication,
                    "its first transfer has not finished, so this side has no usable data",
                ));
            }
            (true, _) => {
                self.promote(&mut replication)?;
                replication.failed_over = true;
            }
        }
        let id = replication.id;
        self.put(replication);
        done(id)
    }

    /// Makes a standby the primary, at its newest recovery point. An unfinished transfer is dropped.
    pub(super) fn promote(&mut self, replication: &mut Replication) -> Result<(), CommandRejection> {
        self.make_writable(replication)?;
        for member in &replication.members {
            let policy = self.snapshots().policy_by_name(&member.backup_schedule).map(|policy| policy.id);
            let policy = policy.filter(|id| self.snapshots().volumes_on_policy(*id).count() < MAX_BARRIER_VOLUMES);
            self.update::<Volume>(member.volume_id.into(), |volume| volume.policy = volume.policy.or(policy));
        }
        end_switchover(replication);
        replication.is_standby = false;
        replication.paused = false;
        replication.incoming = None;
        replication.shown = None;
        Ok(())
    }

    /// Gives each of the standby's volumes a head on its newest content. Nothing wrote them, so no barrier is needed.
    pub(super) fn make_writable(&mut self, replication: &Replication) -> Result<(), CommandRejection> {
        let mut trees = StagedTrees::default();
        let mut writable = Vec::new();
        for (_, volume) in self.members_of(replication).filter(|(_, volume)| volume.frozen) {
            self.recovery().check_not_dormant(volume.pool)?;
            let source = self.newest_content(replication, volume);
            let head = trees.add_standby_layer(self, volume, source.head)?;
            writable.push(Volume { head, frozen: false, ..volume.with_content_of(source) });
        }
        trees.commit(self.snapshots_mut());
        writable.into_iter().for_each(|volume| self.replace(volume));
        Ok(())
    }

    /// Ends a split brain in the peer's favour. The result lists the safety snapshots.
    pub(super) fn demote(&mut self, context: Context, name: &str) -> Effect {
        let mut replication = self.named_replication(name)?;
        if replication.is_standby {
            return Err(refuse(&replication, "this side is already the standby"));
        }
        if !replication.split_brain {
            return Err(refuse(
                &replication,
                "the peer is not known to be a primary; wait until it is reachable, or use `switchover`",
            ));
        }
        let mut snapshots = Vec::new();
        for (_, volume) in self.members_of(&replication) {
            snapshots.push(self.safety_snapshot(context, volume, &format!("before-demote.{}", context.revision))?);
        }
        self.snapshots().check_snapshot_limits(snapshots.iter(), false)?;
        self.become_standby(&mut replication)?;
        replication.confirmed = None;
        replication.shown = None;
        self.put(replication);
        let volume_ids = snapshots.into_iter().map(|snapshot| self.volumes_mut().add_volume(snapshot).get()).collect();
        Ok(Answer::CutEnded(proto::CutEnded { volume_ids }))
    }

    /// Returns a snapshot of a volume that has no writers. The caller must close the volume's head layer.
    pub(in crate::state::apply) fn safety_snapshot(
        &self,
        context: Context,
        volume: &Volume,
        name: &str,
    ) -> Result<Volume, CommandRejection> {
        if self.snapshots_of(volume).count() >= MAX_SNAPSHOTS_PER_VOLUME {
            return Err(refusal(
                "volume",
                &volume.name,
                "it has no room for a safety snapshot; delete one of its snapshots",
            ));
        }
        let name = self.snapshots().new_snapshot_name(volume, name)?;
        let snapshot = volume.derive_volume(volume.head, context.wall_time_ms);
        Ok(Volume { name, frozen: true, snapshot_of: Some(volume.id), ..snapshot })
    }

    /// Makes the volumes read-only as they are. They have no writers, so no barrier is needed.
    pub(super) fn become_standby(&mut self, replication: &mut Replication) -> Result<(), CommandRejection> {
        self.check_no_writers(replication)?;
        let volumes: Vec<Volume> = self.members_of(replication).map(|(_, volume)| volume.clone()).collect();
        for volume in &volumes {
            self.snapshots().check_no_open_barrier(volume)?;
            self.recovery().check_not_dormant(volume.pool)?;
            self.snapshots().check_layer_support(volume.pool)?;
        }
        for volume in volumes {
            let tree = self.snapshots().working_tree(&volume, None);
            self.snapshots_mut().put_tree(tree);
            self.replace(Volume { frozen: true, epoch: volume.epoch.next(), ..volume });
        }
        end_switchover(replication);
        replication.is_standby = true;
        replication.paused = false;
        replication.split_brain = false;
        replication.failed_over = false;
        Ok(())
    }

    /// Returns the refusal that a change of role would get because a volume is mapped read-write.
    pub fn writer_refusal(&self, name: &str) -> Option<proto::Error> {
        self.check_no_writers(self.replication_by_name(name)?).err().map(CommandRejection::into_error)
    }

    fn check_no_writers(&self, replication: &Replication) -> Result<(), CommandRejection> {
        for (_, volume) in self.members_of(replication) {
            self.backups().check_not_being_restored(volume)?;
            if let Some(mapping) = self.mappings_of(volume.id).find(|mapping| mapping.access == Access::ReadWrite) {
                let client = self.sdcs.get(mapping.sdc).map_or("", |sdc| sdc.name.as_str());
                let what =
                    format!("it is mapped read-write to client {client}; stop the application and unmap it first");
                return Err(CommandRejection::new(ErrorCode::InUse, format!("volume {}", volume.name), what));
            }
        }
        Ok(())
    }

    pub(super) fn record_peer_role(&mut self, mut replication: Replication, peer_is_primary: bool) {
        if replication.is_standby {
            replication.switching_over &= !peer_is_primary;
        } else {
            replication.split_brain = peer_is_primary;
            replication.failed_over &= peer_is_primary;
        }
        self.put(replication);
    }

    /// Clones all volumes of a standby at its newest recovery point. The result lists the clones.
    pub(super) fn clone_standby(&mut self, context: Context, clone: &proto::CloneStandby) -> Effect {
        let replication = self.named_replication(&clone.name)?;
        if !replication.is_standby {
            return Err(refuse(&replication, "this side is the primary; run the test on the standby"));
        }
        if replication.members.is_empty() {
            return Err(refuse(&replication, "its first transfer has not finished"));
        }
        if clone.suffix.is_empty() {
            return Err(validate::invalid(
                format!("replication {}", clone.name),
                "the clones need a suffix for their names",
            ));
        }
        let mut trees = StagedTrees::default();
        let mut clones = Vec::new();
        for (_, volume) in self.members_of(&replication) {
            self.recovery().check_not_dormant(volume.pool)?;
            let name = format!("{}{}", volume.name, clone.suffix);
            if self.volume_by_name(&name).is_some() {
                let what = "it already exists; delete the clones of the last test, or choose another suffix";
                return Err(CommandRejection::new(ErrorCode::AlreadyExists, format!("volume {name}"), what));
            }
            let name = self.snapshots().new_volume_name(&name)?;
            let source = volume.with_content_of(self.newest_content(&replication, volume));
            let head = trees.add_layer(self, volume, source.head, None)?;
            clones.push(Volume { name, ..source.derive_volume(head, context.wall_time_ms) });
        }
        self.snapshots().check_snapshot_limits(clones.iter(), true)?;
        trees.commit(self.snapshots_mut());
        let volume_ids = clones.into_iter().map(|clone| self.volumes_mut().add_volume(clone).get()).collect();
        Ok(Answer::CutEnded(proto::CutEnded { volume_ids }))
    }
}

/// A final point of an earlier switchover must not end a later one: the volumes may have been written since.
fn end_switchover(replication: &mut Replication) {
    replication.switching_over = false;
    replication.points.iter_mut().for_each(|point| point.is_final = false);
}
