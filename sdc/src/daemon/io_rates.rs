//! Per-volume IO rates, from counters sampled once a second over a ten-second window.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pflex_common::shutdown::Shutdown;
use pflex_proto::ids::{SdcId, VolumeId};
use tokio::time::Instant;

use super::MappedVolumes;

const PERIOD: Duration = Duration::from_secs(1);
/// Number of per-second samples of the volumes' IO counters that are kept. IO rates cover the time since the oldest.
const MAX_SAMPLES: usize = 10;

/// Counters of a volume: reads, writes, bytes read, bytes written.
pub(super) type Counters = [u64; 4];

/// A volume, and the client or NVMe host that uses it.
type Key = (SdcId, VolumeId);

/// The IO counters of all mapped volumes at one instant, from which IO rates are computed.
type Sample = (Instant, HashMap<Key, Counters>);

/// The recent samples of the volumes' IO counters, from which rates are computed. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Rates(Arc<Mutex<VecDeque<Sample>>>);

impl Rates {
    /// Samples the mapped volumes' IO counters once a second until `shutdown`.
    pub(super) async fn sample_periodically(self, volumes: Arc<MappedVolumes>, shutdown: Shutdown) {
        let mut period = tokio::time::interval(PERIOD);
        loop {
            tokio::select! {
                () = shutdown.cancelled() => return,
                _now = period.tick() => {}
            }
            let mut seen = HashMap::new();
            for client in volumes.hosts().all().iter().chain([&volumes]) {
                for volume in client.engine().volumes() {
                    seen.insert((client.client_id(), volume.id()), volume.statistics().counters());
                }
            }
            self.record_sample(Instant::now(), seen);
        }
    }

    fn record_sample(&self, now: Instant, seen: HashMap<Key, Counters>) {
        let mut samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if samples.len() >= MAX_SAMPLES {
            samples.pop_front();
        }
        samples.push_back((now, seen));
    }

    /// Returns a volume's per-second rates given its current counters. A volume absent from the oldest sample starts at
    /// zero.
    pub(super) fn per_second(&self, volume: Key, counters: Counters, now: Instant) -> [f64; 4] {
        let samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((began, seen)) = samples.front() else { return [0.0; 4] };
        let before = seen.get(&volume).copied().unwrap_or_default();
        let seconds = now.duration_since(*began).max(PERIOD).as_secs_f64();
        std::array::from_fn(|nth| counters[nth].saturating_sub(before[nth]) as f64 / seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_the_last_ten_samples() {
        let rates = Rates::default();
        let start = Instant::now();
        let volume = (SdcId(1), VolumeId(1));
        assert_eq!(rates.per_second(volume, [5; 4], start), [0.0; 4]);
        for second in 0..30_u64 {
            // The counter rises by 100 a second, and by 200 from the 20th second on.
            let count = second * 100 + second.saturating_sub(20) * 100;
            rates.record_sample(start + Duration::from_secs(second), HashMap::from([(volume, [count, 0, count, 1])]));
        }
        let now = start + Duration::from_secs(30);
        assert_eq!(rates.per_second(volume, [4_000, 0, 4_000, 1], now), [200.0, 0.0, 200.0, 0.0]);
        assert_eq!(
            rates.per_second((SdcId(1), VolumeId(2)), [100, 0, 0, 0], now)[0],
            10.0,
            "a new volume starts at zero"
        );
    }
}
