//! Single cases of chunk stacks with layers: reuse of space, zero markers, and reads in flight.

use pflex_proto::layer_tree::Tree;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::{
    snapshot_crash_simulation::{assert_no_leak, of_layer, read_through},
    *,
};

#[test]
fn deleting_a_snapshot_makes_room_for_new_chunks() {
    const FULL: u64 = 40;
    let (device, meta) = formatted(64);
    let (mut store, _) = Store::open(device, meta, CONFIG).unwrap();
    let mut tree = Tree::new();
    let mut sequence = 0;
    let mut put = |store: &mut Store, chunk: ChunkId, first: u16, count: u16| {
        sequence += 1;
        let result = store.apply(write(pg(0), chunk, sequence, run(first, count, sequence as u32)));
        settle(store);
        result
    };
    (0..FULL).for_each(|index| _ = put(&mut store, chunk(index), 0, 256).unwrap());
    let head = tree.add_layer(LayerId(0)).unwrap();
    // Write every other block, so that each MiB is half overwritten.
    for (index, block) in (0..FULL).flat_map(|index| (0..128).map(move |block| (index, 2 * block))) {
        put(&mut store, of_layer(chunk(index), head), block, 1).unwrap();
    }
    let taken = store.stats().units_available;
    assert_eq!(taken, 64 - 40 - 20, "4 KiB for each changed block");
    let before: Vec<_> = (0..FULL).map(|index| read_through(&mut store, &tree.view(head), chunk(index))).collect();

    tree.retire_unused(&[head].into());
    assert_eq!(store.merge_some(|_| Some(&tree), |_, _| false, None, 1000).unwrap(), None);
    settle(&mut store);
    poll_durable(&mut store).unwrap();
    assert_eq!(store.stats().blocks_packed, FULL * 128, "hidden blocks are free for other layers at once");
    for _sweep in 0..20 {
        let mut after = None;
        loop {
            after = store.compact_some(after, 7);
            settle(&mut store);
            store.checkpoint.request();
            store.advance();
            poll_durable(&mut store).unwrap();
            if after.is_none() {
                break;
            }
        }
    }
    assert_no_leak(&store);
    let now = store.stats().units_available;
    assert!(now >= 64 / 8, "{now} units are free for new chunks, {taken} were before");
    for (index, before) in (0..).zip(before) {
        assert_eq!(read_through(&mut store, &tree.view(head), chunk(index)), before);
    }
}

#[test]
fn a_chunk_that_is_trimmed_and_written_again_at_once_loses_no_unit() {
    let (device, meta) = formatted(4);
    let (mut store, _) = Store::open(device, meta, CONFIG).unwrap();
    store.apply(write(pg(0), chunk(0), 1, run(0, 256, 1))).unwrap();
    settle(&mut store);
    store.apply(write(pg(0), chunk(0), 2, run(0, 256, 0))).unwrap();
    store.apply(write(pg(0), chunk(0), 3, run(0, 256, 3))).unwrap();
    settle(&mut store);
    poll_durable(&mut store).unwrap();
    assert_no_leak(&store);
    assert_eq!(store.stats().units_available, 3);
}

#[test]
fn repeated_trims_leave_no_zero_markers_over_holes() {
    let (device, meta) = formatted(4);
    let (mut store, _) = Store::open(device, meta, CONFIG).unwrap();
    let mut tree = Tree::new();
    store.apply(write(pg(0), chunk(0), 1, run(0, 9, 1))).unwrap();
    let mut head = LayerId(0);
    for sequence in 2..50 {
        head = tree.add_layer(head).unwrap();
        let write = write(pg(0), of_layer(chunk(0), head), sequence, run(0, 200, 0));
        store.apply_through(write, &tree.view(head)).unwrap();
        settle(&mut store);
    }
    assert_eq!(store.stats().layers, 1, "only the first trim hid something");
    assert_eq!(read_through(&mut store, &tree.view(head), chunk(0)), [0; 256]);
    assert_eq!(read_through(&mut store, &tree.view(LayerId(0)), chunk(0))[..10], [1, 1, 1, 1, 1, 1, 1, 1, 1, 0]);
}

