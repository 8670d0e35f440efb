//! Crash simulation: a random workload on a device that completes IO in any order and loses power at any point. A model
//! checks that each recovered chunk matches a prefix of its changes, with exactly their operation ids, and that the
//! prefix includes everything reported durable. Data, versions and ids are compared, and so is every read in between.
//!
//! The seed also chooses the [`Layout`]. `PFLEX_SEED` runs one seed; `STORE_SEEDS` sets the number of seeds. The
//! checker is shown to catch injected bugs and disks that acknowledge writes without persisting them.

use std::{collections::BTreeMap, panic};

use pflex_checksum::testing::ShortChecksums;
use pflex_proto::near_wrap::FAST_COUNTER;
use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;

use super::{
    paging_workload::{Build, PagingWorkload, open_checked},
    *,
};
use crate::device::{DurabilityBug, OpKind};

const UNITS: u32 = 7;
const CHUNKS: u64 = 9;
const INCARNATIONS: usize = 4;
const STEPS: usize = 350;

/// The test model's expected state of a chunk after some change.
#[derive(Clone, PartialEq, Debug)]
struct Image {
    state: ChunkState,
    tags: Vec<u32>,
    operations: Vec<(OperationId, Version)>,
}

impl Image {
    fn absent() -> Self {
        Self { state: ChunkState::Absent, tags: vec![0; usize::from(WHOLE)], operations: Vec::new() }
    }

    fn put(&mut self, run: &Run, tag: u32) {
        run.blocks.blocks().for_each(|block| self.tags[usize::from(block)] = tag);
    }
}

/// Returns a chunk's state as the store's public interface reports it.
fn state_of(store: &Store, chunk: ChunkId) -> ChunkState {
    match store.chunk(chunk).map(|entry| entry.version) {
        None => ChunkState::Absent,
        Some(None) => ChunkState::Unsynced,
        Some(Some(version)) => ChunkState::At(version),
    }
}

/// All expected states that a chunk went through, each with the ticket of the change; the last is what reads must see.
struct History(Vec<(Ticket, Image)>);

impl History {
    fn now(&self) -> &Image {
        &self.0.last().unwrap().1
    }
}

pub(super) struct World {
    pub(super) random: ChaCha8Rng,
    pub(super) device: Arc<MemoryDevice>,
    pub(super) meta: Arc<MemoryMeta>,
    store: Store,
    paging: PagingWorkload,
    histories: BTreeMap<ChunkId, History>,
    durable: BTreeMap<PgId, Ticket>,
    sequence: u64,
    low_water: OperationId,
    tag: u32,
    reads: Vec<(Read, Vec<u32>, Option<Version>)>,
    durability_bug: Option<DurabilityBug>,
    refused: u64,
    pub(super) checkpoints: u64,
    /// The pool's PG count, which grows in occasional PG splits.
    pg_count: u32,
    /// The crash simulation is to cut the power in the middle of a PG split.
    crash_in_split: bool,
    splits: u64,
    /// Most changes are large writes to a part of a chunk, and chunks are often emptied.
    fills: bool,
}

const MAX_PGS: u32 = 16;

impl World {
    pub(super) fn new(seed: u64, durability_bug: Option<DurabilityBug>) -> Self {
        Self::with_units(seed, durability_bug, UNITS)
    }

    /// Returns a self-contained device with room for large overwrites.
    fn roomy(seed: u64) -> Self {
        Self::with_units(Layout::seed_of_device(seed), None, CHUNKS as u32 + 5)
    }

    /// Returns a device whose workload has many concurrent first writes to one chunk.
    fn filling(seed: u64) -> Self {
        Self { fills: true, ..Self::with_units(seed, None, CHUNKS as u32 + 5) }
    }

    fn with_units(seed: u64, durability_bug: Option<DurabilityBug>, units: u32) -> Self {
        let (device, meta) = Layout::of(seed).format(units);
        let (store, _) = Store::open(device.clone(), meta.clone(), CONFIG).unwrap();
        let histories = (0..CHUNKS).map(|n| (chunk(n), History(vec![(Ticket(0), Image::absent())]))).collect();
        let mut world = Self {
            random: ChaCha8Rng::seed_from_u64(seed),
            device,
            meta,
            store,
            paging: PagingWorkload::new(seed),
            histories,
            durable: BTreeMap::new(),
            sequence: FAST_COUNTER,
            low_water: OperationId(0),
            tag: 0,
            reads: Vec::new(),
            durability_bug,
            refused: 0,
            checkpoints: 0,
            pg_count: 2,
            crash_in_split: false,
            splits: 0,
            fills: false,
        };
        world.set_manual();
        world
    }

