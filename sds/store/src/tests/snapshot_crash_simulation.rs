//! Simulates chunk stacks with layers: random creation and deletion of snapshots and clones, concurrent merges, and
//! power loss at any point. The model never merges: a volume's content follows from the tree and the writes to each
//! layer.
//!
//! `PFLEX_SEED` runs one seed; `STORE_SEEDS` sets the number of seeds.

use std::{
    collections::{BTreeMap, BTreeSet},
    panic,
};

use pflex_checksum::testing::ShortChecksums;
use pflex_proto::layer_tree::{Tree, View};
use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;

use super::{
    paging_workload::{Build, PagingWorkload, open_checked},
    power_loss_sweep::CrashModel,
    random_crash_simulation::{assert_all_detected, assert_bugs_detected, seeds},
    *,
};
use crate::device::{DurabilityBug, OpKind};

const UNITS: u32 = 10;
const STACKS: u64 = 4;
const TREE: VtreeId = VtreeId(9);

pub(super) fn of_layer(chunk: ChunkId, layer: LayerId) -> ChunkId {
    ChunkId { layer, ..chunk }
}

#[derive(Clone, Copy, PartialEq)]
struct Volume {
    head: LayerId,
    frozen: bool,
}

/// The test model of a chunk with snapshot layers: its state and what was written to each layer.
#[derive(Clone)]
struct Image {
    state: ChunkState,
    layers: BTreeMap<LayerId, BTreeMap<u16, u32>>,
    /// The chunk has only had resync writes, which keep every zero marker, even where no lower snapshot layer has data.
    is_new: bool,
}

impl Image {
    fn put(&mut self, layer: LayerId, run: &Run, tag: u32) {
        let layer = self.layers.entry(layer).or_default();
        layer.extend(run.blocks.blocks().map(|block| (block, tag)));
    }

    fn seen(&self, view: &View, index: ChunkIndex) -> Vec<u32> {
        let mut tags = vec![0; usize::from(WHOLE)];
        for (layer, blocks) in &self.layers {
            let end = view.blocks(*layer, index);
            blocks.range(..end).for_each(|(block, tag)| tags[usize::from(*block)] = *tag);
        }
        tags
    }
}

pub(super) struct World {
    random: ChaCha8Rng,
    device: Arc<MemoryDevice>,
    meta: Arc<MemoryMeta>,
    store: Store,
    paging: PagingWorkload,
    tree: Tree,
    volumes: Vec<Volume>,
    stacks: BTreeMap<ChunkId, Vec<(Ticket, Image)>>,
    durable: Ticket,
    sequence: u64,
    tag: u32,
    reads: Vec<(Read, Vec<u32>)>,
    durability_bug: Option<DurabilityBug>,
    refused: u64,
    merged: u64,
    /// The chunk that the simulated store's compaction pass has reached.
    compacted: Option<ChunkId>,
}

/// Returns the tags of a chunk that was written with [`run`].
pub(super) fn read_through(store: &mut Store, view: &View, stack: ChunkId) -> Vec<u32> {
    tags(&ready(store.read_through(view, stack, BlockRange::WHOLE)).unwrap().data)
}

/// The same for [`tagged_run`].
fn read_tagged(store: &mut Store, view: &View, stack: ChunkId) -> Vec<u32> {
    tagged::tags(&ready(store.read_through(view, stack, BlockRange::WHOLE)).unwrap().data)
}

/// Asserts that every block of the data area is accounted for exactly once, as used or free.
pub(super) fn assert_no_leak(store: &Store) {
    let stats = store.stats();
    let base_units = store.summaries(.., ChunkFilter::All).filter(|summary| summary.unit.is_some()).count();
    let slots = |summary: ChunkSummary| store.row(summary.id).unwrap().unwrap().stable.slots().len();
    let held: usize = store.summaries(.., ChunkFilter::All).map(slots).sum();
    let units = base_units + stats.units_available as usize + stats.units_reserved as usize;
    let blocks = units * usize::from(WHOLE) + held + stats.blocks_packed as usize;
    assert_eq!(
        blocks,
        stats.units_total as usize * usize::from(WHOLE),
        "{stats:?}, {base_units} base units, {held} blocks"
    );
}

