//! A holder's shards: requests, space, compaction, splits, removal and damage.

use futures::executor::block_on;
use pflex_proto::sizes_and_chunk_to_pg::pg_of;

use super::*;

fn read(store: &mut Store, chunk: ChunkId, counter: u64, offsets: Option<BlockRange>) -> Result<Vec<u32>, ReadError> {
    Ok(tags(&ready(store.read_shard(chunk, stripe_id(counter), offsets)?.1)?.data))
}

#[test]
fn a_shard_is_read_by_its_chunk_stripe_and_offsets() {
    let (_, mut store) = new_store(4);
    let data: Bytes = [1, 2, 3].map(block_data).concat().into();
    let checksums = Run::data(range(0, 3), data.clone()).checksums;
    let header = header(5, (0..6).collect(), shard_digest(&checksums));
    store.put_shard(pg(0), chunk(0), header, Shard { position: POSITION, data, checksums }, 0).unwrap();
    put(&mut store, pg(0), neighbour(), 5, 1).unwrap();
    flush(&mut store);
    assert_eq!(store.stats().chunks, 1, "they share a row");
    assert_eq!(read(&mut store, chunk(0), 5, Some(range(1, 2))).unwrap(), [2, 3]);
    assert_eq!(read(&mut store, neighbour(), 5, None).unwrap(), [6]);
    for (chunk, counter, offsets) in [(chunk(0), 4, None), (chunk(1), 5, None), (chunk(0), 5, Some(range(2, 2)))] {
        assert!(matches!(read(&mut store, chunk, counter, offsets), Err(ReadError::NoShard { .. })));
    }
    assert!(store.versions(pg(0), None).is_empty(), "shards are not in the PG's list of chunks");
    assert_eq!(store.recent_versions(shard_pg(pg(0)), None), None, "nor in a list that takes memory");
}

#[test]
fn a_shard_that_contradicts_its_header_or_the_stored_one_is_refused() {
    let (_, mut store) = new_store(4);
    put(&mut store, pg(0), chunk(0), 1, 2).unwrap();
    let (header, good) = shard(1, 2, 2);
    let (other_header, other) = shard(1, 2, 9);
    let at = |position| Shard { position: ShardPosition::new(position), ..good.clone() };
    for (chunk, header, shard) in [
        (chunk(1), &header, other.clone()),
        (chunk(1), &header, at(3)),
        (chunk(0), &header, at(0)),
        (chunk(0), &other_header, other),
        (shard_stack_of(chunk(1)), &header, good.clone()),
    ] {
        assert!(matches!(store.put_shard(pg(0), chunk, header.clone(), shard, 0), Err(ApplyError::BadShard { .. })));
    }
    let short = Shard { data: good.data.slice(1..), ..good };
    assert!(matches!(store.put_shard(pg(0), chunk(1), header, short, 0), Err(ApplyError::BadRun { .. })));
    assert!(matches!(put(&mut store, pg(1), chunk(0), 2, 2), Err(ApplyError::WrongPg { .. })));
    settle(&mut store);
    assert_eq!(listed(&store, pg(0)), [(0, 1)]);
}

#[test]
fn a_new_shard_leaves_the_reserve_and_a_corrupt_one_is_replaced_on_a_full_device() {
    let (device, mut store) = new_store(1);
    let (header, first) = shard(0, 128, 1);
    let refused = store.put_shard(pg(0), chunk(0), header.clone(), first, 1);
    assert!(matches!(refused, Err(ApplyError::NoSpace { .. })) && !store.superblock().coded);
    (0..2).for_each(|counter| _ = put(&mut store, pg(0), chunk(0), counter, 128).unwrap());
    assert!(matches!(put(&mut store, pg(0), chunk(0), 2, 1), Err(ApplyError::NoSpace { .. })));
    flush(&mut store);
    let slot = store.row(shard_stack_of(chunk(0))).unwrap().unwrap().stable.slots()[0];
    device.corrupt(store.offset_of(slot));
    assert!(matches!(block_on(store.verify_shard(chunk(0), stripe_id(0))), Err(ReadError::Corrupt { .. })));
    put(&mut store, pg(0), chunk(0), 0, 128).unwrap();
    flush(&mut store);
    let verified = block_on(store.verify_shard(chunk(0), stripe_id(0))).unwrap();
    assert_eq!(verified, (POSITION, header.digest(POSITION).unwrap()));
    (0..2).for_each(|counter| _ = store.delete_shard(pg(0), chunk(0), stripe_id(counter)).unwrap());
    flush(&mut store);
    assert_is_empty(&store);
}

