//! Transfers into the standby.
//!
//! A worker writes each volume's differences to a staging volume, a clone of the base point. One command then turns all
//! staging volumes into the snapshots of the new point. That needs no snapshot barrier: the worker has flushed, and a
//! late write of a former worker of the same transfer has the same bytes.
//!
//! **Invariant:** the standby's volumes show one committed point, and keep showing it while any of them is mapped.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::{
    ids::{ByteCount, PoolId, VolumeId},
    internal_volume,
};

use super::{refusal, refuse, settings::checked_rpo};
use crate::{
    command::proto,
    state::{
        apply::{CommandRejection, Context, snapshot::barrier::StagedTrees, validate},
        feature,
        limits::MAX_REPLICATED_VOLUMES,
        model::{Incoming, IncomingVolume, Point, Pool, Replication, ReplicationMember, TokenMode, Volume},
    },
};

/// A staging volume that has passed all checks.
enum Staging {
    /// For a volume that this side has: a new layer in its tree.
    Layer(Box<Volume>),
    /// For a new volume: a tree of its own, so that the first transfer is stored in whole chunks.
    Tree(PoolId, ByteCount),
}

impl feature::Replications {
    pub(super) fn new_standby(
        &self,
        context: Context,
        call: &proto::WorkerStep,
        name: &str,
    ) -> Result<Replication, CommandRejection> {
        if call.uuid.len() != 16 {
            return Err(validate::invalid("replication", "its id must have 16 bytes"));
        }
        let id = context.revision.get();
        let name = self.new_replication_name(name)?;
        let uuid = call.uuid.clone();
        Ok(Replication { id, uuid, name, peer_id: call.peer_id, is_standby: true, ..Replication::default() })
    }

    pub(super) fn begin_receive(
        &mut self,
        context: Context,
        mut replication: Replication,
        call: &proto::WorkerStep,
        begin: &proto::BeginReceive,
    ) -> Result<(), CommandRejection> {
        if !replication.is_standby {
            return Err(refuse(&replication, "this side is a primary too; demote one of them"));
        }
        let members: BTreeSet<u64> = begin.volumes.iter().map(|offered| offered.member).collect();
        let is_valid = (1..=MAX_REPLICATED_VOLUMES).contains(&members.len()) && members.len() == begin.volumes.len();
        if !is_valid || call.point_id == 0 || replication.point(call.point_id).is_some() {
            return Err(refuse(&replication, "the offered recovery point is invalid, or this side already has it"));
        }
        self.match_recovered_members(&mut replication, &begin.volumes)?;
        replication.rpo_ms = checked_rpo(&replication.name, begin.rpo_ms)?;
        replication.bandwidth_limit = begin.bandwidth_limit;
        replication.worker = call.sdc_id;
        // A peer that sends has accepted any handover.
        replication.switching_over = false;
        if !replication.incoming.as_ref().is_some_and(|incoming| self.continues(incoming, call.point_id, begin)) {
            let volumes = self.add_staging_volumes(context, &replication, begin)?;
            let point = Point {
                id: call.point_id,
                taken_at_ms: context.wall_time_ms.saturating_sub(begin.age_ms),
                is_final: false,
            };
            replication.incoming = Some(Incoming {
                point: Some(point),
                base_point_id: begin.base_point_id,
                volumes,
                volume_index: 0,
                offset: 0,
            });
        }
        self.put(replication);
        Ok(())
    }

    fn continues(&self, incoming: &Incoming, point_id: u64, begin: &proto::BeginReceive) -> bool {
        let open = incoming.volumes.iter().filter(|it| self.intact_staging(it).is_some());
        incoming.point.is_some_and(|point| point.id == point_id)
            && incoming.base_point_id == begin.base_point_id
            && open
                .map(|it| (it.member, it.is_incremental))
                .eq(begin.volumes.iter().map(|it| (it.member, it.is_incremental)))
    }