impl World {
    pub(super) fn new(seed: u64, durability_bug: Option<DurabilityBug>) -> Self {
        let (device, meta) = Layout::of(seed).format(UNITS);
        let (store, _) = Store::open(device.clone(), meta.clone(), CONFIG).unwrap();
        let image = Image { state: ChunkState::Absent, layers: BTreeMap::new(), is_new: true };
        let mut world = Self {
            random: ChaCha8Rng::seed_from_u64(seed),
            device,
            meta,
            store,
            paging: PagingWorkload::new(seed),
            tree: if seed.is_multiple_of(2) { Tree::new() } else { pflex_proto::near_wrap::tree() },
            volumes: vec![Volume { head: LayerId(0), frozen: false }],
            stacks: (0..STACKS).map(|index| (chunk(index), vec![(Ticket(0), image.clone())])).collect(),
            durable: Ticket(0),
            sequence: pflex_proto::near_wrap::FAST_COUNTER,
            tag: 0,
            reads: Vec::new(),
            durability_bug,
            refused: 0,
            merged: 0,
            compacted: None,
        };
        world.set_manual();
        world
    }

    /// Returns a self-contained device on which overwrites have scattered layer 0, and whose compaction is due.
    fn scattered(seed: u64) -> Self {
        let mut world = Self::new(Layout::seed_of_device(seed), None);
        for _ in 0..60 {
            world.write();
            world.drain();
        }
        world.store.set_spare_units(UNITS as usize);
        world
    }

    fn set_manual(&mut self) {
        self.device.set_manual(true);
        self.meta.set_manual(true);
        self.paging.configure(&mut self.store, &self.meta);
        if let Some(disk_bug) = self.durability_bug {
            self.device.set_durability_bug(disk_bug);
        }
    }

    fn act(&mut self) {
        self.paging.act(&mut self.store, &self.meta, |random| chunk(random % STACKS));
        match self.random.random_range(0..100) {
            0..32 if self.store.stats().pending_changes < 30 => self.write(),
            32..42 => self.read(),
            42..80 => drop(self.device.step(&mut self.random)),
            80..85 => drop(self.meta.step()),
            85..87 => self.store.checkpoint.request(),
            87..90 => self.change_tree(),
            90..93 => self.merge(2),
            93 => self.compacted = self.store.compact_some(self.compacted, 2),
            _ => self.poll(),
        }
    }

    fn merge(&mut self, limit: usize) {
        let before = self.store.stats().pending_changes;
        let after = self.random.random_bool(0.5).then(|| chunk(self.random.random_range(0..STACKS)));
        self.store.merge_some(|tree| (tree == TREE).then_some(&self.tree), |_, _| false, after, limit).unwrap();
        self.merged += self.store.stats().pending_changes - before;
    }

    fn change_tree(&mut self) {
        let which = self.random.random_range(0..self.volumes.len());
        let Volume { head, frozen } = self.volumes[which];
        match self.random.random_range(0..8) {
            0..3 if !frozen && self.volumes.len() < 6 => {
                self.volumes[which].head = self.tree.add_layer(head).unwrap();
                self.volumes.push(Volume { head, frozen: true });
            }
            3..5 if frozen && self.volumes.len() < 6 => {
                self.volumes.push(Volume { head: self.tree.add_layer(head).unwrap(), frozen: false });
            }
            5 if !frozen => {
                let blocks = u64::from(WHOLE) * self.random.random_range(0..STACKS) + self.random.random_range(0..300);
                let head = self.tree.add_layer(head).unwrap();
                self.tree.shrink(head, ByteOffset(blocks * u64::from(BLOCK_SIZE))).unwrap();
                self.volumes[which].head = head;
            }
            // The simulation deletes a volume only if another writable one remains.
            _ if self.volumes.iter().any(|other| !other.frozen && other.head != head) => {
                self.volumes.swap_remove(which);
            }
            _ => {}
        }
        self.settle_tree();
    }

    fn settle_tree(&mut self) {
        self.tree.retire_unused(&self.volumes.iter().map(|volume| volume.head).collect::<BTreeSet<_>>());
    }

    fn any_run(&mut self) -> (Run, u32) {
        let count = *[1, 1, 1, 2, 5, 16, 40, 256].choose(&mut self.random).unwrap();
        let first = (self.random.random_range(0..=(256 - count) / 8) * 8).min(256 - count);
        self.tag += 1;
        let tag = if self.random.random_ratio(1, 5) { 0 } else { self.tag };
        (tagged_run(first, count, tag), tag)
    }

