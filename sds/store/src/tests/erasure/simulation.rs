//! Simulates a device that is a replica and a holder: writes, seals, resyncs, snapshots, merges and shards, with power
//! loss at any point. The model never merges, and knows where each block is as well as its content.
//!
//! `PFLEX_SEED` runs one seed; `STORE_SEEDS` sets the number of seeds.

use std::{collections::BTreeSet, panic};

use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;

use super::{
    super::{
        paging_workload::{Build, PagingWorkload, open_checked},
        power_loss_sweep::{CrashModel, crash_everywhere},
        random_crash_simulation::{assert_bugs_detected, seeds},
    },
    *,
};

const UNITS: u32 = 48;
const STACKS: u64 = 2;
/// The workload uses only the first blocks of a chunk, so that its changes overlap.
const BLOCKS: u16 = 40;
const MAX_VOLUMES: usize = 4;

#[derive(Clone, Default)]
struct Image {
    state: ChunkState,
    layers: BTreeMap<LayerId, BTreeMap<u16, Located>>,
}

impl Image {
    fn seen(&self, view: &View, index: ChunkIndex) -> Vec<Located> {
        let mut seen = vec![(0, None); BLOCKS.into()];
        for (layer, blocks) in &self.layers {
            blocks.range(..view.blocks(*layer, index)).for_each(|(block, held)| seen[usize::from(*block)] = *held);
        }
        seen
    }
}

/// The width of each shard of a shard stack, by its chunk index and stripe counter.
type Shards = BTreeMap<(u64, u64), u16>;

/// The states of a row, each with the ticket of its change.
type History<T> = Vec<(Ticket, T)>;

/// A read in flight, and what it must return.
type RunningRead = (mpsc::Receiver<Result<Vec<Located>, ReadError>>, Vec<Located>);

struct World {
    random: ChaCha8Rng,
    device: Arc<MemoryDevice>,
    meta: Arc<MemoryMeta>,
    store: Store,
    paging: PagingWorkload,
    tree: Tree,
    /// The head of each volume, and whether it is a snapshot.
    volumes: Vec<(LayerId, bool)>,
    stacks: BTreeMap<ChunkId, History<Image>>,
    /// The chunks that get shards. Two of them share a shard stack.
    sharded: [ChunkId; 3],
    shards: BTreeMap<ChunkId, History<Shards>>,
    holders: Holders,
    durable: BTreeMap<PgId, Ticket>,
    /// The last sequence, tag and counter of a shard.
    last: u64,
    reads: Vec<RunningRead>,
    compacted: Option<ChunkId>,
}

impl World {
    fn new(seed: u64) -> Self {
        let (device, meta) = Layout::Device.format(UNITS);
        let (store, _) = Store::open(device.clone(), meta.clone(), CONFIG).unwrap();
        let mut tree = pflex_proto::near_wrap::tree();
        let sharded = [chunk(0), neighbour(), chunk(1)];
        // A new volume starts in layer 1, and a moved one in layer 0.
        let head = if seed.is_multiple_of(2) { tree.add_layer(LayerId(0)).unwrap() } else { LayerId(0) };
        let mut world = Self {
            random: ChaCha8Rng::seed_from_u64(seed),
            device,
            meta,
            store,
            paging: PagingWorkload::new(Layout::seed_of_device(seed)),
            tree,
            volumes: vec![(head, false)],
            stacks: (0..STACKS).map(|index| (chunk(index), vec![Default::default()])).collect(),
            sharded,
            shards: sharded.iter().map(|chunk| (shard_stack_of(*chunk), vec![Default::default()])).collect(),
            holders: Holders::default(),
            durable: BTreeMap::new(),
            last: 0,
            reads: Vec::new(),
            compacted: None,
        };
        world.settle_tree();
        world.set_manual();
        world
    }

    fn set_manual(&mut self) {
        self.device.set_manual(true);
        self.meta.set_manual(true);
        self.paging.configure(&mut self.store, &self.meta);
    }

    fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    fn image(&self, stack: ChunkId) -> Image {
        self.stacks[&stack].last().unwrap().1.clone()
    }

    fn note(&mut self, stack: ChunkId, ticket: Ticket, image: Image) {
        self.stacks.get_mut(&stack).unwrap().push((ticket, image));
    }

