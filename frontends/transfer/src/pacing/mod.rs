//! Keeps transfers out of the applications' way, and within their bandwidth limits.
//!
//! On an idle cluster a transfer has many large requests in flight. While applications are busy it *yields*: the
//! worker has one *lane* for every few devices of the pool, and each lane sends one small request at a time and rests
//! after it. So an application's request rarely queues behind one, and never for long. The rest is bounded, so a
//! transfer always makes progress.

mod application_load;
mod background_threads;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use pflex_sdc::block::{ByteRange, IoError};
use tokio::sync::{Mutex, MutexGuard, Semaphore};
use tokio::task::JoinError;
use tokio::time::{Instant, sleep, sleep_until};

pub use application_load::ApplicationLoad;

/// Maximum requests in flight of one transfer.
const MAX_IN_FLIGHT: usize = 64;
/// The size of a yielding request. A device serves it in about the time of a few 4 KiB requests.
const YIELDING_REQUEST_BYTES: u64 = 64 << 10;
/// After a yielding request, its lane rests for this many times its latency.
const REST_FACTOR: u32 = 9;
/// The longest rest, which sets the minimum rate of a yielding worker.
const MAX_REST: Duration = Duration::from_millis(50);
/// A yielding request that takes this long is stuck, as in a full pool, and no longer holds up other transfers.
const STUCK_AFTER: Duration = Duration::from_secs(1);
/// How often a request that waits for its turn checks whether it still has to yield.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Unused bandwidth is carried over for this long, which evens out the timer's granularity.
const BANDWIDTH_CREDIT: Duration = Duration::from_millis(100);

/// Paces one transfer. Clones share its limits.
#[derive(Clone)]
pub struct Pacer(Arc<Shared>);

struct Shared {
    load: ApplicationLoad,
    bytes_per_second: AtomicU64,
    is_urgent: AtomicBool,
    in_flight: Semaphore,
    /// The time up to which the bandwidth has been spent.
    spent_until: Mutex<Instant>,
}

impl Pacer {
    /// Creates a pacer with a bandwidth limit; 0 means none.
    pub fn new(load: ApplicationLoad, bytes_per_second: u64) -> Self {
        Self(Arc::new(Shared {
            load,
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

    /// Whether the transfer currently yields to applications.
    pub fn is_yielding(&self) -> bool {
        !self.is_urgent() && self.0.load.is_busy()
    }

    /// Runs CPU-bound work on a blocking thread, which has the lowest priority while the transfer yields.
    pub async fn cpu<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        joined(background_threads::spawn(self.is_yielding(), work).await).await
    }

    /// Like [`cpu`](Self::cpu), for work that delivers its own result.
    pub fn spawn_cpu(&self, work: impl FnOnce() + Send + 'static) {
        drop(background_threads::spawn(self.is_yielding(), work));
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

    /// Covers `range` with paced calls of `request`, and returns their results in order. Must run as a task of its own:
    /// a future that is not polled would keep the turn from other transfers.
    pub(crate) async fn run<T, F: Future<Output = Result<T, IoError>>>(
        &self,
        range: ByteRange,
        pool_devices: usize,
        request: impl Fn(ByteRange) -> F,
    ) -> Result<Vec<T>, IoError> {
        let _permit = self.0.in_flight.acquire().await.expect("the semaphore is never closed");
        self.spend_bandwidth(range.length.0).await;
        let (mut offset, end) = (range.offset.0, range.end().0);
        let (mut results, mut turn) = (Vec::new(), None);
        while offset < end {
            turn = self.wait_for_turn(turn, pool_devices).await;
            let length = if turn.is_some() { YIELDING_REQUEST_BYTES.min(end - offset) } else { end - offset };
            let started = Instant::now();
            let mut request = std::pin::pin!(request(ByteRange::new(offset, length)));
            let result = tokio::select! {
                result = &mut request => result,
                () = async { sleep(STUCK_AFTER).await }, if turn.is_some() => {
                    turn = None;
                    request.await
                }
            };
            if let Some(next_turn) = &mut turn {
                **next_turn = Instant::now() + (started.elapsed() * REST_FACTOR).min(MAX_REST);
            }
            results.push(result?);
            offset += length;
        }
        Ok(results)
    }

    /// Returns a lane's turn once its rest is over, or `None` as soon as the transfer need not yield.
    async fn wait_for_turn<'a>(
        &'a self,
        held: Option<MutexGuard<'a, Instant>>,
        pool_devices: usize,
    ) -> Option<MutexGuard<'a, Instant>> {
        let mut turn = std::pin::pin!(async {
            let turn = match held {
                Some(turn) => turn,
                None => self.0.load.lane(pool_devices).lock().await,
            };
            sleep_until(*turn).await;
            turn
        });
        while self.is_yielding() {
            if let Ok(turn) = tokio::time::timeout(RECHECK_INTERVAL, &mut turn).await {
                return self.is_yielding().then_some(turn);
            }
        }
        None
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
    const LATENCY: Duration = Duration::from_millis(1);

    /// Moves 8 MiB concurrently, and returns the time taken and the size of the largest request.
    async fn transfer(pacer: &Pacer) -> (Duration, u64) {
        transfer_on(pacer, 3).await
    }

    async fn transfer_on(pacer: &Pacer, devices: usize) -> (Duration, u64) {
        let started = Instant::now();
        let request = |range: ByteRange| async move {
            sleep(LATENCY).await;
            Ok(range.length.0)
        };
        let results = join_all((0..8).map(|nth| pacer.run(ByteRange::new(nth * MIB, MIB), devices, request))).await;
        let sizes: Vec<u64> = results.into_iter().flat_map(Result::unwrap).collect();
        assert_eq!(sizes.iter().sum::<u64>(), 8 * MIB);
        (started.elapsed(), sizes.into_iter().max().unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_yields_only_while_applications_are_busy_and_it_is_not_urgent() {
        let load = ApplicationLoad::default();
        let pacer = Pacer::new(load.clone(), 0);
        assert_eq!(transfer(&pacer).await, (LATENCY, MIB));

        load.set_cluster_busy(true);
        let (took, largest) = transfer(&pacer).await;
        let requests = (8 * MIB / YIELDING_REQUEST_BYTES) as u32;
        assert_eq!(largest, YIELDING_REQUEST_BYTES);
        assert_eq!(took, LATENCY * (requests + (requests - 1) * REST_FACTOR));
        assert!(transfer_on(&pacer, 12).await.0 < took / 3, "a larger pool has more lanes");

        let become_urgent = async {
            sleep(LATENCY * 5).await;
            pacer.set_urgent(true);
        };
        let ((took, largest), ()) = tokio::join!(transfer(&pacer), become_urgent);
        assert!(took <= RECHECK_INTERVAL + LATENCY && largest == MIB, "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_bandwidth_limit_also_applies_to_an_urgent_transfer() {
        let pacer = Pacer::new(ApplicationLoad::default(), 2 * MIB);
        pacer.set_urgent(true);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(transfer(&pacer).await.0, Duration::from_millis(3_500) - BANDWIDTH_CREDIT + LATENCY);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stuck_request_does_not_hold_up_other_transfers() {
        let load = ApplicationLoad::default();
        load.set_cluster_busy(true);
        let (stuck, other) = (Pacer::new(load.clone(), 0), Pacer::new(load, 0));
        tokio::select! {
            biased;
            _ = stuck.run(ByteRange::new(0, MIB), 3, |_| std::future::pending::<Result<(), IoError>>()) => unreachable!(),
            (took, _) = transfer(&other) => assert!(took > STUCK_AFTER),
        }
    }
}
