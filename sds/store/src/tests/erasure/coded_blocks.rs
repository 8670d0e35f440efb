//! Coded blocks on a replica: space, reads, usage, refusals and damage.

use super::*;

const ONE: LayerId = LayerId(1);

fn tree() -> Tree {
    let mut tree = Tree::new();
    assert_eq!(tree.add_layer(LayerId(0)).unwrap(), ONE);
    tree
}

fn upper() -> ChunkId {
    of_layer(chunk(0), ONE)
}

/// Returns a store whose layer 1 has the blocks 0 to 7, with pattern 7, in stripe 0.
fn sealed() -> (Arc<MemoryDevice>, Store, Holders) {
    let (device, mut store) = new_store(8);
    let mut holders = Holders::default();
    store.apply(write(pg(0), upper(), 1, run(0, 8, 7))).unwrap();
    store.apply_coded(seal(upper(), 2, holders.code((0..8).map(|block| (block, 7))))).unwrap();
    flush(&mut store);
    (device, store, holders)
}

fn dropped(store: &mut Store) -> Vec<u64> {
    store.take_dropped_stripes().stripes.iter().map(|stripe| stripe.id.counter).collect()
}

#[test]
fn a_seal_works_on_a_full_device_and_an_overwrite_needs_space_again() {
    let (_, mut store) = new_store(1);
    let mut holders = Holders::default();
    store.apply(write(pg(0), upper(), 1, run(0, WHOLE, 7))).unwrap();
    flush(&mut store);
    assert_eq!(store.stats().free_bytes(0), 0);
    assert!(store.is_allocated(upper(), BlockRange::WHOLE));
    store.apply_coded(seal(upper(), 2, holders.code((0..=u8::MAX).map(|block| (block, 7))))).unwrap();
    assert!(!store.is_allocated(upper(), range(3, 1)), "S4");
    assert_eq!(store.added_blocks(upper(), BlockRange::WHOLE), 0);
    assert_eq!(store.added_blocks(of_layer(chunk(0), LayerId(2)), range(3, 5)), 5);
    flush(&mut store);
    assert_eq!(store.stats().free_bytes(0), u64::from(CHUNK_SIZE));
    assert_eq!(holders.read(&mut store, &tree().view(ONE), chunk(0), BlockRange::WHOLE), [(7, Some(0)); 256]);
}

#[test]
fn only_a_clients_coded_write_records_an_operation() {
    let (device, mut store, mut holders) = sealed();
    let origin = Some(write(pg(0), upper(), 3, run(0, 1, 0)).origin);
    store.apply_coded(CodedWrite { origin, ..seal(upper(), 3, holders.code([(9, 1)])) }).unwrap();
    settle(&mut store);
    let entries = after_power_loss(&device).operations(pg(0)).entries;
    assert_eq!(entries.iter().map(|it| it.version).collect::<Vec<_>>(), [version(1), version(3)]);
}

#[test]
fn a_read_is_complete_only_with_the_right_bytes_of_every_coded_block() {
    let (_, mut store, _) = sealed();
    store.apply(write(pg(0), upper(), 3, run(7, 1, 8))).unwrap();
    let mut complete = |fetched: &[Bytes]| {
        let LocatedRead::Coded(read) = store.read_located(Some(&tree().view(ONE)), chunk(0), range(5, 4)) else {
            panic!("blocks 5 and 6 are coded");
        };
        let (sender, receiver) = mpsc::channel();
        read.when_done(move |local| drop(sender.send(local)));
        receiver.try_recv().unwrap().unwrap().complete(fetched)
    };
    let blocks = |tags: &[u32]| vec![Bytes::from(tags.iter().flat_map(|tag| block_data(*tag)).collect::<Vec<_>>())];
    for wrong in [Vec::new(), blocks(&[7]), blocks(&[7, 0]), blocks(&[8, 7])] {
        assert!(matches!(complete(&wrong), Err(ReadError::Coded { .. })));
    }
    let read = complete(&blocks(&[7, 7])).unwrap();
    assert_eq!((tags(&read.data), read.version), (vec![7, 7, 8, 0], Some(version(3))));
    assert_eq!((read.checksums.len(), first_damaged(&read.checksums, &read.data)), (4, None));
}

#[test]
fn the_index_and_the_usage_count_coded_blocks_as_data() {
    let (device, mut store, mut holders) = sealed();
    store.apply(write(pg(0), upper(), 3, run(6, 4, 8))).unwrap();
    flush(&mut store);
    store.take_changed_chunks();
    store.apply_coded(seal(upper(), 4, holders.code([(20, 1), (21, 1), (22, 1)]))).unwrap();
    flush(&mut store);
    assert_eq!(store.take_changed_chunks(), Some(vec![chunk(0)]), "the write has changed no slot");
    let store = after_power_loss(&device);
    let summary = store.summary(chunk(0)).unwrap();
    let tree = tree();
    let usage = summary.usage();
    assert_eq!((usage.local_blocks, usage.allocated_blocks, usage.coded_blocks), (4, 4, 9));
    assert_eq!((usage.stripe_blocks, usage.stripe_widths), (11, 6));
    let stack = store.stack(chunk(0)).unwrap().unwrap();
    let mut volumes = VolumeAccumulator::all(&tree, &[(ONE, false)]);
    stack.add_usage(&tree, &mut volumes);
    assert_eq!([summary.blocks(), volumes[0].blocks, volumes[0].space.allocated_blocks], [13; 3]);
    assert_eq!(stack.differences(&tree.view(ONE), &tree.view(LayerId(0))), [7 << 20 | 1023, 0, 0, 0]);
}

