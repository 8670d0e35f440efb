//! Counters beyond 2^32, offsets beyond 16 TiB, and the last layer number.

use pflex_proto::{
    layer_tree::{MAX_RUNS, Tree, TreeError},
    near_wrap::FAST_COUNTER,
};

use super::{
    snapshot_crash_simulation::{of_layer, read_through},
    *,
};
use crate::device::SECTORS;

/// The simulations rely on this. The places are those that the device itself has seen.
#[test]
fn a_few_writes_take_an_aged_device_beyond_every_32_bit_boundary() {
    for layout in [Layout::Server, Layout::Device] {
        let (device, meta) = layout.format(6);
        let mut store = Store::open(device.clone(), meta.clone(), CONFIG).unwrap().0;
        for nth in 0..18 {
            store.apply(write(pg(0), chunk(nth % 3), FAST_COUNTER + nth, run(0, 1, nth as u32 + 1))).unwrap();
            settle(&mut store);
            checkpoint(&mut store);
        }
        close(store).unwrap();

        let (mut store, report) = Store::open(device.clone(), meta, CONFIG).unwrap();
        let Position { lsn, sequence } = store.ring.tail;
        let Superblock { incarnation, sequence: rewrites, .. } = report.superblock;
        let written = report.pgs[0].highest.sequence.0;
        let counters =
            [lsn, sequence, store.pipeline.records(), store.progress.committed(), incarnation.0, rewrites, written];
        assert!(counters.iter().all(|counter| counter >> 32 == 1), "{layout:?}: {counters:?}");
        for (index, tib) in [(0, 16), (1, 2), (2, 0)] {
            let block = run(0, 1, index as u32 + 16).data.unwrap();
            assert_eq!(read_now(&mut store, chunk(index), range(0, 1)).unwrap().data, block);
            assert_eq!(device.find_pages(|page| page == block).last().unwrap() >> 40, tib);
        }
    }
}

#[test]
fn a_merge_into_the_last_layer_number_survives_a_power_loss() {
    let mut tree = Tree::new();
    tree.skip_runs(MAX_RUNS - 2);
    let mut snapshot = LayerId(0);
    let mut head = LayerId(0);
    let refusal = loop {
        match tree.add_layer(head) {
            Ok(next) => snapshot = std::mem::replace(&mut head, next),
            Err(refusal) => break refusal,
        }
        tree.retire_unused(&[snapshot, head].into());
    };
    assert_eq!(refusal, TreeError::NumbersExhausted);

    let (device, meta) = formatted_self_contained(4);
    let mut store = Store::open(device.clone(), meta.clone(), CONFIG).unwrap().0;
    store.apply(write(pg(0), of_layer(chunk(0), snapshot), 1, run(0, 1, 1))).unwrap();
    store.apply(write(pg(0), of_layer(chunk(0), head), 2, run(1, 1, 2))).unwrap();
    tree.retire_unused(&[head].into());
    store.merge_stack(chunk(0), &tree).unwrap();
    settle(&mut store);

    let mut store = Store::open(device.after_power_loss(|_| [false; SECTORS]), meta, CONFIG).unwrap().0;
    assert_eq!(store.layers_of(chunk(0)).unwrap(), [head]);
    assert_eq!(read_through(&mut store, &tree.view(head), chunk(0))[..2], [1, 2]);
}
