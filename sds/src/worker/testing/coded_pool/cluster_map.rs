//! The model of the MDM.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pflex_common::map::ClusterMap;
use pflex_erasure::Scheme;
use pflex_proto::{
    ids::{LayerId, Member, PoolId, Revision, VtreeId},
    layer_tree::Tree,
    pb,
    rebuild_policy::RebuildPolicy,
};

use super::CLUSTER;
use crate::replication::{Proposal, ProposalReason};

pub(super) const POOL: PoolId = PoolId(1);
/// The tree of all volumes, and the id of the writable one.
pub(super) const VOLUME: u64 = 1;

#[derive(Clone)]
pub(super) struct Mdm {
    scheme: Scheme,
    /// Otherwise the pool has only the scheme's replicas.
    pub(super) is_coded: bool,
    /// Replicas may leave the in-sync set by themselves.
    pub(super) expects_damage: bool,
    /// Otherwise the cluster may still have servers that know only CRC32C.
    content_checks: bool,
    pub(super) capacities: BTreeMap<u32, u64>,
    compression: pb::Compression,
    rebuild: RebuildPolicy,
    devices: BTreeMap<u32, (Member, bool)>,
    pub(super) pgs: Vec<pb::Pg>,
    first_pg_count: u32,
    tree: Tree,
    heads: BTreeMap<u64, LayerId>,
    deleted: BTreeSet<u64>,
    revision: u64,
    /// `None` after a change.
    map: Option<Arc<ClusterMap>>,
}

impl Mdm {
    pub(super) fn new(scheme: Scheme) -> Self {
        let mut tree = pflex_proto::near_wrap::tree();
        let head = tree.add_layer(LayerId(0)).unwrap();
        tree.retire_unused(&BTreeSet::from([head]));
        let (compression, rebuild, devices, pgs, deleted, first_pg_count, revision, map) = Default::default();
        let heads = BTreeMap::from([(VOLUME, head)]);
        let is_coded = true;
        let expects_damage = false;
        let capacities = BTreeMap::new();
        Self {
            scheme,
            is_coded,
            expects_damage,
            content_checks: true,
            capacities,
            compression,
            rebuild,
            devices,
            pgs,
            first_pg_count,
            tree,
            heads,
            deleted,
            revision,
            map,
        }
    }

    /// Returns the model of a pool with two copies, whose volume writes layer 0.
    pub(super) fn replicated() -> Self {
        let heads = BTreeMap::from([(VOLUME, LayerId(0))]);
        Self { is_coded: false, tree: Tree::new(), heads, ..Self::new("2+1".parse().unwrap()) }
    }

    pub(super) fn place(&mut self, lists: &[&[u32]]) {
        let pg = |(index, list): (u32, &&[u32])| pb::Pg {
            id: Some(pb::PgId { pool_id: POOL.0, index }),
            epoch: 1,
            primary_device_id: list[0],
            in_sync: list[..=self.scheme.parity_shards()].iter().map(|n| self.devices[n].0.into()).collect(),
            replica_device_ids: list.to_vec(),
            complete_device_ids: if self.is_coded { list.to_vec() } else { Vec::new() },
            volatility: 1,
            erasure: self.erasure(),
            ..Default::default()
        };
        let pgs = (0..).zip(lists).map(pg).collect();
        self.pgs = pgs;
        self.first_pg_count = lists.len() as u32;
        self.map = None;
    }

    pub(super) fn register(&mut self, member: Member) {
        self.devices.insert(member.device.0, (member, true));
        // The last replica of a PG stays in sync while it is down.
        self.change(
            |pg| pg.primary_device_id == 0 && pg.in_sync[0].device_id == member.device.0,
            |pg| (pg.in_sync, pg.primary_device_id) = (vec![member.into()], member.device.0),
        );
    }

    pub(super) fn mark_down(&mut self, n: u32) {
        self.devices.get_mut(&n).unwrap().1 = false;
        self.change(
            |pg| pg.in_sync.iter().any(|member| member.device_id == n),
            |pg| match pg.in_sync.iter().find(|member| member.device_id != n) {
                None => pg.primary_device_id = 0,
                Some(other) => {
                    if pg.primary_device_id == n {
                        pg.primary_device_id = other.device_id;
                    }
                    pg.in_sync.retain(|member| member.device_id != n);
                }
            },
        );
    }

    /// Opens the epoch after all devices have restarted. The `emptied` ones are neither in sync nor complete.
    pub(super) fn restart_all(&mut self, emptied: &[u32]) {
        let members: BTreeMap<u32, pb::Member> = self.devices.iter().map(|(n, it)| (*n, it.0.into())).collect();
        self.change(
            |_| true,
            |pg| {
                let kept = pg.in_sync.iter().filter(|member| !emptied.contains(&member.device_id));
                pg.in_sync = kept.map(|member| members[&member.device_id]).collect();
                pg.primary_device_id = pg.in_sync[0].device_id;
                pg.complete_device_ids.retain(|n| !emptied.contains(n));
            },
        );
    }

    /// Gives the positions of a device that is down to another.
    pub(super) fn replace(&mut self, old: u32, new: u32) {
        self.change(
            |pg| pg.replica_device_ids.contains(&old),
            |pg| {
                pg.replica_device_ids.iter_mut().filter(|n| **n == old).for_each(|n| *n = new);
                pg.complete_device_ids.retain(|n| *n != old);
            },
        );
    }