    fn pg_of(&self, chunk: ChunkId) -> PgId {
        pg(pg_index_of(chunk, self.pg_count))
    }

    fn set_manual(&mut self) {
        self.device.set_manual(true);
        self.meta.set_manual(true);
        self.paging.configure(&mut self.store, &self.meta);
        if let Some(disk_bug) = self.durability_bug {
            self.device.set_durability_bug(disk_bug);
        }
    }

    fn live(&mut self) {
        let kinds = [None, Some(OpKind::WriteDurable), Some(OpKind::Write), Some(OpKind::Sync), Some(OpKind::Read)];
        self.device.set_slow(*kinds.choose(&mut self.random).unwrap());
        // In half of the runs between restarts, crash while a checkpoint's commit is in flight, which is the narrowest
        // window.
        let targets_commit = self.random.random::<bool>();
        for step in 0..2 * STEPS {
            if step >= STEPS && (!targets_commit || self.store.checkpoint.is_committing()) {
                return;
            }
            if step == STEPS {
                self.store.checkpoint.request();
            }
            self.act();
            if self.random.random_ratio(1, 200) && self.pg_count < MAX_PGS {
                self.split_pgs();
            }
            if self.crash_in_split {
                return;
            }
            if step < STEPS && self.random.random_ratio(1, 60) {
                self.drain();
            }
        }
    }

    /// Performs one random action of the crash simulation's workload on the store.
    pub(super) fn act(&mut self) {
        self.paging.act(&mut self.store, &self.meta, |random| chunk(random % CHUNKS));
        match self.random.random_range(0..100) {
            0..35 if self.store.stats().pending_changes < 40 => self.change(),
            35..45 => self.read(),
            45..85 => drop(self.device.step(&mut self.random)),
            85..90 => drop(self.meta.step()),
            90..92 => self.store.checkpoint.request(),
            92 => self.store.record_journal_progress(),
            _ => self.poll(),
        }
    }

    /// Splits the PGs by a factor of 2 or 4, sometimes losing power midway.
    fn split_pgs(&mut self) {
        let into = PoolPgCount { pool: PoolId(1), pg_count: self.pg_count << self.random.random_range(1..=2) };
        let crash_after = self.random.random_ratio(1, 3).then(|| self.random.random_range(0..60));
        let Self { store, random, device, meta, .. } = self;
        let mut split = Box::pin(store.split_pgs(into, self.pg_count, &[]));
        let context = &mut Context::from_waker(Waker::noop());
        for step in 0..20_000 {
            if let Poll::Ready(durable) = split.as_mut().poll(context) {
                drop(split);
                for durable in durable.unwrap() {
                    self.durable.insert(durable.pg, durable.through);
                }
                // All submitted changes are durable, whichever PG they belong to after the split.
                let all = self.durable.values().max().copied().unwrap_or_default();
                self.durable = (0..into.pg_count).map(|index| (pg(index), all)).collect();
                let pgs: Vec<_> =
                    self.store.summaries(.., ChunkFilter::All).map(|chunk| (chunk.id, chunk.pg)).collect();
                self.pg_count = into.pg_count;
                self.splits += 1;
                return assert!(pgs.into_iter().all(|(id, group)| group == self.pg_of(id)), "each chunk is in its PG");
            }
            if crash_after == Some(step) {
                self.crash_in_split = true;
                return;
            }
            // Step the metadata store less often, so that a batch may stay in flight for long.
            device.step(random);
            if random.random_ratio(1, 4) {
                meta.step();
            }
        }
        panic!("the PG split hangs");
    }

    /// Completes all outstanding IO, and panics if the store hangs.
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

    fn poll(&mut self) {
        for durable in poll_durable(&mut self.store).unwrap() {
            let before = self.durable.insert(durable.pg, durable.through);
            assert!(before < Some(durable.through), "durable tickets only increase");
        }
        let context = &mut Context::from_waker(Waker::noop());
        self.reads.retain_mut(|(read, expected, version)| match std::pin::Pin::new(read).poll(context) {
            Poll::Pending => true,
            Poll::Ready(result) => {
                let result = result.expect("no read fails here");
                assert_eq!(&tagged::tags(&result.data), expected, "a read sees all changes before it and none after");
                assert_eq!(result.version, *version);
                false
            }
        });
    }

