//! Replications after a restore of the MDMs (safety rule S33). The snapshots of the recovery points come back from the
//! servers, and tell what has happened since the backup.

use std::cmp::Reverse;

use pflex_proto::{ids::VolumeId, internal_volume};

use super::refuse;
use crate::{
    command::proto::OfferedVolume,
    state::{
        apply::CommandRejection,
        feature,
        limits::MAX_RECOVERY_POINTS,
        model::{Point, Replication, ReplicationMember, Volume},
        rows::config::ConfigRow,
    },
};

impl feature::Replications {
    /// After a restore of the MDMs, makes the replications, which are as old as the backup, agree with the volumes,
    /// which are current. Standby volumes without a replication become ordinary volumes.
    pub(in crate::state::apply) fn repair_replications_after_recovery(&mut self) {
        let was_recovering = |(_, before, _): (_, Option<&ConfigRow>, _)| matches!(before, Some(ConfigRow::Cluster(it)) if it.recovering);
        if self.is_recovering() || !self.config.changes().any(was_recovering) {
            return;
        }
        for id in self.replications.keys().collect::<Vec<_>>() {
            let Some(mut replication) = self.replications.get(id).cloned() else { continue };
            let of_backup = replication.clone();
            if self.has_attributes() {
                self.recover_members(&mut replication);
            }
            // Volumes that have become writable must never be overwritten by a transfer.
            let is_standby = self.members_of(&replication).all(|(_, volume)| volume.frozen);
            let fits = |id| self.volumes.get(VolumeId(id)).is_some_and(|volume| volume.frozen == is_standby);
            replication.members.retain(|member| fits(member.volume_id));
            replication.switching_over = false;
            replication.points = self.surviving_points(&replication);
            replication.is_standby = is_standby;
            replication.incoming = None;
            replication.confirmed = None;
            replication.shown = None;
            if self.has_attributes() {
                self.recover_points(&mut replication, &of_backup);
            }
            match replication.members.is_empty() {
                true => drop(self.remove::<Replication>(replication.id)),
                false => self.put(replication),
            }
        }
        let orphans =
            self.volumes.values().filter(|volume| volume.is_standby() && self.replication_of(volume.id).is_none());
        for volume_id in orphans.map(|volume| volume.id.get()).collect::<Vec<_>>() {
            let members = vec![ReplicationMember { volume_id, ..ReplicationMember::default() }];
            let mut orphan = Replication { members, is_standby: true, ..Replication::default() };
            if self.has_attributes() {
                self.recover_points(&mut orphan, &Replication::default());
            }
            // In a pool that is not served yet the volume stays read-only, and can be cloned later.
            drop(self.make_writable(&orphan));
        }
    }

    /// Matches by name the members whose ids a restore has lost on either side.
    pub(super) fn match_recovered_members(
        &self,
        replication: &mut Replication,
        offers: &[OfferedVolume],
    ) -> Result<(), CommandRejection> {
        let mut new: Vec<_> =
            offers.iter().filter(|offer| replication.members.iter().all(|it| it.id != offer.member)).collect();
        let mut leaving = Vec::new();
        for member in &mut replication.members {
            let name = self.snapshots().name_of_volume(VolumeId(member.volume_id));
            let was_recovered = member.is_recovered;
            if offers.iter().all(|offer| offer.member != member.id) {
                let fits = |it: &&OfferedVolume| {
                    (was_recovered || it.is_recovered) && (it.name == name || it.name == member.peer_name)
                };
                let Some(at) = new.iter().position(fits) else {
                    leaving.push((name, was_recovered));
                    continue;
                };
                member.id = new.swap_remove(at).member;
            }
            member.is_recovered = false;
        }
        for (name, was_recovered) in leaving {
            if let Some(offer) = new.iter().find(|offer| was_recovered || offer.is_recovered) {
                let what = format!(
                    "after a restore of the MDMs, it is unclear whether the standby's volume {name} is the copy of {0}; \
                     if so, rename it to {0}, or else remove {0} from the replication until the next recovery point",
                    offer.name
                );
                return Err(refuse(replication, what));
            }
        }
        Ok(())
    }

