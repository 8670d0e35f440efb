//! A bounded queue from the producers of spans or log records to the exporter. Producers never block on it.
//!
//! A producer takes no long-held lock, and wakes the exporter at most once per batch. When the queue is full, new items
//! are dropped and counted, so a slow or absent collector costs a fixed amount of memory.

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering::Relaxed},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    time::Duration,
};

use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::telemetry::{env_settings::Batching, metrics::Counter};

/// A bounded queue of spans or log records that the telemetry exporter drains in batches.
pub(in crate::telemetry) struct Queue<T> {
    sender: SyncSender<T>,
    /// The receiving end of the telemetry queue. Only the exporter thread locks it.
    receiver: Mutex<Receiver<T>>,
    waiting: AtomicUsize,
    full_batch: Notify,
    batching: Batching,
    dropped: Counter,
}

impl<T> Queue<T> {
    /// Creates a telemetry export queue. `dropped` counts the spans or log records that did not fit.
    pub(super) fn new(batching: Batching, dropped: Counter) -> Self {
        let (sender, receiver) = sync_channel(batching.queue);
        let waiting = AtomicUsize::new(0);
        let full_batch = Notify::new();
        Self { sender, receiver: Mutex::new(receiver), waiting, full_batch, batching, dropped }
    }

    /// Queues a span or log record for export, or drops it if the queue is full.
    pub(in crate::telemetry) fn put(&self, item: T) {
        // Count the item before queuing it, so that the telemetry exporter's decrement cannot underflow.
        let before = self.waiting.fetch_add(1, Relaxed);
        if self.sender.try_send(item).is_err() {
            self.waiting.fetch_sub(1, Relaxed);
            self.dropped.increment();
        } else if before + 1 == self.batching.batch {
            self.full_batch.notify_one();
        }
    }

    /// Returns the number of spans or log records dropped because the export queue was full.
    #[cfg(test)]
    pub(super) fn dropped(&self) -> u64 {
        self.dropped.get()
    }

    /// Returns the number of spans or log records that wait for export.
    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        // A batch that is being taken is still counted although its slots are free again, so wait for the lock.
        let _between_batches = self.receiver.lock().unwrap();
        self.waiting.load(Relaxed)
    }

    /// Waits for a full batch or the batching interval, and returns at most one batch. Returns `None` once `stop` is
    /// cancelled and the queue is empty.
    pub(super) async fn batch(&self, stop: &CancellationToken) -> Option<Vec<T>> {
        loop {
            if !stop.is_cancelled() && self.waiting.load(Relaxed) < self.batching.batch {
                self.pause(self.batching.interval, stop).await;
            }
            let batch = self.take_batch();
            if !batch.is_empty() {
                return Some(batch);
            }
            if stop.is_cancelled() {
                return None;
            }
        }
    }

    async fn pause(&self, max: Duration, stop: &CancellationToken) {
        tokio::select! {
            () = self.full_batch.notified() => {}
            () = tokio::time::sleep(max) => {}
            () = stop.cancelled() => {}
        }
    }

    fn take_batch(&self) -> Vec<T> {
        let receiver = self.receiver.lock().unwrap_or_else(PoisonError::into_inner);
        let batch: Vec<_> = receiver.try_iter().take(self.batching.batch).collect();
        self.waiting.fetch_sub(batch.len(), Relaxed);
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::metrics::Registry;

    crate::instruments! {
        /// Metrics used only by these tests.
        table TABLE of "test";

        /// Items dropped because the queue was full.
        DROPPED: Counter = "pflex.test.dropped", "{item}", [];
    }

    fn queue(interval: Duration) -> Queue<usize> {
        assert_eq!(TABLE.instruments.len(), 1);
        Queue::new(Batching { queue: 10, batch: 4, interval }, Registry::new().series(&DROPPED, []))
    }

    #[tokio::test]
    async fn a_full_batch_is_taken_at_once_and_the_rest_at_the_end() {
        let queue = queue(Duration::from_secs(3_600));
        let stop = CancellationToken::new();
        (0..6).for_each(|item| queue.put(item));
        assert_eq!(queue.batch(&stop).await, Some(vec![0, 1, 2, 3]));
        stop.cancel();
        assert_eq!((queue.batch(&stop).await, queue.batch(&stop).await), (Some(vec![4, 5]), None));
    }

    #[tokio::test]
    async fn a_partial_batch_is_taken_after_the_interval() {
        let queue = queue(Duration::from_millis(50));
        let stop = CancellationToken::new();
        let began = tokio::time::Instant::now();
        queue.put(7);
        assert_eq!(queue.batch(&stop).await, Some(vec![7]));
        assert!(began.elapsed() >= Duration::from_millis(50));
    }

    #[tokio::test]
    async fn what_does_not_fit_is_dropped_and_counted() {
        let queue = queue(Duration::from_millis(1));
        let stop = CancellationToken::new();
        (0..1_000).for_each(|item| queue.put(item));
        assert_eq!(queue.dropped(), 990);
        stop.cancel();
        let mut taken = Vec::new();
        while let Some(batch) = queue.batch(&stop).await {
            taken.extend(batch);
        }
        assert_eq!(taken, (0..10).collect::<Vec<_>>());
        queue.put(1);
        assert_eq!(queue.waiting(), 1);
    }
}
