//! How much can be written before the first device of a pool is full.
//!
//! A hash spreads new chunks over the placement groups, so the number that reaches a device is binomially distributed.
//! Of several devices that are about equally full, one fills up earlier than their average says: by 4 % with devices of
//! 200 MiB, by 0.1 % with 200 GiB. The estimate is the amount at which the probabilities of being full add up to one
//! half.

use pflex_proto::sizes_and_chunk_to_pg::CHUNK_SIZE;

use super::scaled;

/// Scales the logistic function to within 0.01 of the normal distribution function, which `std` lacks.
const LOGISTIC_SCALE: f64 = 1.702;
/// Bisection steps for the estimate of writable space, which make it exact to a millionth.
const STEPS: u32 = 20;
const CHUNK: f64 = CHUNK_SIZE as f64;

/// A device that receives a share of a pool's writes, in the estimate of how much can still be written.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    pub(super) free_bytes: u64,
    /// Number of placement groups with a replica on the device.
    pub(super) pgs: u64,
}

impl Target {
    /// Bytes that can be written to the pool until this device is full, if writes spread perfectly.
    pub(super) fn even_limit(self, pg_count: u32) -> u64 {
        scaled(self.free_bytes, pg_count.into(), self.pgs).unwrap_or(u64::MAX)
    }

    /// The probability that `chunks` new chunks in the pool overflow this device. `chunks` must not exceed
    /// `even_limit`.
    fn overflow_probability(self, pg_count: u32, chunks: f64) -> f64 {
        let share = self.pgs as f64 / f64::from(pg_count);
        let deviation = (chunks * share * (1.0 - share)).sqrt();
        if deviation > 0.0 {
            let margin = self.free_bytes as f64 / CHUNK - chunks * share;
            1.0 / (1.0 + (LOGISTIC_SCALE * margin / deviation).exp())
        } else {
            0.0
        }
    }
}

/// Bytes that the pool is expected to take before a write is refused. It is 0 only if a device has no free space.
pub(super) fn writable(targets: &[Target], pg_count: u32) -> u64 {
    let limit = targets.iter().map(|target| target.even_limit(pg_count)).min().unwrap_or(0);
    let fits = |chunks| targets.iter().map(|target| target.overflow_probability(pg_count, chunks)).sum::<f64>() <= 0.5;
    let mut low = 0.0;
    let mut high = limit as f64 / CHUNK;
    if fits(high) {
        return limit;
    }
    for _ in 0..STEPS {
        let middle = f64::midpoint(low, high);
        if fits(middle) { low = middle } else { high = middle }
    }
    ((high.ceil() * CHUNK) as u64).min(limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn writable_mib(devices: &[(u64, u64)]) -> u64 {
        let targets: Vec<_> = devices.iter().map(|(mib, pgs)| Target { free_bytes: mib << 20, pgs: *pgs }).collect();
        writable(&targets, 64) >> 20
    }

    #[test]
    fn chance_matters_only_between_small_devices_that_are_equally_full() {
        assert_eq!(writable_mib(&[(171, 64), (171, 64)]), 171, "both get every chunk");
        assert_eq!(writable_mib(&[(171, 32), (3_000, 32), (3_000, 64)]), 342, "one device decides");
        assert_eq!(writable_mib(&[(171, 32), (171, 32), (3_000, 64)]), 331);
        let large = writable_mib(&[(1 << 20, 32), (1 << 20, 32), (4 << 20, 64)]);
        assert!((2_095_000..2 << 20).contains(&large), "{large}");
    }

    #[test]
    fn nothing_is_left_only_if_a_device_is_full() {
        assert_eq!(writable_mib(&[(0, 32), (171, 32)]), 0);
        assert_eq!(writable_mib(&[(1, 60); 100]), 1);
    }
}