    fn read(&mut self) {
        let chunk = chunk(self.random.random_range(0..CHUNKS));
        let range = self.any_range();
        let image = self.histories[&chunk].now();
        let expected = range.blocks().map(|block| image.tags[usize::from(block)]).collect();
        let version = image.state.version();
        self.reads.push((self.store.read(chunk, range), expected, version));
    }

    fn any_range(&mut self) -> BlockRange {
        let count = *[1, 1, 2, 8, 16, 40, 255, 256, 256].choose(&mut self.random).unwrap();
        // Use few distinct offsets, so that changes overlap.
        let first = self.random.random_range(0..=(256 - count) / 8) * 8;
        range(first.min(256 - count), count)
    }

    fn any_run(&mut self) -> (Run, u32) {
        let mut range = self.any_range();
        if self.fills && range.is_whole() {
            return (Run::zeros(range), 0);
        } else if self.fills && range.count() > 1 {
            range = super::range(self.random.random_range(0..28) * 8, self.random.random_range(16..=32));
        }
        self.tag += 1;
        let tag = if self.random.random_ratio(1, 6) { 0 } else { self.tag };
        (tagged_run(range.first(), range.count(), tag), tag)
    }

    fn change(&mut self) {
        let id = chunk(self.random.random_range(0..if self.fills { 3 } else { CHUNKS }));
        let pg_id = self.pg_of(id);
        let mut image = self.histories[&id].now().clone();
        let (run, tag) = self.any_run();
        self.sequence += 1;
        let version = version(self.sequence);
        let result = match (image.state, self.random.random_range(0..20)) {
            (ChunkState::Unsynced, 0..14) => {
                image.put(&run, tag);
                self.store.write_blocks(pg_id, id, vec![run])
            }
            (ChunkState::Unsynced, _) => {
                image.state = ChunkState::At(version);
                self.store.set_version(pg_id, id, Some(version))
            }
            (_, 0) => {
                image.state = ChunkState::Unsynced;
                self.store.mark_unsynced(pg_id, id)
            }
            (ChunkState::At(_), 1) => {
                image = Image::absent();
                self.store.fix_chunk(Fix { pg: pg_id, chunk: id, version: None, runs: vec![], operations: vec![] })
            }
            (_, 2..4) => {
                // Reconciliation makes the chunk equal to the primary's, so it may also lower the chunk's version.
                let fixed = Version {
                    epoch: Epoch(1),
                    sequence: Sequence(self.random.random_range(FAST_COUNTER..=self.sequence)),
                };
                let kept = image.operations.iter().copied().filter(|_| self.random.random()).collect::<Vec<_>>();
                image.put(&run, tag);
                image.state = ChunkState::At(fixed);
                image.operations = kept.clone();
                let entry = |(id_, version)| Operation { client: CLIENT, id: id_, version, chunk: id };
                let operations = kept.into_iter().map(entry).collect();
                self.store.fix_chunk(Fix { pg: pg_id, chunk: id, version: Some(fixed), runs: vec![run], operations })
            }
            _ => {
                image.put(&run, tag);
                image.state = ChunkState::At(version);
                image.operations.push((OperationId(self.sequence), version));
                if self.random.random_ratio(1, 10) {
                    self.low_water = OperationId(self.sequence.saturating_sub(30));
                }
                if self.random.random_ratio(1, 4) {
                    self.store.reserve(pg_id, id, 0);
                }
                let mut write = write(pg_id, id, self.sequence, run);
                write.origin.low_water = self.low_water;
                write.lane = if self.random.random() { Lane::Client } else { Lane::Replication };
                self.store.apply(write)
            }
        };
        match result {
            Ok(ticket) => self.histories.get_mut(&id).unwrap().0.push((ticket, image)),
            Err(ApplyError::NoSpace { .. }) => {
                self.refused += 1;
                self.store.release_reservations(pg_id);
            }
            Err(error) => panic!("{error}"),
        }
        assert_eq!(
            state_of(&self.store, id),
            self.histories[&id].now().state,
            "visible at once, and unchanged when refused"
        );
    }