#[test]
fn a_repeated_deletion_waits_for_the_first() {
    let (_, mut store) = new_store(4);
    put(&mut store, pg(0), chunk(0), 1, 2).unwrap();
    settle(&mut store);
    let [first, second] = [(); 2].map(|()| store.delete_shard(pg(0), chunk(0), stripe_id(1)).unwrap());
    assert_eq!(first, second);
    assert_eq!(poll_durable(&mut store).unwrap(), [Durable { pg: shard_pg(pg(0)), through: first.unwrap() }]);
    assert_eq!(store.delete_shard(pg(0), chunk(0), stripe_id(1)).unwrap(), None);
}

#[test]
fn pages_list_each_shard_of_a_pg_once() {
    let (_, mut store) = new_store(4);
    (0..14).for_each(|index| _ = put(&mut store, pg(index as u32 % 2), chunk(index), index, 1).unwrap());
    settle(&mut store);
    let mut from = std::ops::Bound::Unbounded;
    let mut sizes = Vec::new();
    let mut found = Vec::new();
    loop {
        let page = store.list_shards(pg(1), (from, std::ops::Bound::Unbounded), 3).unwrap();
        sizes.push(page.shards.len());
        found.extend(page.shards.iter().map(|shard| shard.chunk));
        let Some(end) = page.end else { break };
        from = std::ops::Bound::Excluded(end);
    }
    found.sort_unstable();
    assert_eq!((sizes, found), (vec![3, 3, 1], (1..14).step_by(2).map(chunk).collect()));
}

#[test]
fn compaction_moves_shards_and_local_blocks_and_leaves_coded_ones() {
    let (device, mut store) = new_store(4);
    let mut holders = Holders::default();
    let upper = of_layer(chunk(0), LayerId(1));
    store.apply(write(pg(0), upper, 1, run(0, 128, 7))).unwrap();
    (0..28).for_each(|counter| _ = put(&mut store, pg(0), chunk(counter % 3), counter, 32).unwrap());
    store.apply_coded(seal(upper, 2, holders.code((1..128).map(|block| (block, 7))))).unwrap();
    for counter in (0..28).filter(|counter| counter % 4 != 0) {
        store.delete_shard(pg(0), chunk(counter % 3), stripe_id(counter)).unwrap();
    }
    flush(&mut store);
    assert_eq!(store.stats().units_available, 0);
    store.allow_xxh3().unwrap();
    let mut after = None;
    for _ in 0..10 {
        after = store.compact_some(after, 8);
        poll_durable(&mut store).unwrap();
        flush(&mut store);
    }
    assert!(store.stats().units_available > 0);
    let mut store = after_power_loss(&device);
    let mut tree = Tree::new();
    assert_no_leak(&store);
    for counter in (0..28).step_by(4) {
        assert_eq!(read(&mut store, chunk(counter % 3), counter, None).unwrap(), [counter as u32 + 1; 32]);
        let (_, digest) = block_on(store.verify_shard(chunk(counter % 3), stripe_id(counter))).unwrap();
        assert_eq!(digest, shard_digest(&run(0, 32, counter as u32 + 1).checksums), "an old shard keeps its digest");
    }
    let head = tree.add_layer(LayerId(0)).unwrap();
    assert_eq!(holders.read(&mut store, &tree.view(head), chunk(0), range(0, 2)), [(7, None), (7, Some(0))]);
}

