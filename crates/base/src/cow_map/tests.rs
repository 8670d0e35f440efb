//! Compares the map with the standard library's.

use std::{collections::BTreeMap, ops::Bound};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::CowMap;

const KEYS: u32 = 3_000;

fn assert_equal(map: &CowMap<u32, u32>, model: &BTreeMap<u32, u32>, rng: &mut StdRng) {
    assert!(map.len() == model.len() && map.iter().eq(model.iter()));
    for _ in 0..10 {
        let low = rng.random_range(0..KEYS);
        let mut bound = |key| [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][rng.random_range(0..3)];
        let keys = (bound(low), bound(low + 1 + low % 200));
        let mut found = map.range(keys);
        let mut expected = model.range(keys);
        assert_eq!((found.len(), map.get(&low)), (expected.clone().count(), model.get(&low)));
        for _ in 0..100 {
            match rng.random_range(0..25) {
                skipped @ 0..3 => assert_eq!(found.nth(skipped * 20), expected.nth(skipped * 20)),
                3..14 => assert_eq!(found.next(), expected.next()),
                _ => assert_eq!(found.next_back(), expected.next_back()),
            }
        }
    }
}

#[test]
fn copies_behave_like_independent_ordered_maps() {
    let seed = pflex_proto::test_seed::seed_from_env().unwrap_or_else(rand::random);
    println!("PFLEX_SEED={seed}");
    let rng = &mut StdRng::seed_from_u64(seed);
    let mut map = CowMap::default();
    let mut model = BTreeMap::new();
    let mut copies = Vec::new();
    // The tree grows to three levels, shrinks to nothing and grows again.
    for insertions in [0.9, 0.9, 0.9, 0.5, 0.1, 0.0, 0.0, 0.0, 0.9] {
        for value in 0..1_000 {
            let key = rng.random_range(0..KEYS);
            if rng.random_bool(insertions) {
                assert_eq!(map.insert(key, value), model.insert(key, value));
            } else {
                let key = model.range(key..).chain(&model).next().map_or(key, |(key, _)| *key);
                assert_eq!(map.remove(&key), model.remove(&key));
            }
            let key = rng.random_range(0..KEYS);
            let replace = |old: &mut u32| std::mem::replace(old, value);
            assert_eq!(map.get_mut(&key).map(replace), model.get_mut(&key).map(replace));
        }
        copies.push((map.clone(), model.clone()));
    }
    assert!(copies[2].0.len() > 32 * 32 && copies[7].0.is_empty());
    copies.iter().for_each(|(map, model)| assert_equal(map, model, rng));
}
