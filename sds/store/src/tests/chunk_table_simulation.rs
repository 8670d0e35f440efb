//! Simulates a store with enough chunks for many index leaves and snapshot segments: trees are written and trimmed, PGs
//! are dropped, and chunks return in another pool. The other simulations vary what the journal loses; here the device
//! completes IO at once, and power fails between metadata batches. So a restart must reproduce every summary.

use std::{collections::BTreeMap, panic};

use pflex_proto::layer_tree::Tree;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{
    paging_workload::{Build, PagingWorkload, open_checked},
    random_crash_simulation::{assert_bugs_detected, seeds},
    *,
};
use crate::chunk_table::saved_index::Key;

const TREES: u64 = 3;
const CHUNKS_PER_TREE: u64 = 12;
/// More layers than a summary's mask has bits.
const LAYERS: u32 = 40;

struct World {
    random: ChaCha8Rng,
    paging: PagingWorkload,
    device: Arc<MemoryDevice>,
    meta: Arc<MemoryMeta>,
    store: Store,
    tree: Tree,
    /// The tag of each block of each layer of each chunk.
    model: BTreeMap<ChunkId, BTreeMap<(LayerId, u16), u32>>,
    sequence: u64,
}

fn any_chunk(random: u64) -> ChunkId {
    // The indices need columns of every width.
    let index = (random / TREES % CHUNKS_PER_TREE).pow(11);
    ChunkId { vtree: VtreeId(random % TREES + 1), ..chunk(index) }
}

impl World {
    fn new(seed: u64) -> Self {
        let (device, meta) = formatted(64);
        let (store, _) = open_checked(&device, &meta, Build::Current);
        let mut tree = Tree::new();
        (0..LAYERS).for_each(|parent| _ = tree.add_layer(LayerId(parent)).unwrap());
        let random = ChaCha8Rng::seed_from_u64(seed);
        let paging = PagingWorkload::new(seed);
        Self { random, paging, device, meta, store, tree, model: BTreeMap::new(), sequence: 0 }
    }

    fn live(&mut self) {
        self.store.allow_layers().unwrap();
        self.meta.set_manual(true);
        self.paging.configure(&mut self.store, &self.meta);
        for _ in 0..self.random.random_range(1..300) {
            self.paging.act(&mut self.store, &self.meta, any_chunk);
            let id = any_chunk(self.random.random());
            match self.random.random_range(0..100) {
                0..35 => self.write(id),
                35..45 => self.check_content(id),
                45..50 => self.remove(id),
                50..62 => _ = self.meta.step(),
                62..72 => self.store.checkpoint.request(),
                _ => _ = poll_durable(&mut self.store).unwrap(),
            }
        }
        self.settle();
    }

    fn settle(&mut self) {
        for _ in 0..10_000 {
            poll_durable(&mut self.store).unwrap();
            if self.store.stats().pending_changes == 0 {
                return;
            }
            self.meta.step();
        }
        panic!("the store hangs: {:?}", self.store.stats());
    }

