//! PG split (safety rule S25): when the pool's PG count grows, the store reassigns its chunks before any newer
//! configuration takes effect.
//!
//! One map brings the larger count and the next epoch of every PG. Until the running checkpoint is over and no change
//! waits for one, the PGs carry on as if the map had arrived later ([`PendingSplit`]). Then the replication cores give
//! up their roles. Once their changes are durable, the event loop waits for one small commit in which the store splits.
//! Each child PG inherits its parent's state. Only then are the new configurations applied: the old primary has
//! stopped, and every chunk is found in the right PG.

use pflex_proto::ids::PgId;

use crate::{
    store::{PoolPgCount, Store, views::Splits},
    worker::context::env::Env,
};

/// How the map's PG count compares with the store's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PgCountComparison {
    /// The cluster map and the store have the same PG count.
    Equal,
    /// The cluster map has more PGs than the store, so the store must split its PGs.
    Split(PoolPgCount),
    /// The map has fewer PGs: it predates the split, or comes from a restored backup that does (safety rule S19).
    OldMap,
}

/// Checkpoints to wait for before the PGs pause for a split even though changes are still waiting: the one that is
/// running, and one that the changes waiting then may need. Each takes a second or more on a slow disk, and replicas on
/// faster devices wait for this one.
const MAX_CHECKPOINTS_BEFORE_PAUSE: u64 = 2;

/// A PG split that the cluster map requires and this device has not executed yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PendingSplit {
    into: PoolPgCount,
    /// The store's checkpoint count at which the PGs pause for the split at the latest.
    deadline_checkpoint: u64,
    /// The PGs have stopped serving, in preparation for the split.
    paused: bool,
}

impl PendingSplit {
    /// Returns whether the PGs should stop serving now, so that the split can run.
    const fn is_due(&self, is_idle: bool, rounds: u64) -> bool {
        is_idle || rounds >= self.deadline_checkpoint
    }
}

/// The progress of this device's PG split, if one is pending.
#[derive(Debug, Default)]
pub(crate) struct PgSplit {
    pending: Option<PendingSplit>,
}

impl PgSplit {
    /// Schedules a PG split for when it takes only one metadata commit. A split already `waiting` keeps its progress.
    pub(crate) fn schedule(&mut self, store: &mut Splits, into: PoolPgCount, waiting: Option<PendingSplit>) {
        let deadline_checkpoint = store.stats().checkpoints + MAX_CHECKPOINTS_BEFORE_PAUSE;
        self.pending =
            Some(PendingSplit { into, ..waiting.unwrap_or(PendingSplit { into, deadline_checkpoint, paused: false }) });
        store.set_split_pending(true);
    }

    /// Cancels this device's pending PG split and returns it.
    pub(crate) fn cancel(&mut self, store: &mut Splits) -> Option<PendingSplit> {
        store.set_split_pending(false);
        self.pending.take()
    }

    /// Returns whether the PGs are paused for a split, during which no chunk can be scrubbed.
    pub(crate) fn is_paused(&self) -> bool {
        self.pending.is_some_and(|pending| pending.paused)
    }

    /// Schedules a further PG split right after one, while the PGs are still paused.
    pub(crate) fn schedule_paused(&mut self, store: &mut Splits, into: PoolPgCount) {
        let deadline_checkpoint = store.stats().checkpoints;
        self.schedule(store, into, Some(PendingSplit { into, deadline_checkpoint, paused: true }));
    }

    pub(crate) const fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Returns whether purging and merging may submit changes. They also wait for a split: a PG whose deletion
    /// completed would receive a post-split configuration too early.
    pub(crate) fn allows_background_work(&self, store: &Store) -> bool {
        store.stats().waiting_changes == 0 && store.poison().is_none() && self.pending.is_none()
    }

    /// Returns the next step of a pending split; `None` if there is nothing to do yet. A failed store is split after
    /// the device is reopened.
    pub(crate) fn next_step(&mut self, store: &Store) -> Option<SplitStep> {
        let pending = self.pending.filter(|_| store.poison().is_none())?;
        if pending.paused {
            return Some(SplitStep::AwaitQuiescence);
        }
        if !pending.is_due(store.is_checkpoint_idle(), store.stats().checkpoints) {
            return None;
        }
        self.pending = Some(PendingSplit { paused: true, ..pending });
        Some(SplitStep::PausePgs)
    }

