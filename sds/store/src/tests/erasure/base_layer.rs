//! Coded blocks in layer 0, which only a volume move writes.

use super::*;

fn view() -> View {
    Tree::new().view(LayerId(0))
}

/// Returns a store whose layer 0 has the blocks 0 to 3 with pattern 7. The first two are in stripe 0.
fn half_sealed() -> (Arc<MemoryDevice>, Store, Holders) {
    let (device, mut store) = new_store(4);
    let mut holders = Holders::default();
    store.apply(write(pg(0), chunk(0), 1, run(0, 4, 7))).unwrap();
    store.apply_coded(seal(chunk(0), 2, holders.code([(0, 7), (1, 7)]))).unwrap();
    flush(&mut store);
    (device, store, holders)
}

#[test]
fn the_unit_is_freed_with_the_last_local_block_and_the_coded_ones_stay() {
    for (is_trim, last) in [(true, (0, None)), (false, (7, Some(1)))] {
        let (device, mut store, mut holders) = half_sealed();
        assert!(store.is_allocated(chunk(0), range(0, 1)));
        match is_trim {
            true => store.apply(write(pg(0), chunk(0), 3, run(1, 3, 0))),
            false => store.apply_coded(seal(chunk(0), 3, holders.code((1..4).map(|block| (block, 7))))),
        }
        .unwrap();
        assert!(!store.is_allocated(chunk(0), range(0, 1)), "S4");
        settle(&mut store);
        for mut store in [after_power_loss(&device), store] {
            assert_eq!(store.forget_tombstones(pg(0), Sequence(9)).unwrap(), None, "it has no unit, but data");
            assert_eq!(holders.read(&mut store, &view(), chunk(0), range(0, 4)), [(7, Some(0)), last, last, last]);
            assert_eq!(store.stats().units_available, 4);
            let summary = store.summary(chunk(0)).unwrap();
            assert!(summary.may_have(LayerId(0)) && summary.allocated_blocks() > 0, "ranged queries must not skip it");
        }
    }
}

#[test]
fn queries_without_a_view_take_no_coded_block_for_a_hole() {
    let (_, mut store, holders) = half_sealed();
    assert!(matches!(read_now(&mut store, chunk(0), range(1, 2)), Err(ReadError::Coded { block: 1, .. })));
    assert_eq!(tags(&read_now(&mut store, chunk(0), range(2, 3)).unwrap().data), [7, 7, 0]);
    assert_eq!(store.written(chunk(0), range(1, 9)), [0b1110, 0, 0, 0]);
    let sums = store.checksums(chunk(0)).unwrap().unwrap().blocks;
    assert_eq!(first_damaged(&sums[..4], &run(0, 4, 7).data.unwrap()), None);
    let read = holders.finish(store.read_located(None, chunk(0), range(1, 2)), range(1, 2));
    assert_eq!(read.try_recv().unwrap().unwrap(), [(7, Some(0)), (7, None)]);
}

#[test]
fn a_block_is_in_the_unit_or_in_a_stripe_but_never_in_both() {
    let (_, mut store, holders) = half_sealed();
    let fix =
        Fix { pg: pg(0), chunk: chunk(0), version: Some(version(3)), runs: vec![run(1, 1, 8)], operations: vec![] };
    let coded = vec![CodedRun { layer: LayerId(0), coded: holders.blocks(0, |_| true) }];
    assert!(matches!(store.fix_coded_stack(fix.clone(), Vec::new(), coded), Err(ApplyError::BadRun { .. })));
    store.fix_chunk(fix).unwrap();
    assert_eq!(holders.read(&mut store, &view(), chunk(0), range(0, 2)), [(7, Some(0)), (8, None)]);
    store.apply(write(pg(0), chunk(0), 4, run(0, 1, 9))).unwrap();
    assert!(store.summary(chunk(0)).unwrap().is_plain());
}
