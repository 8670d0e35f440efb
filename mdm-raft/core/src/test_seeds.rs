//! Seeds for random tests: every failure names its seed, and `PFLEX_SEED` runs that one alone.

use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;

/// The random seeds that a test runs with: fresh ones, or the one in `PFLEX_SEED`.
pub struct Seeds(Vec<u64>);

impl Seeds {
    /// Returns `count` fresh seeds.
    pub fn new(count: u64) -> Self {
        match pflex_proto::test_seed::seed_from_env() {
            Some(seed) => Self(vec![seed]),
            None => Self((0..count).map(|_| rand::random()).collect()),
        }
    }

    /// Returns seeds for a test that also asserts that some event occurred in its runs. Half of them are fixed and must
    /// satisfy that assertion alone, so that it cannot fail by chance.
    pub fn half_fixed(count: u64) -> Self {
        Self::new(count - count / 2).and(&Vec::from_iter(0..count / 2))
    }

    /// Returns seeds for a test that asserts coverage, or a heuristic's typical quality; see [`is_fixed`].
    pub fn fixed(count: u64) -> Self {
        Self::new(0).and(&Vec::from_iter(0..count))
    }

    /// Adds random seeds with which the test once failed, unless `PFLEX_SEED` is set.
    pub fn and(mut self, once_failed: &[u64]) -> Self {
        if pflex_proto::test_seed::seed_from_env().is_none() {
            self.0.extend_from_slice(once_failed);
        }
        self
    }
}

impl Iterator for Seeds {
    type Item = u64;

    fn next(&mut self) -> Option<u64> {
        let seed = self.0.pop()?;
        // The harness shows this output only on failure; the last seed printed is the failing one.
        println!("PFLEX_SEED={seed}");
        Some(seed)
    }
}

/// Whether `seed` is one of the fixed seeds of [`Seeds::half_fixed`]. A heuristic's typical quality is asserted only
/// for those: a rare fresh seed misses such a bound without a bug. Invariants are asserted for all seeds.
pub fn is_fixed(seed: u64) -> bool {
    seed <= u64::from(u16::MAX)
}

/// Returns the generator of a seed.
pub fn rng(seed: u64) -> ChaCha8Rng {
    ChaCha8Rng::seed_from_u64(seed)
}