#[test]
fn shards_follow_their_chunks_in_a_split() {
    let (device, mut store) = new_store(4);
    let pg_among = |count, index| pg(pg_of(chunk(index).vtree, ChunkIndex(index), count).0);
    let indexes = || (0..40).map(|nth| nth * 3001);
    for index in indexes() {
        put(&mut store, pg_among(2, index), chunk(index), index, 1).unwrap();
        // The others are only in the journal.
        if index == 20 * 3001 {
            flush(&mut store);
        }
    }
    block_on(store.split_pgs(PoolPgCount { pool: pg(0).pool, pg_count: 8 }, 2, &[])).unwrap();
    for mut store in [after_power_loss(&device), store] {
        store.assert_matches_rows();
        assert_eq!(store.pg_ids().collect::<Vec<_>>(), (0..8).map(pg).collect::<Vec<_>>());
        for child in (0..8).map(pg) {
            let expected = indexes().filter(|index| pg_among(8, *index) == child).map(|index| (index, index));
            assert_eq!(listed(&store, child), expected.collect::<Vec<_>>());
        }
        assert!(indexes().all(|index| put(&mut store, pg_among(8, index), chunk(index), 0, 1).is_ok()));
    }
}

#[test]
fn a_holder_reports_its_pgs_and_trees_and_removes_their_shards() {
    let (device, mut store) = new_store(4);
    let other_tree = ChunkId { vtree: VtreeId(3), ..chunk(0) };
    store.apply(write(pg(0), chunk(0), 1, run(0, 1, 7))).unwrap();
    for (pg, chunk) in [(pg(0), chunk(0)), (pg(0), other_tree), (pg(1), chunk(1)), (pg(1), chunk(2))] {
        put(&mut store, pg, chunk, 1, 2).unwrap();
    }
    close(store).unwrap();
    let (mut store, report) = Store::open(device.clone(), MemoryMeta::new(), CONFIG).unwrap();
    assert_eq!(report.pgs.iter().map(|it| (it.pg, it.chunks)).collect::<Vec<_>>(), [(pg(0), 1), (pg(1), 0)]);
    assert_eq!(store.vtrees(), [VtreeId(3), VtreeId(9)]);
    while store.trim_tree(VtreeId(3), 1).unwrap() > 0 {
        poll_durable(&mut store).unwrap();
    }
    assert_eq!((store.vtrees(), listed(&store, pg(0))), (vec![VtreeId(9)], vec![(0, 1)]));
    for pg in [pg(1), pg(0)] {
        assert!(!listed(&store, pg).is_empty());
        while store.drop_some(pg, 1).unwrap() != DropProgress::All {
            poll_durable(&mut store).unwrap();
        }
        assert!(store.report(pg).is_none());
    }
    flush(&mut store);
    let store = after_power_loss(&device);
    assert_is_empty(&store);
    assert_eq!(store.pg_ids().count(), 0);
}

#[test]
fn a_damaged_shard_stack_is_neither_empty_nor_changed_until_it_is_discarded() {
    let (device, mut store) = new_store(4);
    let [stack, intact] = [0, 1].map(|index| shard_stack_of(chunk(index)));
    (0..2).for_each(|index| _ = put(&mut store, pg(0), chunk(index), 1, 2).unwrap());
    flush(&mut store);
    let places = places_of_stack(&device, &store, stack);
    close(store).unwrap();
    places.iter().for_each(|place| device.corrupt(place.start));
    let mut store = open(&device);
    assert_eq!(store.list_shards(pg(0), .., 64).unwrap().damaged, [stack]);
    assert!(matches!(read(&mut store, chunk(0), 1, None), Err(ReadError::Damaged { .. })), "E11");
    assert!(matches!(put(&mut store, pg(0), chunk(0), 1, 2), Err(ApplyError::DamagedShards { .. })));
    assert!(matches!(store.delete_shard(pg(0), chunk(0), stripe_id(1)), Err(ApplyError::DamagedShards { .. })));
    assert_eq!(store.discard_damaged_shards(pg(0), intact).unwrap(), None);
    assert!(store.discard_damaged_shards(pg(0), stack).unwrap().is_some());
    put(&mut store, pg(0), chunk(0), 2, 2).unwrap();
    settle(&mut store);
    let mut store = after_power_loss(&device);
    assert_eq!(listed(&store, pg(0)), [(0, 2), (1, 1)]);
    assert_eq!(read(&mut store, chunk(0), 2, None).unwrap(), [3, 3]);
    assert_no_leak(&store);
}