/// A delta that is made with an older tree must still bring the trims of a newer layer.
#[test]
fn digests_have_the_zero_markers_of_a_layer_that_the_tree_does_not_know() {
    let (device, meta) = formatted(4);
    let (mut store, _) = Store::open(device, meta, CONFIG).unwrap();
    let mut tree = Tree::new();
    let head = tree.add_layer(LayerId(0)).unwrap();
    store.apply(write(pg(0), chunk(0), 1, run(0, 1, 1))).unwrap();
    store.apply(write(pg(0), of_layer(chunk(0), head), 2, run(0, 1, 0))).unwrap();
    settle(&mut store);
    let markers = |tree| store.sums(chunk(0), tree).unwrap().iter().find(|it| it.layer == head).map(|it| it.zeroed[0]);
    let older = Tree::new();
    assert_eq!((markers(&older), markers(&tree)), (Some(1), Some(1)));
}

/// Returns whether the slot of a trimmed block is freed while a read of it is in flight.
fn is_free_under_a_reader() -> bool {
    let (device, meta) = formatted(4);
    let (mut store, _) = Store::open(device.clone(), meta, CONFIG).unwrap();
    let mut tree = Tree::new();
    let head = of_layer(chunk(0), tree.add_layer(LayerId(0)).unwrap());
    store.apply(write(pg(0), head, 1, run(0, 20, 1))).unwrap();
    settle(&mut store);
    store.checkpoint.request();
    store.advance();
    poll_durable(&mut store).unwrap();
    let free = store.stats().blocks_packed;
    device.set_manual(true);
    let mut read = store.read_through(&tree.view(head.layer), chunk(0), range(3, 1));
    device.set_manual(false);
    store.apply(write(pg(0), head, 2, run(3, 1, 0))).unwrap();
    settle(&mut store);
    let is_free = store.stats().blocks_packed > free;
    device.set_manual(true);
    while device.step(&mut ChaCha8Rng::seed_from_u64(1)) {}
    let Poll::Ready(data) = std::pin::Pin::new(&mut read).poll(&mut Context::from_waker(Waker::noop())) else {
        panic!("the read did not succeed");
    };
    assert_eq!(tags(&data.unwrap().data), [1]);
    poll_durable(&mut store).unwrap();
    assert_eq!(store.stats().blocks_packed, free + 1, "the read has finished");
    is_free
}

#[test]
fn a_slot_is_not_reused_while_it_is_being_read() {
    assert!(!is_free_under_a_reader());
    INJECTED_BUG.set(Some(Bug::SkipQuarantine));
    let noticed = is_free_under_a_reader();
    INJECTED_BUG.set(None);
    assert!(noticed);
}

/// Returns what a volume reads from a block that it trimmed, on a replica that was resynced top layer first.
fn read_after_top_down_resync() -> u32 {
    let (device, meta) = formatted(4);
    let (mut store, _) = Store::open(device, meta, CONFIG).unwrap();
    let mut tree = Tree::new();
    let lower = tree.add_layer(LayerId(0)).unwrap();
    let head = tree.add_layer(lower).unwrap();
    store.mark_unsynced(pg(0), chunk(0)).unwrap();
    for (layer, tag) in [(head, 0), (lower, 7)] {
        store
            .write_layers(pg(0), chunk(0), vec![LayerRun { layer, run: run(3, 1, tag), is_zero_marker: true }])
            .unwrap();
        settle(&mut store);
    }
    store.set_version(pg(0), chunk(0), Some(version(1))).unwrap();
    assert_eq!(read_through(&mut store, &tree.view(lower), chunk(0))[3], 7);
    read_through(&mut store, &tree.view(head), chunk(0))[3]
}

#[test]
fn zeros_that_arrive_before_what_they_hide_still_hide_it() {
    assert_eq!(read_after_top_down_resync(), 0);
    INJECTED_BUG.set(Some(Bug::PruneUnsynced));
    let seen = read_after_top_down_resync();
    INJECTED_BUG.set(None);
    assert_eq!(seen, 7, "the injected bug exposes old data");
}