    /// Returns the states that a row may have after a power loss.
    fn possible<'a, T>(&self, pg: PgId, history: &'a History<T>) -> &'a [(Ticket, T)] {
        let durable = self.durable.get(&pg).copied().unwrap_or_default();
        &history[history.iter().rposition(|(ticket, _)| *ticket <= durable).unwrap()..]
    }

    fn step(&mut self) {
        let sharded = self.sharded;
        let any_row = |random: u64| match random % 2 {
            0 => chunk(random / 2 % STACKS),
            _ => shard_stack_of(sharded[(random / 2 % 3) as usize]),
        };
        self.paging.act(&mut self.store, &self.meta, any_row);
        let stack = chunk(self.random.random_range(0..STACKS));
        let holder = *sharded.choose(&mut self.random).unwrap();
        let is_unsynced = self.stacks[&stack].last().unwrap().1.state == ChunkState::Unsynced;
        match self.random.random_range(0..100) {
            0..32 if self.store.stats().pending_changes >= 20 => self.poll(),
            0..24 if is_unsynced => self.end_resync(stack),
            0..12 => {
                let count = *[1, 1, 2, 5, 20, BLOCKS].choose(&mut self.random).unwrap();
                let is_trim = self.random.random_ratio(1, 3);
                self.write(stack, count, is_trim);
            }
            12..20 => {
                let layer = self.tree.live.choose(&mut self.random).unwrap().layer;
                self.seal(stack, layer);
            }
            20..23 => self.write_coded(stack),
            23 => self.resync(stack),
            24..29 => {
                let width = *[1, 3, 16, 20].choose(&mut self.random).unwrap();
                self.put_shard(holder, width);
            }
            29..32 => self.delete_shard(holder),
            32..39 => self.check(stack),
            39..42 => self.check_listing(),
            42..72 => drop(self.device.step(&mut self.random)),
            72..78 => drop(self.meta.step()),
            78..80 => self.store.checkpoint.request(),
            80..85 => self.change_tree(),
            85..88 => self.merge(),
            88 => self.compacted = self.store.compact_some(self.compacted, 2),
            _ => self.poll(),
        }
    }

    fn merge(&mut self) {
        self.store.merge_some(|_| Some(&self.tree), |_, _| false, None, 100).unwrap();
    }

    fn change_tree(&mut self) {
        let which = self.random.random_range(0..self.volumes.len());
        let (head, frozen) = self.volumes[which];
        let has_room = self.volumes.len() < MAX_VOLUMES;
        match self.random.random_range(0..8) {
            0..4 if !frozen && has_room => {
                self.volumes[which].0 = self.tree.add_layer(head).unwrap();
                self.volumes.push((head, true));
            }
            0..2 if has_room => self.volumes.push((self.tree.add_layer(head).unwrap(), false)),
            4 if !frozen => {
                let blocks = u64::from(WHOLE) + self.random.random_range(0..u64::from(BLOCKS));
                let head = self.tree.add_layer(head).unwrap();
                self.tree.shrink(head, ByteOffset(blocks * u64::from(BLOCK_SIZE))).unwrap();
                self.volumes[which].0 = head;
            }
            _ if self.volumes.iter().any(|other| !other.1 && other.0 != head) => _ = self.volumes.swap_remove(which),
            _ => {}
        }
        self.settle_tree();
    }

    fn settle_tree(&mut self) {
        self.tree.retire_unused(&self.volumes.iter().map(|(head, _)| *head).collect::<BTreeSet<_>>());
    }

    fn writable_head(&mut self) -> LayerId {
        let heads: Vec<_> = self.volumes.iter().filter(|(_, frozen)| !frozen).map(|(head, _)| *head).collect();
        *heads.choose(&mut self.random).unwrap()
    }

    fn write(&mut self, stack: ChunkId, count: u16, is_trim: bool) {
        let layer = self.writable_head();
        let sequence = self.next();
        let mut image = self.image(stack);
        let tag = if is_trim { 0 } else { sequence as u32 };
        let run = run(self.random.random_range(0..=BLOCKS - count), count, tag);
        image.state = ChunkState::At(version(sequence));
        image.layers.entry(layer).or_default().extend(run.blocks.blocks().map(|block| (block, (tag, None))));
        let write = write(pg(0), of_layer(stack, layer), sequence, run);
        let ticket = self.store.apply_through(write, &self.tree.view(layer)).unwrap();
        self.note(stack, ticket, image);
    }

    /// Codes the data of a live layer, without some blocks, as if they had been written meanwhile (E3).
    fn seal(&mut self, stack: ChunkId, layer: LayerId) {
        let seen = self.image(stack).seen(&self.tree.layer_view(layer), stack.index);
        let all = (0..=u8::MAX).zip(seen).filter(|(_, (tag, _))| *tag != 0).map(|(block, (tag, _))| (block, tag));
        let all: Vec<_> = all.collect();
        let Some((first, _)) = all.first().copied() else { return };
        let omitted: u64 = if self.random.random() { self.random.random() } else { 0 };
        let counter = self.holders.code(all).header.id().counter;
        let coded = self.holders.blocks(counter, |block| block == first || omitted >> block & 1 == 0);
        self.apply_coded(stack, layer, coded, false);
    }

    /// Writes new content that is coded at once, as a client's write or as a fix.
    fn write_coded(&mut self, stack: ChunkId) {
        let layer = self.writable_head();
        let tag = self.next() as u32;
        let first = self.random.random_range(0..BLOCKS as u8);
        let coded = self.holders.code((first..BLOCKS as u8).take(12).map(|block| (block, tag)));
        let is_fix = self.random.random();
        self.apply_coded(stack, layer, coded, is_fix);
    }

    fn apply_coded(&mut self, stack: ChunkId, layer: LayerId, coded: CodedBlocks, is_fix: bool) {
        let sequence = self.next();
        let mut image = self.image(stack);
        let counter = coded.header.id().counter;
        let held = |block: u8| (u16::from(block), (self.holders.0[counter as usize][&block], Some(counter)));
        image.layers.entry(layer).or_default().extend(coded.blocks.iter().map(held));
        image.state = ChunkState::At(version(sequence));
        let result = if is_fix {
            let fix = Fix { pg: pg(0), chunk: stack, version: image.state.version(), runs: vec![], operations: vec![] };
            self.store.fix_coded_stack(fix, Vec::new(), vec![CodedRun { layer, coded }])
        } else {
            self.store.apply_coded(seal(of_layer(stack, layer), sequence, coded))
        };
        self.note(stack, result.unwrap(), image);
    }

    /// Removes a chunk and copies it back in two parts, which divide its stripes and may put zero markers first.
    fn resync(&mut self, stack: ChunkId) {
        let source = self.image(stack);
        let mut image = Image::default();
        let ticket = self.store.set_version(pg(0), stack, None).unwrap();
        self.note(stack, ticket, image.clone());
        image.state = ChunkState::Unsynced;
        let ticket = self.store.mark_unsynced(pg(0), stack).unwrap();
        self.note(stack, ticket, image.clone());
        for part in 0..2 {
            let mut runs = Vec::new();
            let mut coded = Vec::new();
            for (&layer, blocks) in &source.layers {
                let mut stripes: BTreeMap<u64, BlockBitmap> = BTreeMap::new();
                for (&block, &(tag, stripe)) in blocks.iter().filter(|(at, _)| (u32::from(**at) + layer.0) % 2 == part)
                {
                    image.layers.entry(layer).or_default().insert(block, (tag, stripe));
                    match stripe {
                        Some(counter) => stripes.entry(counter).or_default().insert(block as u8),
                        None => runs.push(LayerRun { layer, run: run(block, 1, tag), is_zero_marker: true }),
                    }
                }
                for (counter, blocks) in stripes {
                    coded.push(CodedRun { layer, coded: self.holders.blocks(counter, |block| blocks.contains(block)) });
                }
            }
            let ticket = self.store.write_coded_layers(pg(0), stack, runs, coded).unwrap();
            self.note(stack, ticket, image.clone());
        }
    }

    fn end_resync(&mut self, stack: ChunkId) {
        let version = version(self.next());
        let ticket = self.store.set_version(pg(0), stack, Some(version)).unwrap();
        self.note(stack, ticket, Image { state: ChunkState::At(version), ..self.image(stack) });
    }

    /// Stores a new shard, or one that is there already.
    fn put_shard(&mut self, chunk: ChunkId, width: u16) {
        let counter = self.next();
        let history = self.shards.get_mut(&shard_stack_of(chunk)).unwrap();
        let mut shards = history.last().unwrap().1.clone();
        let again = shards.iter().find(|((index, _), _)| *index == chunk.index.0 && counter.is_multiple_of(4));
        let (counter, width) = again.map_or((counter, width), |((_, counter), width)| (*counter, *width));
        shards.insert((chunk.index.0, counter), width);
        history.push((put(&mut self.store, pg(0), chunk, counter, width).unwrap(), shards));
    }

    fn delete_shard(&mut self, chunk: ChunkId) {
        let history = self.shards.get_mut(&shard_stack_of(chunk)).unwrap();
        let mut shards = history.last().unwrap().1.clone();
        let Some(key) = shards.keys().copied().find(|(index, _)| *index == chunk.index.0) else { return };
        shards.remove(&key);
        history.push((self.store.delete_shard(pg(0), chunk, stripe_id(key.1)).unwrap().unwrap(), shards));
    }

    /// Exactly those shards are listed that no power loss can take away.
    fn check_listing(&self) {
        let mut expected: Vec<(u64, u64)> = Vec::new();
        for history in self.shards.values() {
            let possible = self.possible(shard_pg(pg(0)), history);
            let is_certain = |key: &(u64, u64)| possible.iter().all(|(_, shards)| shards.contains_key(key));
            expected.extend(possible[0].1.keys().copied().filter(is_certain));
        }
        let found = listed(&self.store, pg(0));
        assert!(expected.iter().all(|key| found.contains(key)), "{found:?} lacks some of {expected:?}");
        if found.len() > expected.len() {
            // A shard may be durable without a report, while an earlier change of another stack is not.
            let survivors = listed(&after_power_loss(&self.device), pg(0));
            let is_kept = |key: &(u64, u64)| self.shards.values().any(|all| all.last().unwrap().1.contains_key(key));
            assert!(found.iter().all(|key| survivors.contains(key) && is_kept(key)), "{found:?} is not durable");
        }
    }

    /// Starts a read, and compares every other query of a stack with the model.
    fn check(&mut self, stack: ChunkId) {
        let image = self.image(stack);
        let view = self.tree.view(self.volumes.choose(&mut self.random).unwrap().0);
        let seen = image.seen(&view, stack.index);
        let first = self.random.random_range(0..BLOCKS);
        let part = range(first, self.random.random_range(1..=BLOCKS - first));
        let expected = seen[usize::from(first)..][..usize::from(part.count())].to_vec();
        if expected.iter().any(|(_, stripe)| stripe.is_some()) {
            let refused = self.store.read_through(&view, stack, part).take_outcome();
            assert!(matches!(refused, Some(Err(ReadError::Coded { .. }))), "a coded block is read as {refused:?}");
            let row = self.store.stack(stack).unwrap().unwrap();
            assert_eq!(row.first_data(&view, 0).map(usize::from), seen.iter().position(|(tag, _)| *tag != 0));
            let summary = self.store.summary(stack).unwrap();
            assert_eq!((summary.blocks(), summary.allocated_blocks()), (row.blocks(), row.allocated_blocks()));
            assert_eq!(
                summary.layers().unwrap_or_else(|| row.layers().collect()),
                self.store.layers_of(stack).unwrap()
            );
        }
        self.reads.push((self.holders.finish(self.store.read_located(Some(&view), stack, part), part), expected));
        let written = self.store.written_through(&view, stack, BlockRange::WHOLE);
        assert_eq!(written, data_blocks(&seen).words());
        let source = self.store.source_layer(&view, stack, first).unwrap();
        assert_eq!(
            source.map(|(_, checksum)| checksum.to_le_bytes()),
            checksums(&seen[usize::from(first)..][..1]).pop()
        );
        let mut sums = Vec::new();
        let mut in_use = Vec::new();
        for layer in self.tree.live.iter().map(|node| node.layer) {
            let own = image.seen(&self.tree.layer_view(layer), stack.index);
            sums.push((layer, data_blocks(&own).words(), checksums(&own)));
            for counter in own.iter().filter_map(|(_, stripe)| *stripe).collect::<BTreeSet<_>>() {
                let coded = self.holders.blocks(counter, |block| own[usize::from(block)].1 == Some(counter));
                in_use.push(CodedRun { layer, coded });
            }
        }
        let found = self.store.sums(stack, &self.tree).unwrap().into_iter().filter(|it| !it.sums.is_empty());
        sums.retain(|(.., checksums)| !checksums.is_empty());
        assert_eq!(
            found
                .map(|it| (it.layer, it.written, it.sums.iter().map(|sum| sum.to_le_bytes()).collect::<Vec<_>>()))
                .collect::<Vec<_>>(),
            sums
        );
        assert_eq!(self.store.stripes_in_use(stack, &self.tree).unwrap(), in_use);
    }

    fn poll(&mut self) {
        self.durable.extend(poll_durable(&mut self.store).unwrap().into_iter().map(|it| (it.pg, it.through)));
        self.reads
            .retain(|(read, expected)| read.try_recv().map(|found| assert_eq!(&found.unwrap(), expected)).is_err());
    }

    /// Runs one step of the device and of the database. Returns whether there may be more to do.
    fn run_io(&mut self) -> bool {
        let stepped = self.device.step(&mut self.random);
        let committed = self.meta.step();
        self.poll();
        stepped || committed || self.device.queued() > 0 || self.store.stats().pending_changes > 0
    }

    fn drain(&mut self) {
        assert!((0..20_000).any(|_| !self.run_io()), "the store hangs: {:?}", self.store.stats());
    }

    /// Opens the store after a power loss. Each row must be in one of its possible states; returns those.
    fn recover(&self, device: &Arc<MemoryDevice>, meta: &Arc<MemoryMeta>) -> (Store, Vec<Image>, Vec<Shards>) {
        let (mut store, _) = open_checked(device, meta, Build::Current);
        assert_no_leak(&store);
        let mut images = Vec::new();
        let mut all_shards = Vec::new();
        for (stack, history) in &self.stacks {
            let state = store.summary(*stack).map_or(ChunkState::Absent, |summary| summary.state);
            let mut views: Vec<_> = self.volumes.iter().map(|(head, _)| self.tree.view(*head)).collect();
            if state == ChunkState::Unsynced {
                // No version tells the steps of a resync apart, and they may differ only in what no volume sees.
                views.extend(self.tree.live.iter().map(|node| self.tree.layer_view(node.layer)));
            }
            let read = |view| self.holders.read(&mut store, view, *stack, range(0, BLOCKS));
            let found: Vec<_> = views.iter().map(read).collect();
            let is_found = |image: &&Image| {
                image.state == state && views.iter().map(|view| image.seen(view, stack.index)).eq(found.iter().cloned())
            };
            let image = self.possible(pg(0), history).iter().map(|(_, image)| image).rfind(is_found);
            images.push(image.unwrap_or_else(|| panic!("chunk stack {stack} is in no possible state")).clone());
        }
        for (stack, history) in &self.shards {
            let mut found = Shards::new();
            for ListedShard { chunk, header, .. } in store.list_shards(pg(0), *stack..=*stack, 1).unwrap().shards {
                let (position, read) = store.read_shard(chunk, header.id(), None).unwrap();
                let expected = vec![header.id().counter as u32 + 1; header.width().into()];
                assert_eq!((position, tags(&ready(read).unwrap().data)), (POSITION, expected));
                found.insert((chunk.index.0, header.id().counter), header.width());
            }
            let possible = self.possible(shard_pg(pg(0)), history);
            assert!(possible.iter().any(|(_, shards)| *shards == found), "shard stack {stack} has {found:?}");
            all_shards.push(found);
        }
        let has_stripes = store.chunks.index.stripe_bytes() > 0;
        assert!(store.superblock().coded || !has_stripes, "an older release would open the device");
        (store, images, all_shards)
    }

    fn crash(&mut self) {
        self.reads.clear();
        let survive = self.random.random_range(0..=self.meta.queued());
        let device = self.device.crash(&mut self.random);
        let meta = self.meta.crash(survive);
        let (store, images, shards) = self.recover(&device, &meta);
        self.device = device;
        self.meta = meta;
        self.store = store;
        self.stacks.values_mut().zip(images).for_each(|(history, image)| *history = vec![(Ticket(0), image)]);
        self.shards.values_mut().zip(shards).for_each(|(history, shards)| *history = vec![(Ticket(0), shards)]);
        self.durable = BTreeMap::new();
        self.compacted = None;
        self.set_manual();
    }

    /// Deletes the tree, and checks that all space is free again.
    fn end(mut self) {
        PagingWorkload::end(&mut self.store, &self.meta);
        for stack in (0..STACKS).map(chunk) {
            if self.image(stack).state == ChunkState::Unsynced {
                self.end_resync(stack);
            }
        }
        while self.store.trim_tree(chunk(0).vtree, 2).unwrap() > 0 {
            self.drain();
        }
        self.store.checkpoint.request();
        self.store.advance();
        self.drain();
        assert_is_empty(&self.store);
    }
}

