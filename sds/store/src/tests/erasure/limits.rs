//! The store's lists at their limits, which are small in tests: none may lose an entry silently.

use std::ops::Bound;

use super::*;
use crate::erasure::{dropped::MAX_DROPPED, shards::MAX_STACK_SHARDS};

fn after(end: Option<ChunkId>) -> (Bound<ChunkId>, Bound<ChunkId>) {
    (end.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)
}

#[test]
fn a_full_shard_stack_refuses_more_and_ends_its_page() {
    let (device, mut store) = new_store(8);
    let full = MAX_STACK_SHARDS as u64;
    let mut chunks = [chunk(0), chunk(1)];
    chunks.sort_by_key(|chunk| shard_stack_of(*chunk));
    (0..full).for_each(|counter| _ = put(&mut store, pg(0), chunks[0], counter, 1).unwrap());
    assert!(matches!(put(&mut store, pg(0), chunks[0], full, 1), Err(ApplyError::NoSpace { .. })));
    put(&mut store, pg(0), chunks[1], full, 1).unwrap();
    flush(&mut store);

    let mut store = after_power_loss(&device);
    let first = store.list_shards(pg(0), .., 64).unwrap();
    let second = store.list_shards(pg(0), after(first.end), 64).unwrap();
    assert_eq!((first.shards.len(), second.shards.len(), second.end), (MAX_STACK_SHARDS, 1, None));
    for (tag, shard) in (1..).zip(first.shards.iter().chain(&second.shards)) {
        let read = store.read_shard(shard.chunk, shard.header.id(), None).unwrap().1;
        assert_eq!(tags(&ready(read).unwrap().data), [tag]);
    }
}

/// An audit deletes the shards of a chunk that its page omits.
#[test]
fn the_pages_of_an_audit_have_each_coded_chunk_in_the_range_of_its_shards() {
    let (_, mut store) = new_store(4);
    let mut holders = Holders::default();
    let mut coded = Vec::new();
    for nth in 0..180 {
        let index = ChunkIndex(nth % 60 * SHARD_WINDOW_CHUNKS / 10);
        let id = ChunkId { vtree: VtreeId(1 + nth / 60), layer: LayerId(0), index };
        // Whole windows have no stripe.
        if nth % 30 < 20 && nth % 3 > 0 {
            store.apply_coded(seal(id, nth + 1, holders.code([(0, 1)]))).unwrap();
            coded.push(id);
        } else {
            store.apply(write(pg(0), id, nth + 1, run(0, 1, 0))).unwrap();
        }
    }
    coded.sort_by_key(|id| (shard_stack_of(*id), *id));
    for limit in [1, 5, 1_000] {
        let mut listed = Vec::new();
        let mut from = None;
        loop {
            let (page, end) = store.chunks_of_shards(pg(0), after(from), limit);
            listed.extend(page.iter().map(|summary| summary.id));
            let due = coded.partition_point(|id| end.is_none_or(|end| shard_stack_of(*id) <= end));
            assert_eq!(listed, coded[..due], "pages of {limit}, up to {end:?}");
            if end.is_none() {
                break;
            }
            assert!(end > from);
            from = end;
        }
        assert!(from.is_some(), "there are several pages of {limit}");
    }
}

#[test]
fn the_lists_of_changed_chunks_and_dropped_stripes_say_when_they_overflow() {
    for (count, overflows) in [(MAX_DROPPED as u64, false), (MAX_DROPPED as u64 + 1, true)] {
        let (_, mut store) = new_store(4);
        let mut holders = Holders::default();
        for index in 0..count {
            store.apply_coded(seal(chunk(index), index + 1, holders.code([(0, 1)]))).unwrap();
        }
        settle(&mut store);
        store.take_changed_chunks();
        for index in 0..count {
            store.apply(write(pg(0), chunk(index), count + index + 1, run(0, 1, 0))).unwrap();
        }
        settle(&mut store);
        let dropped = store.take_dropped_stripes();
        assert_eq!((dropped.stripes.len(), dropped.is_incomplete), (MAX_DROPPED, overflows));
        assert_eq!(store.take_changed_chunks().is_none(), overflows);
    }
}