    pub(super) fn accept(&mut self, proposal: &Proposal) {
        let expects_damage = self.expects_damage;
        self.change(
            |pg| pg.id == Some(proposal.pg.into()) && pg.epoch == proposal.expected_epoch.0,
            |pg| match proposal.reason {
                ProposalReason::HolderComplete(holder) => pg.complete_device_ids.push(holder.device.0),
                ProposalReason::HolderIncomplete(holder) => pg.complete_device_ids.retain(|n| *n != holder.0),
                ProposalReason::JoinerSynced(joiner) => pg.in_sync.push(joiner.into()),
                ProposalReason::HasNewerWrites(newer) if expects_damage => pg.primary_device_id = newer.device.0,
                ProposalReason::PrimaryCannotApply(member)
                | ProposalReason::SecondaryCannotApply(member)
                | ProposalReason::LostWrites(member)
                    if expects_damage =>
                {
                    pg.in_sync.retain(|it| it.device_id != member.device.0);
                    pg.primary_device_id = pg.in_sync[0].device_id;
                }
                other => panic!("no replica should fail: {other:?}"),
            },
        );
    }

    pub(super) fn split(&mut self) {
        self.change(|_| true, |_| {});
        self.pgs.extend_from_within(..);
        (0..).zip(&mut self.pgs).for_each(|(index, pg)| pg.id = Some(pb::PgId { pool_id: POOL.0, index }));
    }

    /// Takes a snapshot of the idle volume.
    pub(super) fn snapshot(&mut self, id: u64) {
        let closed = self.heads[&VOLUME];
        self.heads.extend([(id, closed), (VOLUME, self.tree.add_layer(closed).unwrap())]);
        self.map = None;
    }

    pub(super) fn delete(&mut self, id: u64) {
        self.heads.remove(&id);
        self.deleted.insert(id);
        self.tree.retire_unused(&self.heads.values().copied().collect());
        self.map = None;
    }

    pub(super) fn set_compression(&mut self, compression: pb::Compression) {
        self.compression = compression;
        self.map = None;
    }

    pub(super) fn set_content_checks(&mut self, are_on: bool) {
        self.content_checks = are_on;
        self.map = None;
    }

    pub(super) fn pause_rebuilds(&mut self, paused: bool) {
        self.rebuild.paused = paused;
        self.map = None;
    }

    pub(super) fn is_compressed(&self) -> bool {
        self.compression != pb::Compression::None
    }

    /// Returns whether every PG has all its replicas and complete holders.
    pub(super) fn is_whole(&self) -> bool {
        let wanted = (self.scheme.parity_shards() + 1, if self.is_coded { self.scheme.total_shards() } else { 0 });
        self.pgs.iter().all(|pg| (pg.in_sync.len(), pg.complete_device_ids.len()) == wanted)
    }

    pub(super) fn map(&mut self) -> Arc<ClusterMap> {
        if self.map.is_none() {
            self.revision += 1;
            self.map = Some(Arc::new(ClusterMap::from_full(self.message()).unwrap()));
        }
        Arc::clone(self.map.as_ref().unwrap())
    }

    fn change(&mut self, selects: impl Fn(&pb::Pg) -> bool, change: impl Fn(&mut pb::Pg)) {
        for pg in self.pgs.iter_mut().filter(|pg| selects(pg)) {
            change(pg);
            pg.epoch = pg.epoch.max(pflex_proto::near_wrap::SLOW_COUNTER) + 1;
        }
        self.map = None;
    }

    fn erasure(&self) -> Option<pb::ErasureScheme> {
        self.is_coded.then(|| pb::ErasureScheme {
            data_shards: self.scheme.data_shards() as u32,
            parity_shards: self.scheme.parity_shards() as u32,
        })
    }

    fn message(&self) -> pb::ClusterMap {
        let device = |(id, (member, alive)): (&u32, &(Member, bool))| pb::Device {
            id: *id,
            sds_id: *id,
            incarnation: member.incarnation.0,
            uuid: vec![1; 16],
            alive: *alive,
            capacity_bytes: self.capacities[id],
            pool_id: POOL.0,
            ..Default::default()
        };
        let volume = |(id, head): (&u64, &LayerId)| pb::Volume {
            id: *id,
            pool_id: POOL.0,
            size_bytes: 1 << 40,
            vtree_id: VOLUME,
            epoch: 1,
            head_layer_id: Some(head.0),
            frozen: *id != VOLUME,
            mappings: vec![pb::Mapping { sdc_id: 1, access: pb::Access::ReadWrite.into(), ..Default::default() }],
            ..Default::default()
        };
        let pool = pb::Pool {
            id: POOL.0,
            copies: self.scheme.parity_shards() as u32 + 1,
            pg_count: self.pgs.len() as u32,
            first_pg_count: self.first_pg_count,
            write_policy: pb::WritePolicy::Sync.into(),
            erasure: self.erasure(),
            compression: self.compression.into(),
            rebuild: Some(self.rebuild.into()),
            ..Default::default()
        };
        let has_layers = self.heads.values().any(|head| *head != LayerId(0));
        let tree = has_layers.then(|| self.tree.to_message(VtreeId(VOLUME), POOL, Revision(self.revision)));
        pb::ClusterMap {
            cluster_id: CLUSTER.as_bytes().to_vec(),
            revision: self.revision,
            cluster_generation: 1,
            content_checks: self.content_checks,
            pools: vec![pool],
            sds: self.devices.keys().map(|id| pb::Sds { id: *id, alive: true, ..Default::default() }).collect(),
            devices: self.devices.iter().map(device).collect(),
            pgs: self.pgs.clone(),
            volumes: self.heads.iter().map(volume).collect(),
            trees: tree.into_iter().collect(),
            last_volume_id: self.heads.keys().chain(&self.deleted).max().copied(),
            ..Default::default()
        }
    }
}
