//! PG split (safety rule S25) cases that the crash tests do not cover: several pools, child PGs that already exist, and
//! the device row.

use pflex_proto::{codec::Reader, sizes_and_chunk_to_pg::pg_of};

use super::*;
use crate::{
    journal::{device_row::device_row, ring::Position},
    pg_split::PoolSplits,
};

fn into(pool: u32, pg_count: u32) -> PoolPgCount {
    PoolPgCount { pool: PoolId(pool), pg_count }
}

fn expected_pg(pool: u32, tree: u64, index: u64, count: u32) -> PgId {
    PgId { pool: PoolId(pool), index: pg_of(VtreeId(tree), ChunkIndex(index), count) }
}

/// Writes 24 chunks to a volume tree whose id equals the pool's.
fn fill(store: &mut Store, pool: u32, count: u32) {
    for index in 0..24 {
        let chunk = ChunkId { vtree: VtreeId(pool.into()), ..chunk(index) };
        store.apply(write(expected_pg(pool, pool.into(), index, count), chunk, index + 1, run(0, 1, 7))).unwrap();
    }
    settle(store);
}

fn split(store: &mut Store, into: PoolPgCount, from: u32) {
    let mut splitting = Box::pin(store.split_pgs(into, from, &[]));
    match splitting.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => drop(result.unwrap()),
        Poll::Pending => panic!("the device completes at once"),
    }
}

fn assert_chunks_in_their_pgs(store: &Store, pool: u32, count: u32) {
    for index in 0..24 {
        let pg = expected_pg(pool, pool.into(), index, count);
        let found = store.versions(pg, None).iter().any(|entry| entry.chunk.index.0 == index);
        assert!(found, "chunk {index} of pool {pool} is in {pg}");
    }
    let listed: usize = (0..count).map(|n| store.versions(PgId { pool: PoolId(pool), ..pg(n) }, None).len()).sum();
    assert_eq!(listed, 24, "no chunk is in another PG");
}

#[test]
fn a_device_that_changes_pool_and_back_keeps_the_pg_count_of_each() {
    let (device, meta) = formatted(100);
    let (mut store, _) = Store::open(device.clone(), meta.clone(), CONFIG).unwrap();
    fill(&mut store, 1, 2);
    split(&mut store, into(1, 8), 2);
    fill(&mut store, 2, 4);
    split(&mut store, into(2, 4), 4);
    close(store).unwrap();
    let (mut store, report) = Store::open(device.clone(), meta.clone(), CONFIG).unwrap();
    assert_eq!((report.pg_count, store.pg_count_of(PoolId(1))), (Some(into(2, 4)), Some(into(1, 8))));
    assert_chunks_in_their_pgs(&store, 1, 8);
    assert_chunks_in_their_pgs(&store, 2, 4);
    // The device returns to its first pool, whose PG count is unchanged, so no chunk changes its PG.
    split(&mut store, into(1, 8), 8);
    assert_eq!(store.pg_count(), Some(into(1, 8)));
    split(&mut store, into(1, 16), 8);
    assert_chunks_in_their_pgs(&store, 1, 16);
    // Drop the other pool's PGs. The next PG split then drops that pool from the device's metadata row.
    (0..4).for_each(|n| _ = store.drop_pg(PgId { pool: PoolId(2), ..pg(n) }).unwrap());
    settle(&mut store);
    split(&mut store, into(1, 32), 16);
    assert_eq!(store.pg_count_of(PoolId(2)), None);
    drop(store);
    let (store, _) = Store::open(device, meta, CONFIG).unwrap();
    assert_chunks_in_their_pgs(&store, 1, 32);
    assert_eq!(store.pg_count_of(PoolId(2)), None);
}

#[test]
fn each_child_pg_inherits_the_committed_operation_ids() {
    let (device, meta) = formatted(100);
    let (mut store, _) = Store::open(device, meta, CONFIG).unwrap();
    for (index, watermark) in [(0, 0), (1, 1)] {
        let write = write(pg(0), chunk(index), index + 1, run(0, 1, 7));
        store.apply(OrderedWrite { watermark: Sequence(watermark), ..write }).unwrap();
    }
    settle(&mut store);
    split(&mut store, into(1, 4), 1);
    let holders = |id| (0..4).filter(|n| store.find_operation(pg(*n), CLIENT, OperationId(id)).is_some()).count();
    assert_eq!([1, 2].map(holders), [4, 1]);
}

#[test]
fn an_existing_child_pg_keeps_its_state() {
    let (device, meta) = formatted(100);
    let (mut store, _) = Store::open(device.clone(), meta.clone(), CONFIG).unwrap();
    fill(&mut store, 1, 2);
    let there = pg(2);
    let own = (100..).find(|index| expected_pg(1, 1, *index, 4) == there).unwrap();
    let own = ChunkId { vtree: VtreeId(1), ..chunk(own) };
    store.apply(write(there, own, 500, run(0, 1, 9))).unwrap();
    settle(&mut store);
    let known = store.report(there).unwrap();
    split(&mut store, into(1, 4), 2);
    for store in [store, Store::open(device, meta, CONFIG).unwrap().0] {
        let now = store.report(there).unwrap();
        assert_eq!((now.watermark, now.highest, &now.operations), (known.watermark, known.highest, &known.operations));
        let listed = store.versions(there, None);
        assert!(listed.iter().any(|entry| entry.chunk == own), "the child keeps its own chunk");
        let moved = (0..24).filter(|index| expected_pg(1, 1, *index, 4) == there);
        assert_eq!(listed.len(), 1 + moved.count(), "the child gains its chunks from the parent");
    }
}

#[test]
fn older_device_rows_are_readable() {
    let read = |row: &[u8]| PoolSplits::decode(row[0], &mut Reader::new(&row[25..])).unwrap();
    let none = device_row(1, Position::START, &PoolSplits::default());
    assert_eq!((none[0], read(&none)), (1, PoolSplits::default()));
    let mut one = none.clone();
    one[0] = 2;
    one.extend([1, 0, 0, 0, 8, 0, 0, 0, 77, 0, 0, 0, 0, 0, 0, 0]);
    let known = read(&one);
    assert_eq!(known.get(PoolId(1)).map(|sorted| (sorted.into, sorted.before)), Some((into(1, 8), 77)));
    assert_eq!(device_row(1, Position::START, &known), one, "the row is encoded unchanged");
    assert!(PoolSplits::decode(4, &mut Reader::new(&[])).is_err());
}

#[test]
fn a_chunk_changes_its_pg_only_when_its_removal_is_durable() {
    let (device, meta) = formatted(4);
    let (mut store, _) = Store::open(device, meta, CONFIG).unwrap();
    let moved = write(PgId { pool: PoolId(2), ..pg(0) }, chunk(0), 1, run(0, 1, 2));
    store.apply(write(pg(0), chunk(0), 1, run(0, 1, 1))).unwrap();
    store.set_version(pg(0), chunk(0), None).unwrap();
    assert!(matches!(store.apply(moved.clone()), Err(ApplyError::WrongPg { .. })), "it could overtake the removal");
    settle(&mut store);
    store.apply(moved).unwrap();
}