fn data_blocks(blocks: &[Located]) -> BlockBitmap {
    (0..=u8::MAX).zip(blocks).filter(|(_, (tag, _))| *tag != 0).map(|(block, _)| block).collect()
}

fn checksums(blocks: &[Located]) -> Vec<[u8; 4]> {
    blocks.iter().filter(|(tag, _)| *tag != 0).map(|(tag, _)| crc32c::crc32c(&block_data(*tag)).to_le_bytes()).collect()
}

fn simulate(seed: u64) {
    let mut world = World::new(seed);
    for _ in 0..4 {
        for step in 0..400 {
            // Crash while a checkpoint's commit is in flight, if one occurs late enough.
            if step > 250 && world.store.checkpoint.is_committing() {
                break;
            }
            world.step();
        }
        world.crash();
    }
    world.end();
}

/// Takes a stripe through its life: shard, seal, overwrite, snapshot, reseal, merge, deletion. Each change is followed
/// by all its IO, one step at a time.
struct Life {
    world: World,
    stage: usize,
    is_busy: bool,
}

impl Life {
    const STAGES: usize = 11;
    /// More than the stages and their IO take.
    const ACTIONS: usize = 400;

    fn new(seed: u64) -> Self {
        let mut world = World::new(seed);
        world.write(chunk(0), 20, false);
        world.drain();
        Self { world, stage: 0, is_busy: false }
    }
}

