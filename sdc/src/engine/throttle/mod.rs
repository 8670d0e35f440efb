//! Throttles the requests of a mapping to its IOPS and bandwidth limits.
//!
//! Scheduling decisions are in [`token_bucket_fair_queue`], which reads no clock; this module adds the lock, the timer
//! and the waiting. Without limits a request costs one atomic read. Volumes share no state here, so one never delays
//! another; the connections of a volume get equal shares of its limits. The queue is bounded by each connection's
//! in-flight limit.

pub mod token_bucket_fair_queue;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pflex_common::map::Limits;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use self::token_bucket_fair_queue::{Cost, Lane, Queue, QueuePosition};

/// The IOPS and bandwidth limiter of one mapped volume.
#[derive(Debug)]
pub struct Throttle {
    state: Mutex<State>,
    limited: AtomicBool,
    changed: Notify,
    started: Instant,
    runtime: tokio::runtime::Handle,
    delayed: AtomicU64,
    delayed_us: AtomicU64,
}

#[derive(Debug)]
struct State {
    queue: Queue<oneshot::Sender<()>>,
    next_lane: u64,
    /// Whether the task that releases queued requests is running. It runs while the queue is not empty.
    pumping: bool,
}

/// On drop, records a request's delay, and removes it from the QoS queue in case its future was cancelled.
struct QueueGuard<'a> {
    throttle: &'a Throttle,
    position: QueuePosition,
    began: Instant,
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        self.throttle.state().queue.cancel(self.position);
        self.throttle.delayed_us.fetch_add(self.began.elapsed().as_micros() as u64, Ordering::Relaxed);
    }
}

impl Throttle {
    /// Creates a volume's QoS throttle without limits. Its timers run on the current tokio runtime.
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(State { queue: Queue::default(), next_lane: 1, pumping: false }),
            limited: AtomicBool::new(false),
            changed: Notify::new(),
            started: Instant::now(),
            runtime: tokio::runtime::Handle::current(),
            delayed: AtomicU64::new(0),
            delayed_us: AtomicU64::new(0),
        })
    }

    /// Changes the volume's IOPS and bandwidth limits, also for requests that are already queued.
    pub fn set(&self, limits: Limits) {
        let mut state = self.state();
        if state.queue.limits() != limits {
            state.queue.set(limits, self.now());
            self.limited.store(limits != Limits::default(), Ordering::Release);
            drop(state);
            self.changed.notify_one();
        }
    }

    /// Returns the mapped volume's current IOPS and bandwidth limits.
    pub fn limits(&self) -> Limits {
        self.state().queue.limits()
    }

    /// Whether the mapped volume has an IOPS or bandwidth limit.
    pub fn is_limited(&self) -> bool {
        self.limited.load(Ordering::Acquire)
    }

    /// Allocates a fair-queueing lane for a new connection. Release it with [`Self::close_lane`].
    pub fn open_lane(&self) -> Lane {
        let mut state = self.state();
        state.next_lane += 1;
        Lane(state.next_lane)
    }

    /// Releases the fair-queueing state (lane) that a closed connection had in the volume's QoS throttle.
    pub fn close_lane(&self, lane: Lane) {
        self.state().queue.close_lane(lane);
    }

    /// Waits until the limits admit a request. Cancel-safe: a cancelled request consumes no budget.
    pub async fn admit(self: &Arc<Self>, lane: Lane, cost: Cost) {
        if !self.is_limited() {
            return;
        }
        let (queue_guard, passed) = {
            let mut state = self.state();
            let now = self.now();
            if state.queue.try_admit(lane, cost, now) {
                return;
            }
            let (sender, passed) = oneshot::channel();
            let position = state.queue.enqueue(lane, cost, sender);
            if !state.pumping {
                state.pumping = true;
                self.runtime.spawn(Arc::clone(self).pump());
            }
            (QueueGuard { throttle: self, position, began: Instant::now() }, passed)
        };
        self.delayed.fetch_add(1, Ordering::Relaxed);
        // The throttle drops the wake-up sender unused only with the `QueueGuard`, so this wait cannot fail.
        let _ = passed.await;
        drop(queue_guard);
    }

    /// Returns the total number of IO requests that the IOPS or bandwidth limit has delayed.
    pub fn delayed(&self) -> u64 {
        self.delayed.load(Ordering::Relaxed)
    }

    /// Returns the total delay of all requests. A queued request is added when it is admitted or cancelled.
    pub fn total_delay(&self) -> Duration {
        Duration::from_micros(self.delayed_us.load(Ordering::Relaxed))
    }

    /// Returns the number of IO requests that are waiting for the IOPS or bandwidth limit.
    pub fn waiting(&self) -> usize {
        self.state().queue.len()
    }

    /// Releases throttled IO requests as the QoS limits allow, until the queue is empty.
    async fn pump(self: Arc<Self>) {
        loop {
            let next = {
                let mut state = self.state();
                let now = self.now();
                while let Some(passed) = state.queue.pop_due(now) {
                    // Waking the throttled request fails only if it is being cancelled concurrently.
                    let _ = passed.send(());
                }
                match state.queue.next_at() {
                    Some(next) => next,
                    None => {
                        state.pumping = false;
                        return;
                    }
                }
            };
            tokio::select! {
                () = tokio::time::sleep_until(self.started + next) => {}
                () = self.changed.notified() => {}
            }
        }
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPERATION: Cost = Cost { operations: 1, bytes: 4096 };

    async fn passes(throttle: &Arc<Throttle>, lane: Lane, count: u32) -> Duration {
        let began = Instant::now();
        for _ in 0..count {
            throttle.admit(lane, OPERATION).await;
        }
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_limit_holds_is_counted_and_changes_at_once() {
        let throttle = Throttle::new();
        let lane = throttle.open_lane();
        assert_eq!(passes(&throttle, lane, 10_000).await, Duration::ZERO, "no limit");
        throttle.set(Limits { iops: 100, bandwidth: 0 });
        let took = passes(&throttle, lane, 300).await;
        assert!(took > Duration::from_millis(2_800) && took < Duration::from_millis(3_100), "{took:?}");
        assert!(throttle.delayed() > 250 && throttle.total_delay() <= took);
        throttle.set(Limits { iops: 0, bandwidth: 4096 * 1_000 });
        let took = passes(&throttle, lane, 3_000).await;
        assert!(took > Duration::from_millis(2_800) && took < Duration::from_millis(3_200), "{took:?}");

        // A request that faces a long delay proceeds as soon as the limit is lifted.
        throttle.set(Limits { iops: 0, bandwidth: 1 });
        throttle.admit(lane, OPERATION).await;
        let waiting = tokio::spawn({
            let throttle = Arc::clone(&throttle);
            async move { throttle.admit(lane, OPERATION).await }
        });
        while throttle.waiting() == 0 {
            tokio::task::yield_now().await;
        }
        throttle.set(Limits::default());
        waiting.await.unwrap();
        assert_eq!(throttle.waiting(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_request_consumes_no_budget() {
        let throttle = Throttle::new();
        let cancelled_lane = throttle.open_lane();
        let waiting_lane = throttle.open_lane();
        throttle.set(Limits { iops: 10, bandwidth: 0 });
        passes(&throttle, waiting_lane, 5).await;
        for _ in 0..100 {
            let admission = throttle.admit(cancelled_lane, OPERATION);
            let _ = tokio::time::timeout(Duration::from_millis(1), admission).await;
        }
        assert_eq!(throttle.waiting(), 0);
        let took = passes(&throttle, waiting_lane, 10).await;
        assert!(took < Duration::from_millis(1_200), "{took:?}");
    }
}
