//! A data thread without its event loop, for tests of the background scans. Its store caches no clean row, and the
//! fixture plays both the MDM and the primaries.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use pflex_common::map::ClusterMap;
use pflex_proto::{ids::*, layer_tree::Tree, pb, sizes_and_chunk_to_pg::pg_of};
use tokio::sync::mpsc;

use crate::{
    store::{BlockRange, Client, Lane, MemoryBudget, MemoryMeta, OrderedWrite, Origin, Run, testing::PAGING},
    worker::{event_loop::Worker, testing},
};

pub(in crate::worker) const POOL: PoolId = PoolId(1);
pub(in crate::worker) const PG_COUNT: u32 = 4;

/// A volume of the fixture's cluster map.
#[derive(Clone, Copy, Debug)]
pub(in crate::worker) struct Volume {
    pub(in crate::worker) tree: VtreeId,
    pub(in crate::worker) head: LayerId,
    pub(in crate::worker) frozen: bool,
}

pub(in crate::worker) struct PagedDevice {
    pub(in crate::worker) worker: Worker,
    pub(in crate::worker) meta: Arc<MemoryMeta>,
    pub(in crate::worker) volumes: BTreeMap<VolumeId, Volume>,
    pub(in crate::worker) trees: BTreeMap<VtreeId, Tree>,
    /// The PG indexes whose primary is this device. It is in sync in these and in PG 1.
    pub(in crate::worker) primaries: BTreeSet<u32>,
    last_id: u64,
    sequence: u64,
}

impl PagedDevice {
    pub(in crate::worker) fn new(units: u32) -> Self {
        let (device, meta) = testing::disk_with(1, units);
        let mut worker = Worker::new(testing::config(device, &meta).0, Arc::default(), mpsc::channel(1).1);
        worker.pgs.get_or_create(worker.links.connected(), PgId { pool: POOL, index: PgIndex(0) });
        worker.merger.set_reported_revisions(Arc::new([(1, u64::MAX), (2, u64::MAX)].into()));
        let (volumes, trees) = Default::default();
        Self { worker, meta, volumes, trees, primaries: (0..PG_COUNT).collect(), last_id: 0, sequence: 0 }
    }

    pub(in crate::worker) fn create(&mut self) -> VolumeId {
        self.add(Volume { tree: VtreeId(self.last_id + 1), head: LayerId(0), frozen: false })
    }

    pub(in crate::worker) fn add(&mut self, volume: Volume) -> VolumeId {
        self.last_id += 1;
        self.volumes.insert(VolumeId(self.last_id), volume);
        VolumeId(self.last_id)
    }

    /// Gives a volume a new head layer, and returns the volume as it was.
    pub(in crate::worker) fn raise_head(&mut self, id: VolumeId) -> Volume {
        let before = self.volumes[&id];
        let head = self.trees.entry(before.tree).or_default().add_layer(before.head).unwrap();
        self.volumes.insert(id, Volume { head, ..before });
        before
    }

    pub(in crate::worker) fn snapshot(&mut self, id: VolumeId) -> VolumeId {
        let before = self.raise_head(id);
        self.add(Volume { frozen: true, ..before })
    }

    /// Writes data or zeros, and waits until that is durable.
    pub(in crate::worker) fn write(&mut self, id: VolumeId, index: u64, blocks: BlockRange, is_data: bool) {
        let Volume { tree, head, .. } = self.volumes[&id];
        self.sequence += 1;
        let operation = OperationId(self.sequence);
        let write = OrderedWrite {
            pg: PgId { pool: POOL, index: pg_of(tree, ChunkIndex(index), PG_COUNT) },
            chunk: ChunkId { vtree: tree, layer: head, index: ChunkIndex(index) },
            version: Version { epoch: Epoch(1), sequence: Sequence(self.sequence) },
            run: if is_data { Run::data(blocks, Bytes::from(vec![1; blocks.bytes()])) } else { Run::zeros(blocks) },
            origin: Origin { client: Client { sdc: SdcId(1), volume: id }, operation, low_water: operation },
            watermark: Sequence(0),
            volatility: VolatilityId(1),
            lane: Lane::Client,
        };
        self.worker.store.apply_through(write, &self.trees.get(&tree).cloned().unwrap_or_default().view(head)).unwrap();
        while self.poll_store() {}
    }

