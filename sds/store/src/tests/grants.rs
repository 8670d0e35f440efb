//! Space that is granted in advance: it is safe from other writes, bounded, and costs clients nothing.

use super::{snapshot_crash_simulation::of_layer, *};

const UNITS: u32 = 40;
const SPARE: usize = 8;
const GRANT: Grant = Grant { units: 1, slots: 200 };

fn open() -> Store {
    let (device, meta) = formatted(UNITS);
    let mut store = Store::open(device, meta, CONFIG).unwrap().0;
    store.set_spare_units(SPARE);
    store.retry_preallocation();
    poll_durable(&mut store).unwrap();
    store
}

/// Grants to as many of 4,096 PGs as the store allows, and returns their number.
fn grant_all(store: &mut Store) -> usize {
    (1..=4096).filter(|index| store.hold_grant(pg(*index), GRANT)).count()
}

/// Reserves chunks, or as many blocks, until the store refuses. Returns their number.
fn fill(store: &mut Store, in_layer: bool, keep: usize) -> usize {
    let reserve = |index: &u64| match in_layer {
        true => store.reserve_blocks(pg(0), WHOLE.into(), keep),
        false => store.reserve(pg(0), chunk(*index), keep),
    };
    (0..).take_while(reserve).count()
}

#[test]
fn grants_are_bounded_and_count_as_free_space() {
    let mut store = open();
    let before = store.stats();
    assert_eq!((grant_all(&mut store), store.stats()), (2, before));
    assert_eq!(store.grants_to_recall().count(), 0);
    store.set_spare_units(SPARE / 2);
    assert_eq!(store.grants_to_recall().collect::<Vec<_>>(), [pg(1), pg(2)]);
}

#[test]
fn clients_fill_a_device_equally_far_although_its_grants_are_not_returned() {
    for (in_layer, keep) in [(false, SPARE), (false, SPARE / 2), (true, SPARE), (true, SPARE / 2)] {
        let mut store = open();
        grant_all(&mut store);
        assert_eq!(fill(&mut store, in_layer, keep), UNITS as usize - keep);
    }
}

#[test]
fn a_device_that_is_short_of_space_recalls_its_grants_and_gives_none() {
    let mut store = open();
    assert!(store.hold_grant(pg(1), GRANT));
    fill(&mut store, false, SPARE + 2);
    assert_eq!(store.grants_to_recall().collect::<Vec<_>>(), [pg(1)]);
    store.release_grant(pg(1));
    assert_eq!((store.grants_to_recall().count(), grant_all(&mut store)), (0, 0));
    store.release_reservations(pg(0));
    assert_eq!(grant_all(&mut store), 2);
}

#[test]
fn granted_writes_succeed_on_a_device_that_a_resync_has_filled() {
    let mut store = open();
    assert!(store.hold_grant(pg(1), GRANT));
    assert_eq!(fill(&mut store, false, 0), UNITS as usize - 2);
    let unreserved = write(pg(2), chunk(99), 1, run(0, 1, 1));
    assert!(matches!(store.apply(unreserved), Err(ApplyError::NoSpace { .. })));
    for half in 0..2 {
        store.draw_grant(pg(1), Grant { units: 0, slots: 100 });
        store.apply(write(pg(1), of_layer(chunk(100 + half), LayerId(1)), 1 + half, run(0, 100, 1))).unwrap();
        while store.reserve_blocks(pg(2), 1, 0) {}
    }
    store.draw_grant(pg(1), Grant { units: 1, slots: 0 });
    store.apply(write(pg(1), chunk(102), 3, run(0, 1, 1))).unwrap();
    assert_eq!(store.grants_to_recall().count(), 0, "the grant is spent");
}