    fn write(&mut self, id: ChunkId) {
        let anywhere = PgId { pool: PoolId(self.random.random_range(1..3)), ..pg(self.random.random_range(0..3)) };
        let pg_id = self.store.summary(id).map_or(anywhere, |summary| summary.pg);
        // A third of the chunks stay plain.
        let layer = LayerId(if id.index.0.is_multiple_of(3) { 0 } else { self.random.random_range(0..=LAYERS) });
        let block = self.random.random_range(0..3);
        self.sequence += 1;
        let tag = if self.random.random_ratio(1, 5) { 0 } else { self.sequence as u32 };
        let mut write = write(pg_id, ChunkId { layer, ..id }, self.sequence, tagged_run(block, 1, tag));
        write.origin.low_water = write.origin.operation;
        // A zero marker that hides nothing is dropped, so a lower layer cannot be written afterwards.
        let is_below_zeros = |blocks: &BTreeMap<_, _>| blocks.range((layer, 0)..).any(|(_, tag)| *tag == 0);
        if self.model.get(&id).is_some_and(is_below_zeros) {
            return;
        }
        match self.store.apply(write) {
            Ok(_) => _ = self.model.entry(id).or_default().insert((layer, block), tag),
            Err(ApplyError::Dropping { .. } | ApplyError::NoSpace { .. } | ApplyError::WrongPg { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }

    fn remove(&mut self, id: ChunkId) {
        let Some(ChunkSummary { pg, .. }) = self.store.summary(id) else { return };
        let before: Vec<_> = self.store.summaries(.., ChunkFilter::All).collect();
        let may_go: &dyn Fn(&ChunkSummary) -> bool = match self.random.random_range(0..4) {
            0 => {
                self.store.trim_tree(id.vtree, 6).unwrap();
                &|summary| summary.id.vtree == id.vtree
            }
            1 => {
                (0..2).for_each(|_| _ = self.store.drop_some(pg, 4).unwrap());
                &|summary| summary.pg == pg
            }
            _ => {
                self.store.set_version(pg, id, None).unwrap();
                &|summary| summary.id == id
            }
        };
        for gone in before.iter().filter(|summary| self.store.chunk(summary.id).is_none()) {
            assert!(may_go(gone), "chunk {} was removed by mistake", gone.id);
            self.model.remove(&gone.id);
        }
    }

    fn check_content(&mut self, id: ChunkId) {
        let head = LayerId(self.random.random_range(0..=LAYERS));
        let mut expected = [0; 3];
        let visible = self.model.get(&id).into_iter().flat_map(|blocks| blocks.range(..=(head, u16::MAX)));
        visible.for_each(|((_, block), tag)| expected[usize::from(*block)] = *tag);
        let read = self.store.read_through(&self.tree.view(head), id, range(0, 3));
        assert_eq!(tagged::tags(&ready(read).unwrap().data), expected, "chunk {id} through {head:?}");
    }

    fn crash(&mut self) {
        let before: Vec<_> = self.store.summaries(.., ChunkFilter::All).collect();
        assert!(before.iter().map(|summary| &summary.id).eq(self.model.keys()));
        let survive = self.random.random_range(0..=self.meta.queued());
        self.device = self.device.crash(&mut self.random);
        self.meta = self.meta.crash(survive);
        (self.store, _) = open_checked(&self.device, &self.meta, self.paging.next_build());
        assert_eq!(self.store.summaries(.., ChunkFilter::All).collect::<Vec<_>>(), before);
        before.iter().for_each(|summary| self.check_content(summary.id));
    }
}

/// Returns how many restarts found a snapshot of the index half written.
fn simulate(seed: u64) -> usize {
    let mut world = World::new(seed);
    let interrupts_snapshot = |_: &usize| {
        world.live();
        world.crash();
        let table = world.meta.rows(FORMAT.uuid, Table::Index).unwrap();
        let snapshots: Vec<_> = table.iter().filter(|(key, _)| key[0] == Key::Segment as u8).collect();
        snapshots.first().map(|(key, _)| &key[..9]) != snapshots.last().map(|(key, _)| &key[..9])
    };
    (0..12).filter(interrupts_snapshot).count()
}

#[test]
fn a_restart_between_any_two_batches_reproduces_the_index() {
    let run = |seed| panic::catch_unwind(|| simulate(seed)).unwrap_or_else(|_| panic!("PFLEX_SEED={seed} fails"));
    let interrupted: usize = seeds(8).map(run).sum();
    assert!(interrupted > 0 || pflex_proto::test_seed::seed_from_env().is_some(), "no snapshot was interrupted");
}

#[test]
fn the_chunk_table_checker_detects_injected_bugs() {
    let bugs = [
        Bug::EvictBeforeCommit,
        Bug::AcceptStaleRow,
        Bug::KeepOldSlots,
        Bug::IgnoreStamp,
        Bug::DeleteNeededDeltas,
        Bug::KeepInterruptedSnapshot,
        Bug::ReplayFromIndex,
        Bug::RebuildOverOldTable,
    ];
    assert_bugs_detected(60, &bugs, simulate);
}