#[test]
fn a_stripe_is_dropped_with_its_last_block_by_a_write_a_reseal_or_a_merge() {
    let (_, mut store, mut holders) = sealed();
    store.apply(write(pg(0), upper(), 3, run(0, 7, 8))).unwrap();
    assert!(dropped(&mut store).is_empty());
    store.apply(write(pg(0), upper(), 4, run(7, 1, 0))).unwrap();
    assert_eq!(dropped(&mut store), [0]);
    for sequence in [5, 6] {
        store.apply_coded(seal(upper(), sequence, holders.code([(0, 8)]))).unwrap();
    }
    assert_eq!(dropped(&mut store), [1]);
    let mut tree = tree();
    let head = tree.add_layer(ONE).unwrap();
    store.apply(write(pg(0), of_layer(chunk(0), head), 7, run(0, 1, 9))).unwrap();
    assert_eq!(store.stripes_in_use(chunk(0), &tree).unwrap().len(), 1, "a snapshot reads it");
    tree.retire_unused(&[head].into());
    assert!(store.stripes_in_use(chunk(0), &tree).unwrap().is_empty());
    assert_eq!(store.named_stripes(chunk(0)).unwrap().len(), 1, "E8");
    store.merge_stack(chunk(0), &tree).unwrap();
    assert_eq!(dropped(&mut store), [2]);
    assert!(store.named_stripes(chunk(0)).unwrap().is_empty());
}

#[test]
fn a_stripe_in_two_layers_counts_once_and_is_joined_by_their_merge() {
    let (_, mut store, holders) = sealed();
    let mut tree = tree();
    let head = tree.add_layer(ONE).unwrap();
    tree.retire_unused(&[head].into());
    store.apply_coded(seal(of_layer(chunk(0), head), 3, holders.blocks(0, |block| block % 2 == 1))).unwrap();
    assert_eq!(store.summary(chunk(0)).unwrap().usage().stripe_blocks, 8);
    store.merge_stack(chunk(0), &tree).unwrap();
    assert_eq!(store.named_stripes(chunk(0)).unwrap(), [CodedRun { layer: head, coded: holders.blocks(0, |_| true) }]);
    assert!(dropped(&mut store).is_empty());
}

#[test]
fn malformed_stale_and_misdirected_changes_are_refused() {
    let (_, mut store, holders) = sealed();
    let good = holders.blocks(0, |block| block < 2);
    for bad in [
        CodedBlocks { checksums: vec![Checksum::default()], ..good.clone() },
        CodedBlocks { blocks: [0, 8].into_iter().collect(), ..good.clone() },
        CodedBlocks { blocks: BlockBitmap::EMPTY, checksums: Vec::new(), ..good.clone() },
    ] {
        assert!(matches!(store.apply_coded(seal(upper(), 3, bad)), Err(ApplyError::BadRun { .. })));
    }
    let into_shards = seal(of_layer(shard_stack_of(chunk(0)), ONE), 3, good.clone());
    assert!(matches!(store.apply_coded(into_shards), Err(ApplyError::BadRun { .. })));
    assert!(matches!(store.apply_coded(seal(upper(), 2, good)), Err(ApplyError::StaleVersion { .. })));
    let repaired = store.repair(pg(0), upper(), version(2), run(1, 1, 7));
    assert!(matches!(repaired, Err(ApplyError::WrongState { .. })), "E5");
    assert_eq!(store.stats().pending_changes, 0);
}

#[test]
fn a_damaged_row_names_no_stripes_and_returns_when_it_is_readable() {
    let (device, store, holders) = sealed();
    let places = places_of_stack(&device, &store, chunk(0));
    let summary = store.summary(chunk(0));
    let view = tree().view(ONE);
    close(store).unwrap();
    places.iter().for_each(|place| device.corrupt(place.start));
    let mut store = open(&device);
    let read = holders.finish(store.read_located(Some(&view), chunk(0), range(0, 1)), range(0, 1));
    assert!(matches!(read.try_recv(), Ok(Err(ReadError::Damaged { .. }))));
    assert!(store.named_stripes(chunk(0)).is_err() && store.stripes_in_use(chunk(0), &tree()).is_err(), "E8");
    let marks = chunk_table::damage::load_marks(store.meta.as_ref(), FORMAT.uuid).unwrap();
    assert_eq!(marks.get(&chunk(0)).copied(), summary, "a rebuild of the index takes the summary from the mark");
    drop(store);
    // This flips the same bits again.
    places.iter().for_each(|place| device.corrupt(place.start));
    let mut store = open(&device);
    assert!(store.is_damaged(chunk(0)));
    (0..chunk_table::damage::RETRY_INTERVAL).for_each(|_| store.housekeeping());
    assert_eq!(holders.read(&mut store, &view, chunk(0), range(0, 1)), [(7, Some(0))]);
}