impl CrashModel for &mut Life {
    fn act(&mut self) {
        if self.is_busy || self.stage == Life::STAGES {
            self.is_busy = self.world.run_io();
            return;
        }
        self.stage += 1;
        self.is_busy = true;
        let world = &mut self.world;
        let stack = chunk(0);
        let head = world.volumes[0].0;
        match self.stage {
            1 => world.put_shard(stack, 20),
            2 | 7 => world.seal(stack, head),
            3 => world.write(stack, 20, false),
            4 | 11 => {
                world.store.checkpoint.request();
                world.store.advance();
            }
            5 => {
                world.volumes[0].0 = world.tree.add_layer(head).unwrap();
                world.settle_tree();
                world.write(stack, 5, true);
            }
            6 => world.put_shard(stack, 3),
            8 => world.store.merge_stack(stack, &world.tree).unwrap(),
            _ => world.delete_shard(stack),
        }
    }

    fn disks(&self) -> (&Arc<MemoryDevice>, &Arc<MemoryMeta>) {
        (&self.world.device, &self.world.meta)
    }

    fn open(&self, device: &Arc<MemoryDevice>, meta: &Arc<MemoryMeta>) {
        drop(self.world.recover(device, meta));
    }
}

#[test]
fn coded_blocks_and_shards_keep_their_content_and_place_through_merges_and_crashes() {
    for seed in seeds(12) {
        assert!(panic::catch_unwind(|| simulate(seed)).is_ok(), "PFLEX_SEED={seed} fails");
    }
}

