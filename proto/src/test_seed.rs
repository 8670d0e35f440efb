//! The seed of random tests and simulators: `PFLEX_SEED` sets it for all of them.

use proptest::test_runner::{Config, RngSeed};

/// The environment variables that seed random tests: `PFLEX_SEED`, then older names that still work.
const SEED_VARIABLES: [&str; 7] =
    ["PFLEX_SEED", "PFLEX_TEST_SEED", "PFLEX_SIM_SEED", "STORE_SEED", "LAYERS_SEED", "PAIR_SEED", "TREE_SEED"];

/// Returns the seed that the environment sets, if any.
///
/// # Panics
/// If the value is not a number: a run with another seed would seem to show that a failure is gone.
pub fn seed_from_env() -> Option<u64> {
    first_seed(|name| std::env::var(name).ok())
}

/// The default configuration of proptest, with the seed that the environment sets.
pub fn proptest_config() -> Config {
    Config { rng_seed: seed_from_env().map_or(RngSeed::Random, RngSeed::Fixed), ..Config::default() }
}

fn first_seed(lookup: impl Fn(&str) -> Option<String>) -> Option<u64> {
    let (name, value) = SEED_VARIABLES.into_iter().find_map(|name| Some((name, lookup(name)?)))?;
    Some(value.parse().unwrap_or_else(|_| panic!("{name} must be a number, not {value:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_sets_the_seed_and_pflex_seed_takes_precedence() {
        assert_eq!(first_seed(|_| None), None);
        for set in SEED_VARIABLES {
            assert_eq!(first_seed(|name| (name == set).then(|| "7".to_owned())), Some(7), "{set}");
        }
        assert_eq!(first_seed(|name| Some(if name == "PFLEX_SEED" { "1" } else { "2" }.to_owned())), Some(1));
    }

    #[test]
    #[should_panic(expected = "PFLEX_SEED must be a number")]
    fn a_seed_that_is_not_a_number_is_rejected() {
        first_seed(|_| Some("x".to_owned()));
    }
}
