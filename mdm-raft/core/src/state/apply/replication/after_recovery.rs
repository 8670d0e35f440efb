//! Replications after a restore of the MDMs.

use pflex_proto::{ids::VolumeId, internal_volume};

use crate::state::{
    State,
    limits::MAX_RECOVERY_POINTS,
    model::{Point, Replication, ReplicationMember, Volume},
    rows::config::ConfigRow,
};

impl State {
    /// After a restore of the MDMs, makes the replications, which are as old as the backup, agree with the volumes,
    /// which are current. Standby volumes without a replication become ordinary volumes.
    pub(in crate::state::apply) fn repair_replications_after_recovery(&mut self) {
        let was_recovering = |(_, before, _): (_, Option<&ConfigRow>, _)| matches!(before, Some(ConfigRow::Cluster(it)) if it.recovering);
        if self.is_recovering() || !self.config.changes().any(was_recovering) {
            return;
        }
        for mut replication in self.replications.values().cloned().collect::<Vec<_>>() {
            // Volumes that have become writable must never be overwritten by a transfer.
            let is_standby = self.members_of(&replication).all(|(_, volume)| volume.frozen);
            let fits = |id| self.volumes.get(VolumeId(id)).is_some_and(|volume| volume.frozen == is_standby);
            replication.members.retain(|member| fits(member.volume_id));
            (replication.switching_over, replication.points) = (false, self.surviving_points(&replication));
            (replication.is_standby, replication.incoming) = (is_standby, None);
            // The volumes may show a newer point than any that the backup knows.
            (replication.confirmed, replication.shown) = (None, None);
            match replication.members.is_empty() {
                true => drop(self.replications.remove(replication.id)),
                false => self.replications.put(replication),
            }
        }
        let orphans =
            self.volumes.values().filter(|volume| volume.is_standby() && self.replication_of(volume.id).is_none());
        for volume_id in orphans.map(|volume| volume.id.get()).collect::<Vec<_>>() {
            let members = vec![ReplicationMember { volume_id, ..ReplicationMember::default() }];
            // In a pool that is not served yet the volume stays read-only, and can be cloned later.
            drop(self.make_writable(&Replication { members, ..Replication::default() }));
        }
    }

    /// Finds the recovery points by their snapshots, so that the next transfer need not be a full one.
    fn surviving_points(&self, replication: &Replication) -> Vec<Point> {
        let Some((_, volume)) = self.members_of(replication).next() else { return Vec::new() };
        let point = |snapshot: &Volume| {
            let id = Point::id_in(internal_volume::split(&snapshot.name)?.1)?;
            Some(Point { id, taken_at_ms: snapshot.created_wall_ms, is_final: false })
        };
        let snapshots = self.volumes_of_tree(volume.vtree).filter(|it| it.snapshot_of == Some(volume.id));
        snapshots.filter_map(point).take(MAX_RECOVERY_POINTS).collect()
    }
}
