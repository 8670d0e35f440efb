//! The rules for space, with the examples of the design.

use pflex_erasure::*;

const MIB: u64 = 1 << 20;

#[test]
fn pressure_rises_between_half_of_the_working_space_and_the_reserve() {
    assert_eq!(WorkingSpace::of_device(100 * MIB).bytes(), 64 * MIB);
    let space = WorkingSpace::of_device(2048 * MIB);
    assert_eq!((space.is_short(128 * MIB), space.is_short(128 * MIB - 1)), (false, true));
    assert_eq!([500, 64, 48, 32, 0].map(|free| space.pressure(free * MIB).as_f64()), [0.0, 0.0, 0.5, 1.0, 1.0]);
    assert!(space.pressure(64 * MIB - 1).slows_writers());
    assert_eq!([40, 20].map(|free| space.available(free * MIB, false)), [8 * MIB, 0]);
    assert_eq!(space.available(20 * MIB, true), 20 * MIB);
}

#[test]
fn limits_fill_a_holder_up_to_its_working_space_and_no_further() {
    let usable = 1024 * MIB;
    let shard = MIB / 4;
    let space = WorkingSpace::of_device(usable);
    // One PG writes, and learns a new limit whenever it has to wait.
    let others = 100 * MIB;
    let mut sealed = 0;
    let mut limit = PgLimit::new(usable, space, others, 8, sealed);
    loop {
        match limit.admit(sealed, shard, shard) {
            Admission::Admit => sealed += shard,
            Admission::Wait => limit = PgLimit::new(usable, space, others + sealed, 8, sealed),
            Admission::Full => break,
        }
    }
    assert!((960 * MIB - 8 * shard..=960 * MIB).contains(&(others + sealed)));
    let overfull = PgLimit::new(usable, space, 2 * usable, 8, usable);
    assert_eq!([0, 1].map(|added| overfull.admit(usable, added, shard)), [Admission::Admit, Admission::Full]);
}

#[test]
fn credit_slows_writers_gradually() {
    let space = WorkingSpace::from_bytes(400);
    // The blocks that are written while 1,000 are sealed.
    let written = |free| {
        let mut credit = Credit::default();
        let pressure = space.pressure(free);
        let after_a_seal = |_| {
            credit.earn(1, pressure);
            std::iter::from_fn(|| credit.try_spend(1, pressure, true).then_some(())).count()
        };
        (0..1000).map(after_a_seal).sum::<usize>()
    };
    assert_eq!([175, 150, 125, 100].map(written), [3000, 1000, 333, 0]);
    let rates: Vec<_> = (100..200).map(written).collect();
    assert!(rates.windows(2).all(|pair| pair[0] < pair[1] && pair[1] <= pair[0] * 21 / 10 + 11), "{rates:?}");
}

#[test]
fn credit_is_bounded_and_needed_only_while_sealing_can_help() {
    let mut credit = Credit::default();
    let slight = WorkingSpace::from_bytes(1 << 40).pressure((1 << 39) - 1);
    assert!(credit.try_spend(256, Pressure::NONE, true) && credit.try_spend(256, Pressure::FULL, false));
    assert!(!credit.try_spend(1, slight, true));
    credit.earn(u32::MAX, slight);
    assert_eq!(credit.blocks(), 1024);
}