    /// Writes data to one block of each of these chunks.
    pub(in crate::worker) fn fill(&mut self, id: VolumeId, chunks: impl Iterator<Item = u64>, block: u16) {
        chunks.for_each(|index| self.write(id, index, BlockRange::new(block, 1).unwrap(), true));
    }

    /// Saves all rows, and evicts all but those that have just been read in the background.
    pub(in crate::worker) fn checkpoint(&mut self) {
        // Each call evicts only part of the rows that were used recently.
        for _ in 0..32 {
            self.worker.store.set_memory_budget(MemoryBudget { unsaved_bytes: 0, ..PAGING });
            while self.poll_store() {}
        }
        self.worker.store.set_memory_budget(PAGING);
    }

    /// Ensures that no row is cached.
    pub(in crate::worker) fn evict_all(&mut self) {
        self.checkpoint();
        assert_eq!(self.worker.store.stats().cache_bytes, 0);
    }

    /// Retires the unused layers, and puts a new map in force.
    pub(in crate::worker) fn publish(&mut self) {
        let heads = |tree: VtreeId| self.volumes.values().filter(move |it| it.tree == tree).map(|it| it.head);
        self.trees.retain(|id, _| heads(*id).next().is_some());
        self.trees.iter_mut().for_each(|(id, tree)| tree.retire_unused(&heads(*id).collect()));
        let revision = self.worker.env.map.revision.0 + 1;
        let member = |id| pb::Member { device_id: id, sds_id: id, incarnation: 1 };
        let pg = |index| {
            let is_primary = self.primaries.contains(&index);
            let devices = if is_primary || index == 1 { vec![1, 2] } else { vec![2] };
            pb::Pg {
                id: Some(pb::PgId { pool_id: POOL.0, index }),
                epoch: 1,
                primary_device_id: if is_primary { 1 } else { 2 },
                in_sync: devices.iter().copied().map(member).collect(),
                replica_device_ids: devices,
                volatility: 1,
                ..Default::default()
            }
        };
        let volume = |(id, volume): (&VolumeId, &Volume)| pb::Volume {
            id: id.0,
            pool_id: POOL.0,
            vtree_id: volume.tree.0,
            head_layer_id: Some(volume.head.0),
            frozen: volume.frozen,
            ..Default::default()
        };
        let device = |id| pb::Device { id, sds_id: id, uuid: vec![1; 16], pool_id: POOL.0, ..Default::default() };
        let full = pb::ClusterMap {
            cluster_id: testing::CLUSTER.as_bytes().to_vec(),
            revision,
            pools: vec![pb::Pool { id: POOL.0, copies: 2, pg_count: PG_COUNT, ..Default::default() }],
            devices: [1, 2].map(device).into(),
            pgs: (0..PG_COUNT).map(pg).collect(),
            volumes: self.volumes.iter().map(volume).collect(),
            trees: self.trees.iter().map(|(id, tree)| tree.to_message(*id, POOL, Revision(revision))).collect(),
            ..Default::default()
        };
        self.worker.env.map = Arc::new(ClusterMap::from_full(full).unwrap());
        self.worker.heads.apply_map(Arc::clone(&self.worker.env.map));
    }

    /// Lets the merger use the trees of the last map.
    pub(in crate::worker) fn allow_merging(&mut self) {
        let Worker { merger, env, heads, pgs, .. } = &mut self.worker;
        merger.agree_on_trees(env, heads, pgs);
    }

    /// Runs ticks, each with the loop iterations until the event loop would sleep.
    pub(in crate::worker) fn tick(&mut self, ticks: usize) {
        for _ in 0..ticks {
            self.worker.tick_scans();
            self.run_until_idle();
        }
    }

    pub(in crate::worker) fn run_until_idle(&mut self) {
        loop {
            self.worker.advance_barriers();
            self.worker.advance_scans();
            self.meta.step_read();
            if !self.poll_store() && !self.worker.has_background_work() {
                return;
            }
        }
    }

    pub(in crate::worker) fn poll_store(&mut self) -> bool {
        matches!(self.worker.store.poll_durable(&mut Context::from_waker(Waker::noop())), Poll::Ready(_))
    }
}
