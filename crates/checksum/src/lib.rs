//! The checksums of volume data. A crate of its own, so that every build optimises the hash function, which is compiled
//! with its caller.

/// Returns the XXH3-64 of a buffer that contains volume data.
#[inline(never)]
pub fn xxh3(seed: u64, bytes: &[u8]) -> u64 {
    twox_hash::XxHash3_64::oneshot_with_seed(seed, bytes)
}