    /// Opens the store that a power cut left and compares it with the model; returns which of its expected states each
    /// chunk has.
    pub(super) fn recover(
        &self,
        device: &Arc<MemoryDevice>,
        meta: &Arc<MemoryMeta>,
        build: Build,
    ) -> (Store, Vec<(ChunkId, usize)>) {
        let before = self.store.superblock().incarnation;
        let (mut store, report) = open_checked(device, meta, build);
        assert!(!report.reinitialized);
        assert_eq!(report.superblock.incarnation, before.next(), "each open raises the incarnation");
        // A split also gives each child the committed ids of the others' chunks.
        let pg_count = store.pg_count().map_or(self.pg_count, |split| split.pg_count);
        let mut entries = Vec::new();
        for known in &report.pgs {
            let all = known.operations.entries.iter().copied();
            entries.extend(all.filter(|entry| known.pg == pg(pg_index_of(entry.chunk, pg_count))));
        }
        let mut kept = Vec::new();
        for (id, history) in &self.histories {
            let mut operations: Vec<_> = entries.extract_if(.., |entry| entry.chunk == *id).collect();
            // Ignore operation ids below the client's low-water mark: it never resends them, so the store may or may
            // not keep them.
            operations.retain(|entry| entry.id >= self.low_water);
            operations.sort();
            let state = state_of(&store, *id);
            let data = read_now(&mut store, *id, BlockRange::WHOLE).unwrap_or_else(|error| panic!("{error}"));
            let found = Image {
                state,
                tags: tagged::tags(&data.data),
                operations: operations.into_iter().map(|entry| (entry.id, entry.version)).collect(),
            };
            let durable = self.durable.get(&self.pg_of(*id)).copied().unwrap_or_default();
            let least = history.0.iter().rposition(|(ticket, _)| *ticket <= durable).unwrap();
            let is_found = |image: &Image| {
                let mut operations = image.operations.clone();
                operations.retain(|(id, _)| *id >= self.low_water);
                operations.sort();
                *image == Image { operations: image.operations.clone(), ..found.clone() }
                    && operations == found.operations
            };
            let Some(at) = history.0[least..].iter().rposition(|(_, image)| is_found(image)) else {
                let wanted = &history.0[least].1;
                let differ = (0..256).find(|block| wanted.tags[*block] != found.tags[*block]);
                panic!(
                    "chunk {id}: no prefix of {} changes, {least} durable, matches; version {:?} found, {:?} durable; first \
                     differing block {differ:?}; ids {:?} found, {:?} durable",
                    history.0.len(),
                    found.state,
                    wanted.state,
                    found.operations,
                    wanted.operations
                );
            };
            kept.push((*id, least + at));
        }
        assert!(entries.is_empty(), "ids of no known chunk: {entries:?}");
        for (pg_id, through) in self.durable.iter().filter(|_| self.splits == 0) {
            assert!(*through == Ticket(0) || report.pgs.iter().any(|pg| pg.pg == *pg_id), "{pg_id} is known");
        }
        (store, kept)
    }

    /// Simulates a power loss, recovers, and resets the model to each chunk's recovered state.
    fn crash(&mut self) {
        self.checkpoints += self.store.stats().checkpoints;
        self.reads.clear();
        let survive = self.random.random_range(0..=self.meta.queued());
        let device = self.device.crash(&mut self.random);
        let meta = self.meta.crash(survive);
        let build = self.paging.next_build();
        let (store, kept) = self.recover(&device, &meta, build);
        self.device = device;
        self.meta = meta;
        self.store = store;
        self.pg_count = self.store.pg_count().map_or(self.pg_count, |split| split.pg_count);
        self.crash_in_split = false;
        for (id, at) in kept {
            let history = self.histories.get_mut(&id).unwrap();
            history.0 = vec![(Ticket(0), history.0[at].1.clone())];
        }
        self.durable.clear();
        self.set_manual();
    }
}

fn pg_index_of(chunk: ChunkId, pg_count: u32) -> u32 {
    pflex_proto::sizes_and_chunk_to_pg::pg_of(chunk.vtree, chunk.index, pg_count).0
}

fn simulate(seed: u64, disk_bug: Option<DurabilityBug>) -> [u64; 3] {
    let _short = ShortChecksums::begin();
    simulate_in(World::new(seed, disk_bug))
}

fn simulate_in(mut world: World) -> [u64; 3] {
    for _ in 0..INCARNATIONS {
        world.live();
        world.crash();
    }
    world.drain();
    world.device.set_manual(false);
    world.meta.set_manual(false);
    let World { store, device, meta, histories, refused, checkpoints, splits, .. } = world;
    close(store).unwrap();
    let (mut store, report) = open_checked(&device, &meta, Build::Current);
    assert_eq!(report.replayed_groups, 0, "a closed store has nothing to replay");
    for (id, history) in histories {
        let data = read_now(&mut store, id, BlockRange::WHOLE).unwrap();
        assert_eq!(tagged::tags(&data.data), history.now().tags, "after a close everything is there");
    }
    [refused, checkpoints, splits]
}

