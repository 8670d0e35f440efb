//! Simulated devices that seem large and old, so that short tests meet the numbers of years of service.
//!
//! An aged device has over 16 TiB, of which the allocator knows only a few units: equal shares at its start, at 2 TiB
//! (2^32 sectors) and at 16 TiB (2^32 blocks). A narrowed offset or unit number thus hits another unit that is in use.
//! The metadata units follow the last share. The device's counters are about to pass 2^32. It cannot grow.

#![allow(clippy::unwrap_used, reason = "only tests call this")]

use std::sync::Arc;

use pflex_proto::{
    ids::Incarnation,
    near_wrap::{FAST_COUNTER, SLOW_COUNTER},
};

use crate::{
    FormatConfig, Geometry, JournalKey, MemoryMeta, MetaTable, Store, StoreConfig, Superblock,
    device::MemoryDevice,
    journal::{
        device_row::device_row,
        record::UnitId,
        ring::Position,
        rollback_detection::{ProgressCounters, ProgressRecord},
    },
    meta::Batch,
};

/// The first unit of each share, in the order of allocation.
const SHARES: [u32; 3] = [1 << 24, 1 << 21, 0];
/// Keeps the range of sizes that mean "aged" small.
const MAX_UNITS: u32 = 1024;

/// Formats an aged device that has as much space as `geometry`.
///
/// # Panics
/// If `geometry` has too many units.
pub fn format(geometry: Geometry, config: &FormatConfig) -> (Arc<MemoryDevice>, Arc<MemoryMeta>) {
    assert!(geometry.units <= MAX_UNITS);
    let geometry = Geometry { units: SHARES[0] + geometry.units, ..geometry };
    let device = MemoryDevice::new(geometry.total_bytes());
    let meta = MemoryMeta::new();
    Store::format(device.as_ref(), geometry, meta.as_ref(), config).unwrap();
    let mut store = Store::open(device.clone(), meta.clone(), StoreConfig::new(config.cluster, config.sds)).unwrap().0;
    let generation = store.superblock.generation;
    // The journal begins a lap, because the first block of every used ring has a header.
    let tail = Position { lsn: (1_u64 << 32).next_multiple_of(geometry.journal_bytes), sequence: FAST_COUNTER };
    let rows = vec![
        (MetaTable::Devices, Vec::new(), Some(device_row(generation, tail, &store.splits))),
        store.saved_index.header_from(FAST_COUNTER),
    ];
    store.progress = ProgressCounters::resume(ProgressRecord { generation, batches: FAST_COUNTER, group: 0 });
    store.commit(Batch::of(rows), Box::new(Result::unwrap));
    // The next open makes a key that begins at the new tail.
    let superblock = Superblock {
        sequence: SLOW_COUNTER,
        incarnation: Incarnation(SLOW_COUNTER),
        journal_key: JournalKey::default(),
        ..store.superblock
    };
    superblock.write(device.as_ref()).unwrap();
    (device, meta)
}

/// Lists the usable units of a device with a data area of `total`, in the order of allocation; `None` unless it is
/// aged. A real device of that size is a sparse file in a test, and so `is_thin`.
pub(crate) fn units(total: u32, is_thin: bool) -> Option<Vec<UnitId>> {
    let count = total.checked_sub(SHARES[0]).filter(|count| *count <= MAX_UNITS && !is_thin)?;
    Some((0..).flat_map(|nth| SHARES.map(|first| UnitId(first + nth))).take(count as usize).collect())
}