#[test]
fn the_simulation_of_coding_detects_injected_bugs() {
    let bugs = [Bug::MergeOverCoded, Bug::PruneOverCoded, Bug::ListPendingShards, Bug::SkipSlots];
    assert_bugs_detected(12, &bugs, simulate);
}

#[test]
fn the_seal_that_frees_layer_0_keeps_the_blocks_of_earlier_seals() {
    let run = |seed: u64| {
        let mut world = World::new(seed | 1);
        world.write(chunk(0), BLOCKS, false);
        let tag = world.last as u32;
        for parity in 0..2 {
            let coded = world.holders.code((parity..BLOCKS as u8).step_by(2).map(|block| (block, tag)));
            world.apply_coded(chunk(0), LayerId(0), coded, false);
        }
        world.drain();
        world.crash();
    };
    run(0);
    assert_bugs_detected(1, &[Bug::ForgetCodedBase], run);
}

#[test]
fn a_power_cut_at_every_io_of_a_stripes_life_loses_nothing() {
    let run = |seed| {
        let mut life = Life::new(seed);
        let opened = crash_everywhere(seed, &mut life, Life::ACTIONS);
        (opened, life.stage == Life::STAGES && !life.is_busy)
    };
    for seed in seeds(2) {
        let (opened, has_ended) = run(seed);
        assert!(opened > 100 && has_ended, "seed {seed}: {opened} images were opened");
    }
    assert_bugs_detected(2, &[Bug::JournalBeforeSync], run);
}