    fn intact_staging(&self, incoming: &IncomingVolume) -> Option<&Volume> {
        self.volumes.get(VolumeId(incoming.staging_volume_id)).filter(|staging| !staging.is_rewritten)
    }

    fn add_staging_volumes(
        &mut self,
        context: Context,
        replication: &Replication,
        begin: &proto::BeginReceive,
    ) -> Result<Vec<IncomingVolume>, CommandRejection> {
        let suffix = format!("incoming-{}", context.revision);
        let replaced = replication.incoming.iter().flat_map(|incoming| &incoming.volumes);
        let replaced: Vec<&Volume> =
            replaced.filter_map(|it| self.volumes.get(VolumeId(it.staging_volume_id))).collect();
        let mut trees = StagedTrees::default();
        let mut planned = Vec::new();
        let mut names = BTreeSet::new();
        let mut needed: BTreeMap<PoolId, u64> = BTreeMap::new();
        for offered in &begin.volumes {
            let existing = self.members_of(replication).find(|(member, _)| member.id == offered.member);
            let (pool, staging) = if let Some((_, volume)) = existing {
                let base = replication.point(begin.base_point_id).and_then(|point| self.base_at(point, volume.id));
                let staging = self.plan_layer(&mut trees, volume, base, offered)?;
                let name = internal_volume::name(&volume.name, &suffix);
                let created_wall_ms = context.wall_time_ms;
                (volume.pool, Staging::Layer(Box::new(Volume { name, created_wall_ms, ..staging })))
            } else {
                let pool = self.check_new_standby_volume(replication, offered, &replaced)?;
                if !names.insert(&offered.name) {
                    return Err(validate::invalid(format!("volume {}", offered.name), "it is listed twice"));
                }
                let size =
                    self.volumes().check_new_staging(&offered.name, pool, offered.size_bytes, &offered.wrapped_key)?;
                (pool.id, Staging::Tree(pool.id, size))
            };
            *needed.entry(pool).or_default() += offered.size_bytes;
            planned.push((offered, staging));
        }
        for (pool, bytes) in needed.into_iter().filter_map(|(id, bytes)| Some((self.pools.get(id)?, bytes))) {
            let freed = replaced.iter().filter(|it| it.pool == pool.id).map(|it| it.size.get()).sum();
            self.volumes().check_overcommit(
                &format!("replication {}", replication.name),
                pool,
                ByteCount(bytes),
                ByteCount(freed),
            )?;
        }
        trees.commit(self.snapshots_mut());
        let add = |(offered, staging): (&proto::OfferedVolume, Staging)| {
            let id = match staging {
                Staging::Layer(volume) => self.volumes_mut().add_volume(*volume),
                Staging::Tree(pool, size) => {
                    let name = internal_volume::name(&offered.name, &suffix);
                    let id =
                        self.volumes_mut().add_empty_volume(context, name, pool, size, offered.wrapped_key.clone());
                    // The tree keeps servers without snapshot support out of the pool until the commit.
                    let tree = self.volumes.get(id).map(|volume| self.snapshots().working_tree(volume, None));
                    tree.into_iter().for_each(|tree| self.snapshots_mut().put_tree(tree));
                    id
                }
            };
            let &proto::OfferedVolume { member, is_incremental, token_per_io, .. } = offered;
            IncomingVolume {
                member,
                staging_volume_id: id.get(),
                is_incremental,
                token_per_io,
                settings: offered.settings.clone(),
            }
        };
        Ok(planned.into_iter().map(add).collect())
    }

