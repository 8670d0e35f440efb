//! Keeps transfers out of the applications' way, and within their bandwidth limits.
//!
//! The devices measure contention, and pause a transfer's requests in the SDC's engine unless it is urgent.

mod background_threads;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore, SemaphorePermit};
use tokio::task::JoinError;
use tokio::time::{Instant, sleep_until};

/// Maximum requests in flight of one transfer.
const MAX_IN_FLIGHT: usize = 64;
/// Unused bandwidth is carried over for this long, which evens out the timer's granularity.
const BANDWIDTH_CREDIT: Duration = Duration::from_millis(100);

/// Paces one transfer. Clones share its limits.
#[derive(Clone)]
pub struct Pacer(Arc<Shared>);

struct Shared {
    bytes_per_second: AtomicU64,
    is_urgent: AtomicBool,
    in_flight: Semaphore,
    /// The time up to which the bandwidth has been spent.
    spent_until: Mutex<Instant>,
}

impl Pacer {
    /// Creates a pacer with a bandwidth limit; 0 means none.
    pub fn new(bytes_per_second: u64) -> Self {
        Self(Arc::new(Shared {
            bytes_per_second: AtomicU64::new(bytes_per_second),
            is_urgent: AtomicBool::new(false),
            in_flight: Semaphore::new(MAX_IN_FLIGHT),
            spent_until: Mutex::new(Instant::now()),
        }))
    }

    /// Changes the bandwidth limit; 0 means none.
    pub fn set_bandwidth(&self, bytes_per_second: u64) {
        self.0.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// An urgent transfer never yields, because it has an objective to meet. Its bandwidth limit still applies.
    pub fn set_urgent(&self, urgent: bool) {
        self.0.is_urgent.store(urgent, Ordering::Relaxed);
    }

    /// Whether the transfer is urgent.
    pub fn is_urgent(&self) -> bool {
        self.0.is_urgent.load(Ordering::Relaxed)
    }

    /// Runs CPU-bound work on a blocking thread, which has a lower priority unless the transfer is urgent.
    pub async fn cpu<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        joined(background_threads::spawn(!self.is_urgent(), work).await).await
    }

    /// Like [`cpu`](Self::cpu), for work that delivers its own result.
    pub fn spawn_cpu(&self, work: impl FnOnce() + Send + 'static) {
        drop(background_threads::spawn(!self.is_urgent(), work));
    }

    /// Waits until the bandwidth limit allows `bytes` more.
    pub async fn spend_bandwidth(&self, bytes: u64) {
        if self.0.bytes_per_second.load(Ordering::Relaxed) == 0 {
            return;
        }
        let mut spent_until = self.0.spent_until.lock().await;
        if *spent_until > Instant::now() {
            sleep_until(*spent_until).await;
        }
        let rate = self.0.bytes_per_second.load(Ordering::Relaxed);
        let cost = if rate == 0 { Duration::ZERO } else { Duration::from_secs_f64(bytes as f64 / rate as f64) };
        *spent_until = Instant::now() - spent_until.elapsed().min(BANDWIDTH_CREDIT) + cost;
    }

    /// Waits until a request of `bytes` may start. It counts as in flight until the permit is dropped.
    pub(crate) async fn admit(&self, bytes: u64) -> SemaphorePermit<'_> {
        let permit = self.0.in_flight.acquire().await.expect("the semaphore is never closed");
        self.spend_bandwidth(bytes).await;
        permit
    }
}

/// Unwraps a task's result. Propagates its panic, and waits for ever if the runtime is shutting down.
pub(crate) async fn joined<T>(result: Result<T, JoinError>) -> T {
    match result.map_err(JoinError::try_into_panic) {
        Ok(value) => value,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        Err(Err(_cancelled)) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    const MIB: u64 = 1 << 20;

    #[tokio::test(start_paused = true)]
    async fn the_bandwidth_limit_also_applies_to_an_urgent_transfer() {
        let pacer = Pacer::new(2 * MIB);
        pacer.set_urgent(true);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let started = Instant::now();
        let _permits = join_all((0..8).map(|_| pacer.admit(MIB))).await;
        assert_eq!(started.elapsed(), Duration::from_millis(3_500) - BANDWIDTH_CREDIT);
    }
}