pub(crate) fn seeds(default: u64) -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let range = match pflex_proto::test_seed::seed_from_env() {
        Some(seed) => seed..seed + 1,
        None => 0..number("STORE_SEEDS").unwrap_or(default),
    };
    assert!(!range.is_empty(), "there is no seed to run");
    range
}

#[test]
fn a_crash_at_any_point_loses_nothing_that_was_reported_durable() {
    let mut counts = [0; 3];
    for seed in seeds(24) {
        let result = panic::catch_unwind(|| simulate(seed, None));
        let Ok(more) = result else { panic!("PFLEX_SEED={seed} fails") };
        counts = std::array::from_fn(|which| counts[which] + more[which]);
    }
    let [refused, checkpoints, splits] = counts;
    println!("{refused} refused for space, {checkpoints} checkpoints, {splits} PG splits");
    if pflex_proto::test_seed::seed_from_env().is_none() {
        assert!(
            refused > 0 && checkpoints > 0 && splits > 0,
            "the test reaches full devices, checkpoints and PG splits"
        );
    }
}

#[test]
fn a_crash_at_any_point_of_large_overwrites_loses_nothing() {
    let _short = ShortChecksums::begin();
    for seed in seeds(3) {
        assert!(panic::catch_unwind(|| simulate_in(World::roomy(seed))).is_ok(), "PFLEX_SEED={seed} fails");
    }
    assert_reached(&[Path::MoveInBase, Path::WriteAhead]);
    let bugs = [Bug::JournalBeforeSync, Bug::ForgetJournaledEnds];
    assert_bugs_detected(20, &bugs, |seed| simulate_in(World::roomy(seed)));
}

#[test]
fn a_crash_at_any_point_of_concurrent_first_writes_loses_nothing() {
    let _short = ShortChecksums::begin();
    for seed in seeds(6) {
        assert!(panic::catch_unwind(|| simulate_in(World::filling(seed))).is_ok(), "PFLEX_SEED={seed} fails");
    }
    assert_reached(&[Path::FirstWriteAhead]);
    assert_bugs_detected(20, &[Bug::WriteOverPending], |seed| simulate_in(World::filling(seed)));
}

/// Asserts that some seed detects each kind of false disk acknowledgement and each injected bug.
pub(super) fn assert_all_detected<T>(
    seeds: u64,
    bugs: &[Bug],
    run: impl Fn(u64, Option<DurabilityBug>) -> T + panic::RefUnwindSafe,
) {
    for disk_bug in [DurabilityBug::WriteDurable, DurabilityBug::Sync] {
        assert!(some_seed_fails(seeds, |seed| run(seed, Some(disk_bug))), "{disk_bug:?}");
    }
    assert_bugs_detected(seeds, bugs, |seed| run(seed, None));
}

/// Asserts that some seed detects each injected bug.
pub(crate) fn assert_bugs_detected<T>(seeds: u64, bugs: &[Bug], run: impl Fn(u64) -> T + panic::RefUnwindSafe) {
    for bug in bugs.iter().copied() {
        INJECTED_BUG.set(Some(bug));
        let noticed = some_seed_fails(seeds, &run);
        INJECTED_BUG.set(None);
        assert!(noticed, "{bug:?}");
    }
}

fn some_seed_fails<T>(seeds: u64, run: impl Fn(u64) -> T + panic::RefUnwindSafe) -> bool {
    let hook = panic::take_hook();
    panic::set_hook(Box::new(|_| {}));
    let fails = (0..seeds).any(|seed| panic::catch_unwind(|| run(seed)).is_err());
    panic::set_hook(hook);
    fails
}

const ALL_BUGS: [Bug; 6] = [
    Bug::PersistVisibleOperations,
    Bug::OverwriteReferenced,
    Bug::SkipQuarantine,
    Bug::SplitDuringCheckpoint,
    Bug::SplitCountAlone,
    Bug::RecordInFlightProgress,
];

#[test]
fn the_checker_detects_lying_disks_and_injected_bugs() {
    // Few seeds reuse a freed unit early enough to show `SkipQuarantine`. The search ends at the first that does.
    assert_all_detected(400, &ALL_BUGS, simulate);
}

#[test]
fn the_checker_detects_numbers_that_are_narrowed_to_32_bits() {
    let bugs = [Bug::NarrowSector, Bug::NarrowBlock, Bug::NarrowSequence, Bug::NarrowGroup];
    assert_bugs_detected(3, &bugs, |seed| simulate(seed, None));
}