    fn write(&mut self) {
        let stack = chunk(self.random.random_range(0..STACKS));
        let writable: Vec<_> = self.volumes.iter().filter(|volume| !volume.frozen).copied().collect();
        let mut layer = writable.choose(&mut self.random).unwrap().head;
        let mut image = self.stacks[&stack].last().unwrap().1.clone();
        if image.state == ChunkState::Unsynced && image.is_new {
            // A resync also writes the read-only layers of snapshots, in any order.
            layer = self.volumes.choose(&mut self.random).unwrap().head;
        }
        let (run, tag) = self.any_run();
        self.sequence += 1;
        let version = version(self.sequence);
        let change = LayerRun { layer, run: run.clone(), is_zero_marker: true };
        let fixed = Fix { pg: pg(0), chunk: stack, version: Some(version), runs: vec![], operations: vec![] };
        let result = match (image.state, self.random.random_range(0..20)) {
            (ChunkState::Unsynced, 0..12) => self.store.write_layers(pg(0), stack, vec![change]),
            (ChunkState::Unsynced, _) => {
                image.state = ChunkState::At(version);
                let result = self.store.set_version(pg(0), stack, Some(version));
                return self.note(stack, image, result);
            }
            (_, 0) => {
                image.state = ChunkState::Unsynced;
                let result = self.store.mark_unsynced(pg(0), stack);
                return self.note(stack, image, result);
            }
            (_, 1) => {
                image.state = ChunkState::At(version);
                self.store.fix_stack(fixed, vec![change])
            }
            (ChunkState::At(_), 2) if self.random.random_ratio(1, 4) => {
                image = Image { state: ChunkState::Absent, layers: BTreeMap::new(), is_new: true };
                let result = self.store.fix_chunk(Fix { version: None, ..fixed });
                return self.note(stack, image, result);
            }
            _ => {
                image.state = ChunkState::At(version);
                let chunk = of_layer(stack, layer);
                let blocks = usize::from(run.blocks.count());
                let needs_slots = layer != LayerId(0) && tag != 0 && self.random.random_ratio(1, 4);
                let has_space = needs_slots && (self.store.is_allocated(chunk, run.blocks) || self.reserve(blocks));
                let view = self.tree.view(layer);
                let write = write(pg(0), chunk, self.sequence, run.clone());
                let result =
                    if self.random.random() { self.store.apply(write) } else { self.store.apply_through(write, &view) };
                assert!(!has_space || result.is_ok(), "reserved space is available");
                result
            }
        };
        image.put(layer, &run, tag);
        self.note(stack, image, result);
    }

    /// Reserves slots while another PG competes for space, which must not take the reserved slots.
    fn reserve(&mut self, blocks: usize) -> bool {
        let granted = self.store.reserve_blocks(pg(0), blocks, 0);
        let others = self.store.reserve_blocks(pg(1), 300, 0);
        if granted {
            self.store.release_blocks(pg(0), Some(blocks));
        }
        if others && self.random.random() {
            self.store.release_blocks(pg(1), None);
        }
        granted
    }

    fn note(&mut self, stack: ChunkId, mut image: Image, result: Result<Ticket, ApplyError>) {
        image.is_new &= !matches!(image.state, ChunkState::At(_));
        match result {
            Ok(ticket) => self.stacks.get_mut(&stack).unwrap().push((ticket, image)),
            Err(ApplyError::NoSpace { .. }) => {
                self.refused += 1;
                self.store.release_reservations(pg(1));
            }
            Err(error) => panic!("{error}"),
        }
    }

    fn read(&mut self) {
        let stack = chunk(self.random.random_range(0..STACKS));
        let view = self.tree.view(self.volumes.choose(&mut self.random).unwrap().head);
        let (run, _) = self.any_run();
        let seen = self.stacks[&stack].last().unwrap().1.seen(&view, stack.index);
        let expected: Vec<_> = run.blocks.blocks().map(|block| seen[usize::from(block)]).collect();
        let written = self.store.written_through(&view, stack, run.blocks);
        for (block, tag) in run.blocks.blocks().zip(&expected) {
            assert_eq!(written[usize::from(block) / 64] >> (block % 64) & 1 == 1, *tag != 0, "block {block}");
        }
        self.reads.push((self.store.read_through(&view, stack, run.blocks), expected));
    }