    /// Returns a staging volume that starts with the content of `base`, or with zeros if the transfer is a full one.
    fn plan_layer(
        &self,
        trees: &mut StagedTrees,
        volume: &Volume,
        base: Option<&Volume>,
        offered: &proto::OfferedVolume,
    ) -> Result<Volume, CommandRejection> {
        let pool = self.pools.get(volume.pool).ok_or_else(|| refusal("volume", &volume.name, "its pool is gone"))?;
        let size = self.volumes().check_new_staging(&volume.name, pool, offered.size_bytes, &offered.wrapped_key)?;
        self.snapshots().check_snapshot_limits([volume].into_iter(), false)?;
        let (below, visible) = match (offered.is_incremental, base) {
            (true, Some(base)) => (base, size),
            (true, None) => return Err(refusal("volume", &volume.name, "this side lacks the base of the transfer")),
            (false, _) => (volume, ByteCount(0)),
        };
        let head = trees.add_standby_layer(self, volume, below.head)?;
        let wrapped_key = offered.wrapped_key.clone();
        let staging = Volume { size, wrapped_key, snapshot_of: Some(volume.id), ..volume.derive_internal(head, 0) };
        if visible < below.size {
            trees.shrink(self, &staging, visible)?;
        }
        Ok(staging)
    }

    /// Checks that the peer may create a volume, and returns its pool. A peer never overwrites an existing volume.
    fn check_new_standby_volume(
        &self,
        replication: &Replication,
        offered: &proto::OfferedVolume,
        replaced: &[&Volume],
    ) -> Result<&Pool, CommandRejection> {
        let name = validate::name("volume", &offered.name)?;
        let is_reserved =
            self.volumes().staging_named(&name).any(|other| !replaced.iter().any(|own| own.id == other.id));
        if is_reserved || self.snapshots().check_name_unused(&name, None).is_err() {
            let what = format!(
                "the standby cluster already has this name; rename or delete that volume, or remove this one from the \
                 replication and add it as {name}=OTHER-NAME"
            );
            return Err(refusal("volume", &name, what));
        }
        if offered.is_incremental {
            return Err(refusal("volume", &name, "this side lacks the base of the transfer"));
        }
        let pool = self.peers.clusters().get(replication.peer_id).and_then(|peer| self.pools.get(PoolId(peer.pool_id)));
        let pool = pool.ok_or_else(|| {
            refuse(replication, "the pool for standby volumes was deleted; run `pflex peer set --pool` on the standby")
        })?;
        self.snapshots().check_layer_support(pool.id)?;
        Ok(pool)
    }

    pub(super) fn checkpoint_receive(
        &mut self,
        mut replication: Replication,
        point_id: u64,
        at: &proto::CheckpointReceive,
    ) -> Result<(), CommandRejection> {
        let (_, incoming) = take_incoming(&mut replication, point_id, at.first_volume_id)?;
        let (volume_index, offset) = (at.volume_index, at.offset).max((incoming.volume_index, incoming.offset));
        replication.incoming = Some(Incoming { volume_index, offset, ..incoming });
        self.put(replication);
        Ok(())
    }