    /// Ends the wait of the paused PGs once all their changes are durable. Returns the split to execute.
    pub(crate) fn take_if_quiesced(&mut self, store: &Store) -> Option<PoolPgCount> {
        self.pending.take_if(|_| store.is_quiesced()).map(|pending| pending.into)
    }
}

/// What the event loop does next for a pending PG split.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SplitStep {
    PausePgs,
    /// The PGs are paused for the split, which waits until their changes are durable.
    AwaitQuiescence,
}

/// Compares the PG counts of the device's pool.
pub(crate) fn compare_pg_counts(env: &Env, store: &Store) -> PgCountComparison {
    let Some(pool) = env.pool() else { return PgCountComparison::Equal };
    let into = PoolPgCount { pool: pool.id, pg_count: pool.pg_count };
    match store.pg_count_of(pool.id) {
        Some(known) if known.pg_count > into.pg_count => PgCountComparison::OldMap,
        Some(known) if known == into && store.pg_count() == Some(into) => PgCountComparison::Equal,
        Some(_) | None => PgCountComparison::Split(into),
    }
}

/// If `pg` is of a former pool that has split since this device left it, returns the PGs that have split off `pg`.
///
/// A split here would pause the PGs of the present pool, which get no new epoch to resume in. So such a replica stays
/// as it is, without a role or a newer configuration, until it is deleted or the device rejoins the pool.
pub(crate) fn missed_split(env: &Env, store: &Store, pg: PgId) -> Option<impl Iterator<Item = PgId> + use<>> {
    if env.pool().is_some_and(|own| own.id == pg.pool) {
        return None;
    }
    let into = PoolPgCount { pool: pg.pool, pg_count: env.map.pools.get(&pg.pool)?.pg_count };
    let from = store.pg_count_of(pg.pool)?.pg_count;
    (from < into.pg_count).then(|| into.children(pg, from))
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, sync::Arc};

    use bytes::Bytes;
    use futures::FutureExt as _;
    use pflex_common::{clock::MonotonicTime, map::ClusterMap};
    use pflex_proto::{
        ids::{DeviceId, Member, SdsId, Sequence, VolatilityId, *},
        pb,
        sizes_and_chunk_to_pg::pg_of,
    };

    use super::*;
    use crate::{
        device::{Fault, FaultEffect, FaultyDevice, OpKind},
        replication::{Body, Event, Message, RoleName, Round},
        store::{BlockRange, Client, Lane, OrderedWrite, Origin, PersistedConfig, Run, Store},
        worker::{event_loop::Worker, testing},
    };

    const CHUNKS: u64 = 12;

    fn pg(index: u32) -> PgId {
        PgId { pool: PoolId(1), index: PgIndex(index) }
    }

    fn chunk(n: u64) -> ChunkId {
        ChunkId { vtree: VtreeId(5), layer: LayerId(0), index: ChunkIndex(n) }
    }

    fn write(pg: PgId, chunk: ChunkId, epoch: u64, n: u64) -> OrderedWrite {
        OrderedWrite {
            pg,
            chunk,
            version: Version { epoch: Epoch(epoch), sequence: Sequence(n) },
            run: Run::data(BlockRange::WHOLE, Bytes::from(vec![7; BlockRange::WHOLE.bytes()])),
            origin: Origin { client: Client::default(), operation: OperationId(n), low_water: OperationId(0) },
            watermark: Sequence(n / 2),
            volatility: VolatilityId(1),
            lane: Lane::Client,
        }
    }

    /// Returns a disk on which PG 0 is complete, in epoch 3, and PG 1 is partially deleted: it has chunks but no row.
    async fn disk() -> (Arc<crate::device::MemoryDevice>, Arc<crate::store::MemoryMeta>) {
        let (device, meta) = testing::disk();
        let config = testing::store_config(1);
        let (mut store, _) = Store::open(Arc::clone(&device) as Arc<_>, Arc::clone(&meta) as Arc<_>, config).unwrap();
        for n in 1..=CHUNKS {
            let pg = pg(pg_of(VtreeId(5), ChunkIndex(n), 2).0);
            store.apply(write(pg, chunk(n), 3, n)).unwrap();
        }
        let known = PersistedConfig {
            generation: ClusterGeneration(1),
            epoch: Epoch(3),
            primary: Some(DeviceId(1)),
            in_sync: Vec::new(),
            replicas: vec![DeviceId(1), DeviceId(2)],
            volatility: VolatilityId(1),
            served: true,
            coding: None,
        };
        store.persist_configs(&[(pg(0), known)], Box::new(|result| result.unwrap()));
        store.close().await.unwrap();
        (device, meta)
    }

    /// Returns a map in which all PGs are in sync on devices 1 and 2 in this epoch, with device 1 as primary.
    fn map(count: u32, epoch: u64, own: Member) -> ClusterMap {
        ClusterMap::from_full(message(count, epoch, own)).unwrap()
    }

    fn message(count: u32, epoch: u64, own: Member) -> pb::ClusterMap {
        let member = |device: u32, incarnation| pb::Member { device_id: device, sds_id: device, incarnation };
        let pg_message = |index| pb::Pg {
            id: Some(pg(index).into()),
            epoch,
            primary_device_id: 1,
            in_sync: vec![member(1, own.incarnation.0), member(2, 1)],
            replica_device_ids: vec![1, 2],
            volatility: 1,
            ..Default::default()
        };
        let device =
            |id: u32| pb::Device { id, sds_id: id, uuid: vec![9; 16], pool_id: 1, alive: true, ..Default::default() };
        pb::ClusterMap {
            cluster_id: vec![1; 16],
            cluster_generation: 1,
            revision: epoch,
            pools: vec![pb::Pool { id: 1, pg_count: count, first_pg_count: 2, copies: 2, ..Default::default() }],
            devices: vec![device(1), device(2)],
            pgs: (0..count).map(pg_message).collect(),
            ..Default::default()
        }
    }

    async fn apply_map(worker: &mut Worker, map: ClusterMap) {
        worker.on_map(Arc::new(map));
        worker.advance_split().await;
        // The test's in-memory disk persists the PG configurations at once.
        worker.on_configs_persisted(Ok(()));
        worker.run_cores();
    }

    #[tokio::test]
    async fn child_pgs_inherit_their_parents_state_including_a_partial_deletion() {
        let run_split = async {
            let (device, meta) = disk().await;
            let (config, _reports) = testing::config(device.clone(), &meta);
            let (_commands, commands) = tokio::sync::mpsc::channel(1);
            let mut worker = Worker::new(config, Arc::default(), commands);
            let own = worker.env.own;
            apply_map(&mut worker, map(2, 4, own)).await;
            assert_eq!(
                worker.store.pg_count(),
                Some(PoolPgCount { pool: PoolId(1), pg_count: 2 }),
                "the store records the PG count"
            );
            assert!(matches!(worker.pgs[&pg(0)].core.status().role, RoleName::Opening { .. }));
            // A primary that split earlier sends a message for a PG that is still unknown here.
            let from = Member { device: DeviceId(2), sds: SdsId(2), incarnation: Incarnation(1) };
            let early = Message { from, to: own, pg: pg(2), epoch: Epoch(5), body: Body::Collect { round: Round(1) } };
            worker.pgs.get_or_create(worker.links.connected(), pg(2));
            worker.pgs.push(pg(2), Event::Message(early));
            worker.run_cores();

            apply_map(&mut worker, map(8, 5, own)).await;
            let in_group = |count, index| {
                (1..=CHUNKS).filter(|n| pg_of(VtreeId(5), ChunkIndex(*n), count).0 == index).collect::<Vec<_>>()
            };
            for index in 0..8 {
                let here = in_group(8, index);
                let found: BTreeMap<u64, ()> =
                    worker.store.versions(pg(index), None).iter().map(|entry| (entry.chunk.index.0, ())).collect();
                assert_eq!(found.into_keys().collect::<Vec<_>>(), here, "PG {index}");
                let is_partially_deleted = index % 2 == 1;
                assert_eq!(worker.stale_replicas.is_partially_deleted(pg(index)), is_partially_deleted, "PG {index}");
                assert_eq!(worker.configs.has_row(pg(index)), !is_partially_deleted, "PG {index}");
                if is_partially_deleted {
                    continue;
                }
                let status = worker.pgs[&pg(index)].core.status();
                assert_eq!(status.epoch, Epoch(5), "PG {index}");
                let whole = in_group(2, 0);
                assert_eq!(status.last, Sequence(*whole.last().unwrap()), "no sequence is reused");
                assert_eq!(status.committed, Sequence(whole.last().unwrap() / 2));
                let known = worker.store.operations(pg(index));
                let inherited = whole.iter().copied().filter(|n| here.contains(n) || *n <= status.committed.0);
                assert!(known.entries.iter().map(|entry| entry.chunk.index.0).eq(inherited), "PG {index}");
            }
            // A pre-split map whose rows are still being persisted at the time of the split reaches no core.
            worker.on_map(Arc::new(map(8, 7, own)));
            worker.on_map(Arc::new(map(16, 8, own)));
            // The store has nothing left of PG 1, and the PG's state machine does not know that yet.
            worker.pgs.get_or_create(worker.links.connected(), pg(1));
            while worker.store.report(pg(1)).is_some() {
                worker.store.drop_some(pg(1), 100).unwrap();
                drop(worker.store.durable().await);
            }
            worker.advance_split().await;
            assert_eq!(worker.store.pg_count().unwrap().pg_count, 16);
            worker.on_configs_persisted(Ok(()));
            worker.run_cores();
            assert_eq!(
                worker.pgs[&pg(0)].core.status().epoch,
                Epoch(5),
                "a child PG never acts in its parent's configuration"
            );
            worker.on_configs_persisted(Ok(()));
            worker.run_cores();
            assert_eq!(worker.pgs[&pg(0)].core.status().epoch, Epoch(8));
            assert!(worker.stale_replicas.is_partially_deleted(pg(9)), "the child of a deleted replica is deleted too");
            // A map with the PG count from before the split.
            assert_eq!(worker.env.counters.warning(), None);
            apply_map(&mut worker, map(4, 9, own)).await;
            assert_eq!(worker.pgs[&pg(0)].core.status().epoch, Epoch(8), "the old map is ignored");
            let why = worker.env.counters.warning().expect("the heartbeat gives the reason");
            assert!(why.contains("more placement groups"), "{why}");
            apply_map(&mut worker, map(16, 10, own)).await;
            assert_eq!((worker.env.counters.warning(), worker.pgs[&pg(0)].core.status().epoch), (None, Epoch(10)));
        };
        tokio::task::LocalSet::new().run_until(run_split).await;
    }

    #[tokio::test]
    async fn a_slow_disk_keeps_serving_until_it_can_split_and_the_loop_stays_responsive() {
        let run_split = async {
            let (device, meta) = disk().await;
            let device = FaultyDevice::new(device);
            let delay = |kind| device.inject(Fault { kind, after: 0, within: None, effect: FaultEffect::Delay });
            let (config, _reports) = testing::config(device.clone(), &meta);
            let (_commands, commands) = tokio::sync::mpsc::channel(1);
            let mut worker = Worker::new(config, Arc::default(), commands);
            let own = worker.env.own;
            apply_map(&mut worker, map(2, 4, own)).await;
            let role = |worker: &Worker| worker.pgs[&pg(0)].core.status().role;
            let count = |worker: &Worker| worker.store.pg_count().map(|recorded| recorded.pg_count);
            let change = |worker: &mut Worker, sequence| {
                let n = (1..=CHUNKS).find(|n| pg_of(VtreeId(5), ChunkIndex(*n), 2).0 == 0).unwrap();
                // A write small enough that its data goes into the journal.
                let blocks = BlockRange::new(0, 8).unwrap();
                let run = Run::data(blocks, Bytes::from(vec![8; blocks.bytes()]));
                worker.store.apply(OrderedWrite { run, ..write(pg(0), chunk(n), 4, sequence) }).unwrap();
            };
            let mut sequence = 100;
            while worker.store.stats().journal_used_bytes <= worker.store.stats().journal_bytes / 64 {
                sequence += 1;
                change(&mut worker, sequence);
                drop(worker.store.durable().await);
            }
            delay(OpKind::Write);
            worker.store.housekeeping();
            worker.store.housekeeping();
            assert!(!worker.store.is_checkpoint_idle(), "a checkpoint is running on a slow disk");

            worker.on_map(Arc::new(map(8, 5, own)));
            assert!(worker.advance_split().now_or_never().is_some(), "the event loop is not blocked");
            assert_eq!(count(&worker), Some(2));
            assert!(matches!(role(&worker), RoleName::Opening { .. }), "the PG keeps its role");
            assert_eq!(worker.pgs[&pg(0)].core.status().epoch, Epoch(4));
            // A newer cluster map with the same PG count neither cancels the pending split nor takes effect before it.
            worker.on_map(Arc::new(map(8, 6, own)));

            delay(OpKind::WriteDurable);
            change(&mut worker, sequence + 1);
            device.release();
            assert!(
                worker.store.durable().now_or_never().is_none(),
                "the checkpoint is over and a change is in flight"
            );
            assert!(worker.advance_split().now_or_never().is_some(), "the event loop is not blocked");
            assert_eq!((count(&worker), role(&worker)), (Some(2), RoleName::Outside), "the PG is paused");
            worker.on_tick();
            worker.run_cores();

            device.release();
            let durable = worker.store.durable().await;
            worker.on_durable(durable);
            worker.advance_split().await;
            worker.on_configs_persisted(Ok(()));
            worker.run_cores();
            assert_eq!((count(&worker), worker.pgs[&pg(0)].core.status().epoch), (Some(8), Epoch(6)));
        };
        tokio::task::LocalSet::new().run_until(run_split).await;
    }

    #[tokio::test]
    async fn a_split_of_a_former_pool_pauses_no_pg_of_the_present_one() {
        let run_split = async {
            let (device, meta) = disk().await;
            let (config, _reports) = testing::config(device, &meta);
            let (_commands, commands) = tokio::sync::mpsc::channel(1);
            let mut worker = Worker::new(config, Arc::default(), commands);
            let own = worker.env.own;
            let present = PgId { pool: PoolId(2), index: PgIndex(0) };
            apply_map(&mut worker, map(2, 4, own)).await;
            // Pool 1 is on other devices, and one of its PGs may be degraded. Pool 2 stays in epoch 1.
            let handed_over = |count, epoch, degraded: u32| {
                let other = message(1, 1, own);
                let mut message = message(count, epoch, own);
                for (index, pg) in (0..).zip(&mut message.pgs) {
                    pg.in_sync[0] = pb::Member { device_id: 3, sds_id: 3, incarnation: 1 };
                    pg.in_sync.truncate(if index == degraded { 1 } else { 2 });
                    pg.primary_device_id = 3;
                    pg.replica_device_ids = vec![3, 2];
                }
                message.devices[0].pool_id = 2;
                message.pools.push(pb::Pool { id: 2, first_pg_count: 1, ..other.pools[0].clone() });
                message.pgs.push(pb::Pg { id: Some(present.into()), ..other.pgs[0].clone() });
                ClusterMap::from_full(message).unwrap()
            };
            let is_primary =
                |worker: &Worker, pg| matches!(worker.pgs[&pg].core.status().role, RoleName::Opening { .. });
            let is_kept = |worker: &mut Worker| {
                let Worker { stale_replicas, env, store, pgs, configs, resync, .. } = worker;
                stale_replicas.scan(env, store.narrow(), pgs, configs, resync, MonotonicTime::now());
                configs.has_row(pg(0))
            };
            apply_map(&mut worker, handed_over(2, 5, 0)).await;
            assert!(is_primary(&worker, present));
            apply_map(&mut worker, handed_over(8, 6, 4)).await;
            assert!(is_primary(&worker, present));
            assert!(is_kept(&mut worker), "the stale replica has chunks of the degraded PG 4");
            apply_map(&mut worker, handed_over(8, 7, 1)).await;
            assert!(!is_kept(&mut worker));
        };
        tokio::task::LocalSet::new().run_until(run_split).await;
    }

    #[tokio::test]
    async fn the_pgs_of_a_deleted_pool_lose_their_roles_and_rows() {
        let run = async {
            let (device, meta) = testing::disk();
            let (config, _reports) = testing::config(device, &meta);
            let (_commands, commands) = tokio::sync::mpsc::channel(1);
            let mut worker = Worker::new(config, Arc::default(), commands);
            let own = worker.env.own;
            apply_map(&mut worker, map(2, 4, own)).await;
            let deleted = pb::ClusterMap { pools: Vec::new(), pgs: Vec::new(), ..message(2, 5, own) };
            // After a restore, the pool may be newer than the backup.
            for (cluster_generation, is_kept) in
                [(deleted.cluster_generation + 1, true), (deleted.cluster_generation, false)]
            {
                let map = ClusterMap::from_full(pb::ClusterMap { cluster_generation, ..deleted.clone() }).unwrap();
                apply_map(&mut worker, map).await;
                let Worker { stale_replicas, env, store, pgs, configs, resync, .. } = &mut worker;
                stale_replicas.scan(env, store.narrow(), pgs, configs, resync, MonotonicTime::now());
                assert_eq!((pgs[&pg(0)].core.status().role, configs.has_row(pg(0))), (RoleName::Outside, is_kept));
            }
        };
        tokio::task::LocalSet::new().run_until(run).await;
    }

    #[tokio::test]
    async fn a_device_that_rejoins_a_pool_makes_up_for_its_splits() {
        let run_split = async {
            let (device, meta) = disk().await;
            let (config, _reports) = testing::config(device, &meta);
            let (_commands, commands) = tokio::sync::mpsc::channel(1);
            let mut worker = Worker::new(config, Arc::default(), commands);
            let own = worker.env.own;
            apply_map(&mut worker, map(2, 4, own)).await;
            let mut left = message(8, 9, own);
            left.devices[0].pool_id = 0;
            apply_map(&mut worker, ClusterMap::from_full(left).unwrap()).await;
            let status = worker.pgs[&pg(0)].core.status();
            assert_eq!((status.epoch, status.role), (Epoch(4), RoleName::Outside));
            apply_map(&mut worker, map(8, 10, own)).await;
            assert_eq!(worker.store.pg_count().unwrap().pg_count, 8);
            assert_eq!([0, 4].map(|index| worker.pgs[&pg(index)].core.status().epoch), [Epoch(10); 2]);
        };
        tokio::task::LocalSet::new().run_until(run_split).await;
    }

    #[tokio::test]
    async fn a_disk_that_is_never_idle_is_still_split() {
        let run_split = async {
            let (device, meta) = disk().await;
            let (config, _reports) = testing::config(device, &meta);
            let (_commands, commands) = tokio::sync::mpsc::channel(1);
            let mut worker = Worker::new(config, Arc::default(), commands);
            let own = worker.env.own;
            apply_map(&mut worker, map(2, 4, own)).await;
            worker.on_map(Arc::new(map(4, 5, own)));
            let pending = worker.split.pending.unwrap();
            assert!(!pending.is_due(false, pending.deadline_checkpoint - 1), "the running checkpoint and one more");
            assert!(pending.is_due(false, pending.deadline_checkpoint) && pending.is_due(true, 0));
            worker.on_map(Arc::new(map(8, 6, own)));
            assert_eq!(
                worker.split.pending.unwrap().deadline_checkpoint,
                pending.deadline_checkpoint,
                "another map does not restart the wait"
            );
        };
        tokio::task::LocalSet::new().run_until(run_split).await;
    }
}