    fn poll(&mut self) {
        for durable in poll_durable(&mut self.store).unwrap() {
            self.durable = durable.through;
        }
        let context = &mut Context::from_waker(Waker::noop());
        self.reads.retain_mut(|(read, expected)| match std::pin::Pin::new(read).poll(context) {
            Poll::Pending => true,
            Poll::Ready(result) => {
                assert_eq!(&tagged::tags(&result.expect("no read fails here").data), expected);
                false
            }
        });
    }

    fn drain(&mut self) {
        for _ in 0..20_000 {
            let stepped = self.device.step(&mut self.random);
            let committed = self.meta.step();
            self.poll();
            if !stepped && !committed && self.device.queued() == 0 && self.store.stats().pending_changes == 0 {
                return;
            }
        }
        panic!("the store hangs: {:?}", self.store.stats());
    }

    /// Opens the store after a power loss. Each chunk stack must match one prefix of its changes in all volumes;
    /// returns the index of each prefix.
    fn recover(&self, device: &Arc<MemoryDevice>, meta: &Arc<MemoryMeta>, build: Build) -> (Store, Vec<usize>) {
        let (mut store, _) = open_checked(device, meta, build);
        assert_no_leak(&store);
        let views: Vec<_> = self.volumes.iter().map(|volume| self.tree.view(volume.head)).collect();
        let mut kept = Vec::new();
        for (stack, images) in &self.stacks {
            let found: Vec<_> = views.iter().map(|view| read_tagged(&mut store, view, *stack)).collect();
            let state = state_of(&store, *stack);
            let least = images.iter().rposition(|(ticket, _)| *ticket <= self.durable).unwrap();
            let is_found = |image: &Image| {
                image.state == state
                    && views.iter().zip(&found).all(|(view, found)| image.seen(view, stack.index) == *found)
            };
            let at = images[least..].iter().rposition(|(_, image)| is_found(image));
            kept.push(least + at.unwrap_or_else(|| panic!("chunk stack {stack}: no prefix of its changes matches")));
        }
        (store, kept)
    }

    fn crash(&mut self) {
        self.reads.clear();
        let survive = self.random.random_range(0..=self.meta.queued());
        let device = self.device.crash(&mut self.random);
        let meta = self.meta.crash(survive);
        let build = self.paging.next_build();
        let (store, kept) = self.recover(&device, &meta, build);
        self.device = device;
        self.meta = meta;
        self.store = store;
        for (images, at) in self.stacks.values_mut().zip(kept) {
            *images = vec![(Ticket(0), images[at].1.clone())];
        }
        self.durable = Ticket(0);
        self.compacted = None;
        self.set_manual();
    }

    /// Deletes all snapshots and clones, then the last volume, and checks that all space is free again.
    fn end(mut self) -> [u64; 2] {
        PagingWorkload::end(&mut self.store, &self.meta);
        self.store.release_blocks(pg(1), None);
        let kept = *self.volumes.iter().find(|volume| !volume.frozen).unwrap();
        for left in [vec![kept], vec![]] {
            self.volumes = left;
            self.settle_tree();
            self.drain();
            for stack in self.stacks.keys() {
                // The snapshot layers of unsynced chunks are not merged, so finish their resync.
                if state_of(&self.store, *stack) == ChunkState::Unsynced {
                    self.store.set_version(pg(0), *stack, Some(version(self.sequence + 1))).unwrap();
                }
            }
            self.drain();
            let sums = |world: &Self| -> Vec<_> {
                world
                    .stacks
                    .keys()
                    .map(|stack| format!("{:?}", world.store.sums(*stack, &world.tree).unwrap()))
                    .collect()
            };
            let before = sums(&self);
            self.store.merge_some(|_| Some(&self.tree), |_, _| false, None, 100).unwrap();
            assert_eq!(sums(&self), before, "merging does not change the checksums");
            self.drain();
            assert_eq!(sums(&self), before);
            self.store.checkpoint.request();
            self.store.advance();
            self.drain();
            assert_no_leak(&self.store);
            let layers = self.store.stats().layers;
            assert!(layers <= STACKS * self.volumes.len() as u64, "at most one layer per chunk stack: {layers}");
            for volume in &self.volumes {
                let view = self.tree.view(volume.head);
                self.device.set_manual(false);
                for (stack, images) in &self.stacks {
                    let expected = images.last().unwrap().1.seen(&view, stack.index);
                    assert_eq!(read_tagged(&mut self.store, &view, *stack), expected);
                }
                self.device.set_manual(true);
            }
        }
        assert_eq!(
            self.store.stats().units_available,
            UNITS - self.store.units_of_metadata(),
            "deleting frees space on a full device"
        );
        [self.refused, self.merged]
    }
}

