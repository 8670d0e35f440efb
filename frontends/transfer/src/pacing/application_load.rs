//! Detects whether applications have IO, so that transfers should yield.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Minimum interval between readings of this client's counters, because a reading visits every mapped volume.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// This client's applications count as busy for this long after their last request.
const QUIET_AFTER: Duration = Duration::from_secs(1);
/// A yielding worker has one lane for this many devices of a pool, so that their load does not depend on its size.
const DEVICES_PER_LANE: usize = 3;
/// Bounds the load that a yielding worker puts on its own host and network link.
const MAX_LANES: usize = 16;

/// Combines the leader's view of the cluster, which is seconds old, with this client's own counters. The default has
/// no counters. Clones share the state.
#[derive(Clone)]
pub struct ApplicationLoad(Arc<Shared>);

struct Shared {
    is_cluster_busy: AtomicBool,
    local_requests: Box<dyn Fn() -> u64 + Send + Sync>,
    local: Mutex<Samples>,
    /// When each lane's next yielding request may start. All transfers of the worker share these duty cycles.
    lanes: [tokio::sync::Mutex<Instant>; MAX_LANES],
    next_lane: AtomicUsize,
}

#[derive(Default)]
struct Samples {
    last: Option<(Instant, u64)>,
    changed_at: Option<Instant>,
}

impl Default for ApplicationLoad {
    fn default() -> Self {
        Self::new(|| 0)
    }
}

impl ApplicationLoad {
    /// `local_requests` returns a number that changes with each request of this client's applications.
    pub fn new(local_requests: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self(Arc::new(Shared {
            is_cluster_busy: AtomicBool::new(false),
            local_requests: Box::new(local_requests),
            local: Mutex::default(),
            lanes: std::array::from_fn(|_| tokio::sync::Mutex::new(Instant::now())),
            next_lane: AtomicUsize::new(0),
        }))
    }

    /// Records the leader's `applications_busy`.
    pub fn set_cluster_busy(&self, is_busy: bool) {
        self.0.is_cluster_busy.store(is_busy, Ordering::Relaxed);
    }

    /// Whether applications have had IO recently, on this client or elsewhere in the cluster.
    pub fn is_busy(&self) -> bool {
        self.0.is_cluster_busy.load(Ordering::Relaxed) || self.is_locally_busy()
    }

    /// Picks a lane, in rotation, for a request to a pool of `devices`.
    pub(super) fn lane(&self, devices: usize) -> &tokio::sync::Mutex<Instant> {
        let lanes = (devices / DEVICES_PER_LANE).clamp(1, MAX_LANES);
        &self.0.lanes[self.0.next_lane.fetch_add(1, Ordering::Relaxed) % lanes]
    }

    fn is_locally_busy(&self) -> bool {
        let now = Instant::now();
        let mut samples = self.0.local.lock().unwrap_or_else(PoisonError::into_inner);
        if samples.last.is_none_or(|(at, _)| now.duration_since(at) >= SAMPLE_INTERVAL) {
            let requests = (self.0.local_requests)();
            // A change is dated at the earlier reading, so that one from long before a transfer does not slow it.
            if let Some((at, before)) = samples.last.replace((now, requests))
                && before != requests
            {
                samples.changed_at = Some(at);
            }
        }
        samples.changed_at.is_some_and(|at| now.duration_since(at) < QUIET_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_recent_local_requests_count() {
        let requests = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&requests);
        let load = ApplicationLoad::new(move || counter.load(Ordering::Relaxed));
        let busy_after = async |new_requests, time| {
            requests.fetch_add(new_requests, Ordering::Relaxed);
            tokio::time::advance(time).await;
            load.is_busy()
        };
        assert!(!busy_after(0, SAMPLE_INTERVAL).await);
        assert!(!busy_after(5, Duration::from_secs(60)).await);
        assert!(busy_after(1, SAMPLE_INTERVAL).await);
        assert!(busy_after(0, QUIET_AFTER / 2).await);
        assert!(!busy_after(0, QUIET_AFTER / 2).await);
        load.set_cluster_busy(true);
        assert!(load.is_busy());
    }
}
