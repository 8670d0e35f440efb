//! The seal policy and the rules for space, with the examples of the design.

use std::time::Duration;

use pflex_erasure::*;

const MIB: u64 = 1 << 20;
const YEAR: Duration = Duration::from_secs(365 * 86_400);

fn policy(compression: Compression) -> SealPolicy {
    SealPolicy { scheme: Scheme::new(4, 2).expect("a known scheme"), compression }
}

fn unsealed(blocks: u32) -> LayerUsage {
    LayerUsage { local_blocks: blocks, allocated_blocks: blocks, ..LayerUsage::default() }
}

/// A whole chunk in a stripe of this width, of which some blocks were overwritten.
fn changed(blocks: u32, width: u32) -> LayerUsage {
    LayerUsage { coded_blocks: 256 - blocks, stripe_blocks: 256, stripe_widths: width, ..unsealed(blocks) }
}

#[test]
fn a_new_chunk_is_sealed_after_30_s_and_two_changed_blocks_after_32_minutes() {
    let decide = |usage, age| policy(Compression::None).decide(usage, age, HolderSpace::default());
    for (usage, seconds) in [(unsealed(256), 30), (changed(2, 64), 32 * 60)] {
        assert_eq!(decide(usage, Duration::from_secs(seconds - 1)), None);
        assert_eq!(decide(usage, Duration::from_secs(seconds)), Some(Pace::Paced));
    }
    for usage in [unsealed(0), unsealed(1), unsealed(3), changed(0, 64), changed(1, 64)] {
        assert_eq!(decide(usage, YEAR), None, "{usage:?}");
    }
}

#[test]
fn a_hot_layer_is_sealed_only_to_relieve_the_fullest_holder() {
    let decide = |usage, age, is_short, fullest_is_replica, any_is_down| {
        policy(Compression::None).decide(usage, age, HolderSpace { is_short, fullest_is_replica, any_is_down })
    };
    assert_eq!(decide(changed(100, 64), Duration::ZERO, false, true, false), None);
    assert_eq!(decide(unsealed(256), YEAR, false, true, true), None);
    for down in [false, true] {
        assert_eq!(decide(changed(1, 64), Duration::ZERO, true, true, down), Some(Pace::Urgent));
        assert_eq!(decide(changed(100, 64), YEAR, true, false, down), None);
        let trimmed = LayerUsage { coded_blocks: 252, ..changed(0, 64) };
        assert_eq!(decide(trimmed, Duration::ZERO, true, false, down), Some(Pace::Urgent));
    }
}

#[test]
fn coded_blocks_count_at_their_ratio_while_the_pool_compresses() {
    assert_eq!(policy(Compression::Lz4).gain(changed(0, 16)), 0);
    assert_eq!(policy(Compression::Lz4).sealed_width(changed(128, 16)), 32 + 8);
    assert_eq!(policy(Compression::None).sealed_width(changed(0, 16)), 64);
    let padded = LayerUsage { coded_blocks: 4, stripe_blocks: 4, stripe_widths: 4, ..LayerUsage::default() };
    assert_eq!(policy(Compression::Lz4).sealed_width(padded), 1);
}

#[test]
fn ages_are_never_too_high_and_stay_close() {
    let (mut ages, now) = (WriteAges::default(), 86_400);
    assert_eq!(ages.age(0, YEAR), Duration::ZERO);
    (10..=now).for_each(|second| ages.record(second, Duration::from_secs(second)));
    let age = |version| ages.age(version, Duration::from_secs(now)).as_secs();
    assert_eq!((age(0), age(now + 1)), (now - 10, 0));
    for version in 10..now - 5 {
        assert!((2 * (now - version) / 3..=now - version).contains(&age(version)), "{version}: {}", age(version));
    }
}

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
    let (usable, shard) = (1024 * MIB, MIB / 4);
    let space = WorkingSpace::of_device(usable);
    // One PG writes, and learns a new limit whenever it has to wait.
    let (others, mut sealed) = (100 * MIB, 0);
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
        let (mut credit, pressure) = (Credit::default(), space.pressure(free));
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
    let (mut credit, slight) = (Credit::default(), WorkingSpace::from_bytes(1 << 40).pressure((1 << 39) - 1));
    assert!(credit.try_spend(256, Pressure::NONE, true) && credit.try_spend(256, Pressure::FULL, false));
    assert!(!credit.try_spend(1, slight, true));
    credit.earn(u32::MAX, slight);
    assert_eq!(credit.blocks(), 1024);
}
