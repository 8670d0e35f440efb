//! A hash map for the tables that every simulated event uses. The standard hasher is slow in an unoptimised build, and
//! its resistance to chosen keys is of no use here.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, Hasher},
};

/// 2^64 divided by the golden ratio. It spreads consecutive ids over both the low and the high bits of a hash.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// A map whose keys consist of a few small integers.
pub(super) type IdMap<K, V> = HashMap<K, V, BuildHasherDefault<IdHasher>>;

#[derive(Default)]
pub(super) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u32(&mut self, number: u32) {
        self.write_u64(u64::from(number));
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = (self.0 ^ number).wrapping_mul(MULTIPLIER);
    }
}