    /// Makes the members those of the newest recovery point.
    fn recover_members(&mut self, replication: &mut Replication) {
        // A transfer that has finished since has left each new volume in the tree of its staging volume.
        let staging = replication.incoming.iter().flat_map(|it| &it.volumes).map(|it| it.staging_volume_id.into());
        let arrived =
            staging.flat_map(|tree| self.snapshots().volumes_of_tree(tree)).filter(|it| it.snapshot_of.is_none());
        let known: Vec<_> = self.members_of(replication).map(|(_, volume)| volume).chain(arrived).collect();
        // A volume may have moved to another replication, so the most members decide, and then the oldest.
        let newest: Vec<_> = known.iter().filter_map(|volume| self.points_of(volume).last()).collect();
        let votes = |point: &&Point| Reverse(newest.iter().filter(|other| other.id == point.id).count());
        let Some(point) = newest.iter().min_by_key(votes).filter(|point| replication.point(point.id).is_none()) else {
            return;
        };
        let group =
            self.volumes().internal_volumes_with(&point.suffix()).filter_map(|it| self.volumes.get(it.snapshot_of?));
        let member = |volume: &Volume| {
            let id = self.member_id(replication, volume.id);
            let volume_id = volume.id.get();
            let peer_name = volume.name.clone();
            let known = replication.members.iter().find(|member| member.volume_id == volume_id).cloned();
            known.unwrap_or(ReplicationMember { id, volume_id, peer_name, is_recovered: true, ..Default::default() })
        };
        replication.members = group.map(member).collect();
        let is_taken = |other: &ReplicationMember| replication.members.iter().any(|it| it.volume_id == other.volume_id);
        for id in self.replications.keys().filter(|id| *id != replication.id).collect::<Vec<_>>() {
            self.update::<Replication>(id, |other| other.members.retain(|member| !is_taken(member)));
        }
    }

    /// Gives a standby its newest point again, unless its volumes were written after that point.
    fn recover_points(&self, replication: &mut Replication, of_backup: &Replication) {
        let dated = |point: Point| Point { is_final: false, ..*of_backup.point(point.id).unwrap_or(&point) };
        replication.points = self.surviving_points(replication).into_iter().map(dated).collect();
        replication.is_restored = true;
        let Some(&point) = replication.points.last().filter(|_| replication.is_standby) else { return };
        // A received layer has a higher number than the volume's head.
        let order = |(_, volume): (_, &Volume)| Some(self.snapshot_at(&point, volume.id)?.head.cmp(&volume.head));
        let orders: Option<Vec<_>> = self.members_of(replication).map(order).collect();
        let Some(orders) = orders.filter(|orders| orders.iter().all(|order| order.is_ge())) else { return };
        // Mapped volumes show an older point, of which only a lower bound is known.
        let created = self.members_of(replication).map(|(_, volume)| volume.created_wall_ms).min().unwrap_or(0);
        let older = Point { taken_at_ms: of_backup.shown.map_or(created, |it| it.taken_at_ms), ..Point::default() };
        replication.shown = Some(if orders.iter().all(|order| order.is_eq()) { point } else { older });
        replication.confirmed = Some(point);
    }

    /// Finds the recovery points by their snapshots, so that the next transfer need not be a full one.
    fn surviving_points(&self, replication: &Replication) -> Vec<Point> {
        self.members_of(replication)
            .take(1)
            .flat_map(|(_, volume)| self.points_of(volume))
            .take(MAX_RECOVERY_POINTS)
            .collect()
    }

    /// Oldest first.
    fn points_of(&self, volume: &Volume) -> impl Iterator<Item = Point> {
        self.snapshots().volumes_of_tree(volume.vtree).filter(|it| it.snapshot_of == Some(volume.id)).filter_map(
            |snapshot| {
                let id = Point::id_in(internal_volume::split(&snapshot.name)?.1)?;
                Some(Point { id, taken_at_ms: snapshot.created_wall_ms, is_final: false })
            },
        )
    }
}
