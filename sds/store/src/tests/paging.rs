//! Paging of chunk rows: the memory budget under sustained writes, and row reads that are late or fail.

use pflex_proto::layer_tree::Tree;

use super::{
    paging_workload::{Build, open_checked},
    *,
};
use crate::superblock::MIN_JOURNAL;

/// Returns a store with `chunks` checkpointed chunks that are not cached, and slow row reads.
fn with_cold_chunks(chunks: u64) -> (Store, Arc<MemoryDevice>, Arc<MemoryMeta>) {
    let (device, meta) = formatted(chunks as u32 + 4);
    let (mut store, _) = Store::open(device.clone(), meta.clone(), CONFIG).unwrap();
    for index in 0..chunks {
        store.apply(write(pg(0), chunk(index), index + 1, run(0, 1, 1))).unwrap();
    }
    close(store).unwrap();
    let (store, _) = Store::open(device.clone(), meta.clone(), CONFIG).unwrap();
    meta.set_manual_reads(true);
    (store, device, meta)
}

/// Writes round robin to `chunks` chunks while the database commits only when a change waits for it. Like the data
/// thread, submits nothing while a change waits. Returns the peak sizes of the cache and the journal.
fn peaks(budget: MemoryBudget, chunks: u64, blocks: u16) -> (u64, u64) {
    let geometry = Geometry { journal_bytes: 2 * MIN_JOURNAL, units: chunks as u32, metadata_units: 0 };
    let device = MemoryDevice::new(geometry.total_bytes());
    let meta = MemoryMeta::new();
    Store::format(device.as_ref(), geometry, meta.as_ref(), &FORMAT).unwrap();
    let (mut store, _) = Store::open(device, meta.clone(), StoreConfig { memory: budget, ..CONFIG }).unwrap();
    meta.set_manual(true);
    let data = run(0, blocks, 1);
    let mut peaks = (0, 0);
    for sequence in 1..=600 {
        let mut write = write(pg(0), chunk(sequence % chunks), sequence, data.clone());
        write.origin.low_water = write.origin.operation;
        store.apply(write).unwrap();
        poll_durable(&mut store).unwrap();
        let stats = store.stats();
        peaks = (peaks.0.max(stats.cache_bytes), peaks.1.max(stats.journal_used_bytes));
        while store.stats().waiting_changes > 0 {
            assert!(meta.step(), "a change waits, but no checkpoint runs: {:?}", store.stats());
            poll_durable(&mut store).unwrap();
        }
    }
    peaks
}

#[test]
fn changed_rows_stay_within_the_cache_when_the_database_is_slow() {
    const ROW_BYTES: u64 = 2 << 10;
    for budget in [MemoryBudget::of(0), MemoryBudget::of(128 << 10)] {
        let (cache, _) = peaks(budget, 200, 1);
        assert!((budget.cache_bytes * 3 / 4..budget.cache_bytes + 2 * ROW_BYTES).contains(&cache), "{cache} bytes");
    }
    INJECTED_BUG.set(Some(Bug::NoRowBackPressure));
    let (cache, _) = peaks(MemoryBudget::of(128 << 10), 200, 1);
    INJECTED_BUG.set(None);
    assert!(cache > 128 << 10, "without back-pressure every row stays cached");
}

#[test]
fn journaled_blocks_stay_within_the_budget_of_a_larger_journal() {
    let (_, limited) = peaks(MemoryBudget { journal_bytes: MIN_JOURNAL, ..MemoryBudget::DEFAULT }, 4, 15);
    let (_, unlimited) = peaks(MemoryBudget::DEFAULT, 4, 15);
    assert!(limited <= MIN_JOURNAL && unlimited > MIN_JOURNAL, "{limited} and {unlimited} bytes");
}

#[test]
fn a_late_row_does_not_replace_a_newer_one() {
    let (mut store, _, meta) = with_cold_chunks(2);
    assert!(!store.prefetch(chunk(0)) && store.is_loading(chunk(0)));
    // A repair changes a checksum but not the summary, so the index cannot expose the late row.
    store.repair(pg(0), chunk(0), version(1), run(0, 1, 2)).unwrap();
    assert!(!store.is_loading(chunk(0)));
    store.checkpoint.request();
    poll_durable(&mut store).unwrap();
    settle(&mut store);
    poll_durable(&mut store).unwrap();
    assert_eq!(store.stats().cache_bytes, 0, "the chunk is checkpointed and evicted");
    assert!(!store.prefetch(chunk(0)) && meta.step_read());
    poll_durable(&mut store).unwrap();
    assert!(store.is_loading(chunk(0)), "the first read does not count for the second");
    assert!(meta.step_read());
    poll_durable(&mut store).unwrap();
    let blocking = store.stats().blocking_loads;
    assert_eq!(tags(&read_now(&mut store, chunk(0), range(0, 1)).unwrap().data), [2]);
    assert_eq!(store.stats().blocking_loads, blocking, "a prefetched row stays until it is used");
}

#[test]
fn a_failed_row_read_poisons_the_store_and_loses_nothing() {
    let fails: [fn(&mut Store, &MemoryMeta) -> bool; 7] = [
        |store, _| read_now(store, chunk(0), range(0, 1)).is_err(),
        |store, _| ready(store.read_through(&Tree::new().view(LayerId(0)), chunk(0), range(0, 1))).is_err(),
        |store, _| store.apply(write(pg(0), chunk(0), 9, run(1, 1, 2))).is_err(),
        |store, _| store.checksums(chunk(0)).is_err(),
        |store, _| store.written(chunk(0), BlockRange::WHOLE) == [u64::MAX; 4],
        |store, meta| !store.prefetch(chunk(0)) && meta.step_read(),
        |store, meta| !store.read_ahead(chunk(0)) && meta.step_read(),
    ];
    let (_, device, meta) = with_cold_chunks(1);
    for (nth, fails) in fails.into_iter().enumerate() {
        let (mut store, _) = open_checked(&device, &meta, Build::Current);
        meta.set_failing_reads(true);
        assert!(fails(&mut store, &meta), "case {nth}");
        assert!((0..2).any(|_| poll_durable(&mut store).is_err()), "case {nth} is not reported");
        assert!(store.prefetch(chunk(0)) && !store.is_loading(chunk(0)), "case {nth} keeps a request waiting");
        meta.set_failing_reads(false);
    }
    let (mut store, _) = open_checked(&device, &meta, Build::Current);
    assert_eq!(tags(&read_now(&mut store, chunk(0), range(0, 2)).unwrap().data), [1, 0]);
}

#[test]
fn read_ahead_is_bounded() {
    let (mut store, _, meta) = with_cold_chunks(150);
    assert!((0..150).all(|index| !store.read_ahead(chunk(index))));
    assert_eq!((0..150).filter(|index| store.is_loading(chunk(*index))).count(), 128);
    assert!(!store.prefetch(chunk(149)) && store.is_loading(chunk(149)), "requests do not queue behind scans");
    while meta.step_read() {}
    poll_durable(&mut store).unwrap();
    assert!(store.read_ahead(chunk(0)) && !store.read_ahead(chunk(128)) && store.is_loading(chunk(128)));
}