    pub(super) fn commit_receive(
        &mut self,
        context: Context,
        mut replication: Replication,
        point_id: u64,
        commit: &proto::CommitReceive,
    ) -> Result<(), CommandRejection> {
        if replication.is_standby && replication.confirmed.is_some_and(|point| point.id == point_id) {
            return Ok(());
        }
        let (mut point, incoming) = take_incoming(&mut replication, point_id, commit.first_volume_id)?;
        point.taken_at_ms = point.taken_at_ms.saturating_sub(commit.late_ms);
        let staging = incoming.volumes.iter().map(|it| Some((it, self.intact_staging(it)?.clone())));
        let staging: Option<Vec<_>> = staging.collect();
        let staging = staging.ok_or_else(|| refuse(&replication, "a staging volume is gone, or may have lost data"))?;
        staging.iter().try_for_each(|(_, volume)| self.recovery().check_not_dormant(volume.pool))?;
        let (kept, removed) = replication
            .members
            .iter()
            .cloned()
            .partition(|member| incoming.volumes.iter().any(|it| it.member == member.id));
        self.make_writable(&Replication { members: removed, ..replication.clone() })?;
        replication.members = kept;
        replication.is_restored = false;
        // After a restore of the MDMs, only its snapshots tell the point's time.
        let created_wall_ms = if self.has_attributes() { point.taken_at_ms } else { context.wall_time_ms };
        for (received, staging) in staging {
            let name = internal_volume::split(&staging.name).map_or_else(String::new, |(name, _)| name.to_owned());
            let frozen = Volume { frozen: true, ..staging.derive_internal(staging.head, created_wall_ms) };
            let owner = staging.snapshot_of.unwrap_or_else(|| {
                let token_mode = if received.token_per_io { TokenMode::PerIo } else { TokenMode::Lease };
                let id = self.volumes_mut().add_volume(Volume { name: name.clone(), token_mode, ..frozen.clone() });
                replication.members.push(ReplicationMember {
                    id: received.member,
                    volume_id: id.get(),
                    peer_name: name.clone(),
                    ..Default::default()
                });
                id
            });
            let member = replication.members.iter_mut().find(|member| member.id == received.member);
            if let Some((member, mut settings)) = member.zip(received.settings.clone()) {
                member.backup_schedule =
                    validate::name("schedule", &std::mem::take(&mut settings.backup_schedule)).unwrap_or_default();
                // A copy from release 0.4.0 has no settings, and must not erase the original's after a switchover.
                let had_settings = std::mem::replace(&mut member.has_settings, settings != Default::default());
                if had_settings || member.has_settings {
                    self.volumes_mut().adopt_settings(owner, &settings);
                }
            }
            self.volumes_mut().add_volume(Volume {
                name: internal_volume::name(&name, &point.suffix()),
                snapshot_of: Some(owner),
                ..frozen
            });
        }
        let totals = commit.totals.unwrap_or_default();
        replication.last_transfer_bytes = totals.bytes;
        replication.last_transfer_ms = totals.duration_ms;
        replication.points = vec![point];
        replication.confirmed = Some(point);
        self.put(replication);
        Ok(())
    }

    /// Advances the volumes of each standby to its newest point, unless one of them is mapped.
    pub(in crate::state::apply) fn advance_standbys(&mut self) {
        if self.is_recovering() || (self.mappings.changes().next().is_none() && !self.has_changed_replications()) {
            return;
        }
        let is_free = |(_, volume): (_, &Volume)| {
            self.mappings_of(volume.id).next().is_none() && self.recovery().check_not_dormant(volume.pool).is_ok()
        };
        let behind = self.replications.values().filter(|it| it.is_standby && it.shown != it.confirmed);
        let behind: Vec<Replication> = behind.filter(|it| self.members_of(it).all(is_free)).cloned().collect();
        for replication in behind {
            let advanced = self
                .members_of(&replication)
                .map(|(_, volume)| volume.with_content_of(self.newest_content(&replication, volume)));
            advanced.collect::<Vec<_>>().into_iter().for_each(|volume| self.replace(volume));
            self.put(Replication { shown: replication.confirmed, ..replication });
        }
    }
}

impl Volume {
    /// Returns this volume with the content of `source`. The new epoch makes servers that lag behind refuse its IO.
    pub(super) fn with_content_of(&self, source: &Self) -> Self {
        let Self { head, size, .. } = *source;
        Self { head, size, wrapped_key: source.wrapped_key.clone(), epoch: self.epoch.next(), ..self.clone() }
    }
}

fn take_incoming(
    replication: &mut Replication,
    point_id: u64,
    first_volume_id: u64,
) -> Result<(Point, Incoming), CommandRejection> {
    let incoming = replication
        .incoming
        .take()
        .filter(|it| it.volumes.first().is_some_and(|it| it.staging_volume_id == first_volume_id));
    let open = incoming.and_then(|incoming| Some((incoming.point.filter(|point| point.id == point_id)?, incoming)));
    open.ok_or_else(|| refuse(replication, "the transfer was cancelled by a failover or replaced by a newer one"))
}
