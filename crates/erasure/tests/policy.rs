//! The seal policy, with the examples of the design.

use std::time::Duration;

use pflex_erasure::*;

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
    let mut ages = WriteAges::default();
    let now = 86_400;
    assert_eq!(ages.age(0, YEAR), Duration::ZERO);
    (10..=now).for_each(|second| ages.record(second, Duration::from_secs(second)));
    let age = |version| ages.age(version, Duration::from_secs(now)).as_secs();
    assert_eq!((age(0), age(now + 1)), (now - 10, 0));
    for version in 10..now - 5 {
        assert!((2 * (now - version) / 3..=now - version).contains(&age(version)), "{version}: {}", age(version));
    }
}

#[test]
fn a_new_layer_settles_at_the_size_that_is_counted_for_it_and_is_never_sealed_at_a_loss() {
    let short = HolderSpace { is_short: true, fullest_is_replica: true, any_is_down: false };
    for scheme in Scheme::ALL {
        let policy = SealPolicy { scheme, compression: Compression::None };
        for blocks in 1..=256 {
            let replicated = u64::from(blocks) * (scheme.parity_shards() as u64 + 1);
            let taken =
                policy.decide(unsealed(blocks), YEAR, short).map_or(replicated, |_| policy.cost(unsealed(blocks)));
            assert!(taken <= replicated, "{scheme}: {blocks}");
            assert_eq!(settled_blocks(scheme, blocks.into(), 1), taken, "{scheme}: {blocks}");
        }
    }
    let scheme = policy(Compression::None).scheme;
    assert_eq!([(0, 0), (2, 5), (9, 2)].map(|(blocks, layers)| settled_blocks(scheme, blocks, layers)), [0, 6, 18]);
}