impl CrashModel for World {
    fn act(&mut self) {
        Self::act(self);
    }

    fn disks(&self) -> (&Arc<MemoryDevice>, &Arc<MemoryMeta>) {
        (&self.device, &self.meta)
    }

    fn open(&self, device: &Arc<MemoryDevice>, meta: &Arc<MemoryMeta>) {
        drop(self.recover(device, meta, Build::Current));
    }
}

/// A workload of only writes to layer 0, which begins with an overwrite on its way to fresh slots.
pub(super) struct Overwrites(World);

impl Overwrites {
    pub(super) fn new(seed: u64) -> Self {
        let mut world = World::scattered(seed);
        world.store.set_spare_units(0);
        let is_moving = (0..1000).any(|_| {
            world.drain();
            world.write();
            let cached = world.stacks.keys().filter_map(|stack| world.store.chunks.cache.get(stack));
            cached.flat_map(|chunk| &chunk.pending).any(|pending| pending.record.moved.is_some())
        });
        assert!(is_moving, "no overwrite gets fresh slots");
        Self(world)
    }
}

impl CrashModel for Overwrites {
    fn act(&mut self) {
        let world = &mut self.0;
        match world.random.random_range(0..10) {
            0..2 => world.write(),
            2 => world.store.checkpoint.request(),
            3 => drop(world.meta.step()),
            4..7 => drop(world.device.step(&mut world.random)),
            _ => world.poll(),
        }
    }

    fn disks(&self) -> (&Arc<MemoryDevice>, &Arc<MemoryMeta>) {
        self.0.disks()
    }

    fn open(&self, device: &Arc<MemoryDevice>, meta: &Arc<MemoryMeta>) {
        self.0.open(device, meta);
    }
}

fn state_of(store: &Store, stack: ChunkId) -> ChunkState {
    store.chunk(stack).map_or(ChunkState::Absent, |entry| entry.version.map_or(ChunkState::Unsynced, ChunkState::At))
}

fn simulate(seed: u64, disk_bug: Option<DurabilityBug>) -> [u64; 2] {
    let _short = ShortChecksums::begin();
    simulate_in(World::new(seed, disk_bug))
}

fn simulate_in(mut world: World) -> [u64; 2] {
    for _ in 0..4 {
        let kinds = [None, Some(OpKind::WriteDurable), Some(OpKind::Write), Some(OpKind::Sync), Some(OpKind::Read)];
        world.device.set_slow(*kinds.choose(&mut world.random).unwrap());
        for step in 0..500 {
            // Crash while a checkpoint's commit is in flight, if one occurs late enough.
            if step > 300 && world.store.checkpoint.is_committing() {
                break;
            }
            world.act();
        }
        world.crash();
    }
    world.end()
}

#[test]
fn volumes_snapshots_and_clones_keep_their_content_through_merges_and_crashes() {
    let mut counts = [0; 2];
    for seed in seeds(9) {
        let result = panic::catch_unwind(|| simulate(seed, None));
        let Ok(more) = result else { panic!("PFLEX_SEED={seed} fails") };
        counts = std::array::from_fn(|which| counts[which] + more[which]);
    }
    println!("{} refused for space, {} merges", counts[0], counts[1]);
    assert!(pflex_proto::test_seed::seed_from_env().is_some() || counts.iter().all(|count| *count > 0));
}

#[test]
fn large_overwrites_keep_their_content_through_merges_compaction_and_crashes() {
    let _short = ShortChecksums::begin();
    for seed in seeds(6) {
        assert!(panic::catch_unwind(|| simulate_in(World::scattered(seed))).is_ok(), "PFLEX_SEED={seed} fails");
    }
    use Path::*;
    assert_reached(&[MoveInBase, MoveInLayer, WriteAhead, MergeScattered, CompactScattered]);
    assert_bugs_detected(20, &[Bug::JournalBeforeSync], |seed| simulate_in(World::scattered(seed)));
}

#[test]
fn the_layer_checker_detects_lying_disks_and_injected_bugs() {
    assert_all_detected(60, &[Bug::SkipSlots, Bug::MergeOverNewer, Bug::NarrowLayer], simulate);
}
