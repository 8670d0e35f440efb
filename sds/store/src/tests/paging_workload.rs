//! What the crash simulations add for the chunk table: random memory budgets, short checkpoint rounds, late row reads
//! that race with changes, downgrades, conversions, and checks of the derived state.

use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;

use super::*;
use crate::{chunk_table::saved_index::Key, testing::meta_wrappers::FilteredMeta};

/// No memory at all; room for about two rows; no clean rows; and more than a test needs.
const BUDGETS: [MemoryBudget; 4] =
    [MemoryBudget::of(0), MemoryBudget::of(8 << 10), MemoryBudget::DEFAULT, MemoryBudget::of(1 << 30)];

/// Has a generator of its own, so that it does not shift the random choices of the main workload.
pub(super) struct PagingWorkload(ChaCha8Rng, Layout);

impl PagingWorkload {
    pub(super) fn new(seed: u64) -> Self {
        Self(ChaCha8Rng::seed_from_u64(!seed), Layout::of(seed))
    }

    /// Chooses how a store that was just opened pages and checkpoints.
    pub(super) fn configure(&mut self, store: &mut Store, meta: &MemoryMeta) {
        meta.set_manual_reads(self.0.random_ratio(3, 4));
        // Only a round that leaves changed chunks behind saves an index that is newer than the rows.
        store.checkpoint.round_keys = *[Some(1), Some(3), Some(8), None].choose(&mut self.0).unwrap();
        store.set_memory_budget(*BUDGETS.choose(&mut self.0).unwrap());
    }

    /// Performs one random action. `any_chunk` maps a random number to one of the workload's chunks.
    pub(super) fn act(&mut self, store: &mut Store, meta: &MemoryMeta, any_chunk: impl Fn(u64) -> ChunkId) {
        let id = any_chunk(self.0.random());
        match self.0.random_range(0..200) {
            0..12 => _ = store.prefetch(id),
            12..24 => _ = store.read_ahead(id),
            24..32 => _ = meta.step_any_read(&mut self.0),
            32 => store.set_memory_budget(*BUDGETS.choose(&mut self.0).unwrap()),
            33..37 => store.assert_matches_rows(),
            // An older build, whose database is wrapped, cannot convert. A full device refuses.
            37 if self.1 == Layout::Converting && store.databases.server.is_simulated() => _ = store.start_conversion(),
            _ => {}
        }
    }

    /// Chooses the build of the next incarnation.
    pub(super) fn next_build(&mut self) -> Build {
        if self.0.random_ratio(1, 5) { Build::Older } else { Build::Current }
    }

    /// Delivers all row reads, and restores the defaults.
    pub(super) fn end(store: &mut Store, meta: &MemoryMeta) {
        meta.set_manual_reads(false);
        while meta.step_read() {}
        store.checkpoint.round_keys = None;
        store.set_memory_budget(MemoryBudget::DEFAULT);
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Build {
    Current,
    /// Release 0.3.0, which ignores the derived tables.
    Older,
}

/// Opens a store and checks its derived state. A saved index that is current must also have been used: a rebuild would
/// hide its faults.
pub(super) fn open_checked(device: &Arc<MemoryDevice>, meta: &Arc<MemoryMeta>, build: Build) -> (Store, OpenReport) {
    if Superblock::read(device.as_ref()).unwrap().self_contained {
        let commits = meta.commits();
        let (store, report) = Store::open(device.clone(), meta.clone(), CONFIG).expect("the store opens");
        assert_eq!(meta.commits(), commits + 1, "only the progress copy is written");
        store.assert_matches_rows();
        return (store, report);
    }
    let get = |table, key: &[u8]| meta.get(FORMAT.uuid, table, key).unwrap();
    let progress = get(Table::Notes, &[]);
    let is_current = progress.is_some() && get(Table::Index, &Key::Stamp.with(&[])) == progress;
    let commits = meta.commits();
    let used: Arc<dyn MetaStore> = match build {
        Build::Current => meta.clone(),
        Build::Older => FilteredMeta::of_older_build(meta.clone()),
    };
    let (store, report) = Store::open(device.clone(), used, CONFIG).expect("the store opens");
    assert!(build == Build::Older || !is_current || meta.commits() == commits, "a current index was rebuilt");
    store.assert_matches_rows();
    (store, report)
}
