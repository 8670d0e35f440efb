//! Between those who tell and the exporter: a queue that nobody waits for.
//!
//! Whoever puts something in takes no lock that is held for long, and wakes the exporter once a batch at most. When it is
//! full, what comes is dropped and counted, so a collector that is slow or gone costs a fixed amount of memory.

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

use crate::telemetry::{metrics::Counter, settings::Batching};

/// See the module.
pub(in crate::telemetry) struct Queue<T> {
    sender: SyncSender<T>,
    /// Only the exporter takes it.
    receiver: Mutex<Receiver<T>>,
    waiting: AtomicUsize,
    full_batch: Notify,
    batching: Batching,
    dropped: Counter,
}

impl<T> Queue<T> {
    /// `dropped` counts what did not fit.
    pub(super) fn new(batching: Batching, dropped: Counter) -> Self {
        let (sender, receiver) = sync_channel(batching.queue);
        let (waiting, full_batch) = (AtomicUsize::new(0), Notify::new());
        Self { sender, receiver: Mutex::new(receiver), waiting, full_batch, batching, dropped }
    }

    /// Takes it, or drops it.
    pub(in crate::telemetry) fn put(&self, item: T) {
        // Counted first: what the exporter takes must not make it fewer than none.
        let before = self.waiting.fetch_add(1, Relaxed);
        if self.sender.try_send(item).is_err() {
            self.waiting.fetch_sub(1, Relaxed);
            self.dropped.increment();
        } else if before + 1 == self.batching.batch {
            self.full_batch.notify_one();
        }
    }

    /// How many were dropped.
    #[cfg(test)]
    pub(super) fn dropped(&self) -> u64 {
        self.dropped.get()
    }

    /// How many wait to be sent.
    #[cfg(test)]
    pub(super) fn waiting(&self) -> usize {
        // While a batch is being taken it is still counted, although its places are free again.
        let _between_batches = self.receiver.lock().unwrap();
        self.waiting.load(Relaxed)
    }

    /// Waits until there is a full batch or the time has come, and takes at most a batch. None once `stop` was asked for and
    /// nothing is left.
    pub(super) async fn batch(&self, stop: &CancellationToken) -> Option<Vec<T>> {
        loop {
            if !stop.is_cancelled() && self.waiting.load(Relaxed) < self.batching.batch {
                self.pause(self.batching.every, stop).await;
            }
            let batch = self.take();
            if !batch.is_empty() {
                return Some(batch);
            }
            if stop.is_cancelled() {
                return None;
            }
        }
    }

    async fn pause(&self, most: Duration, stop: &CancellationToken) {
        tokio::select! {
            () = self.full_batch.notified() => {}
            () = tokio::time::sleep(most) => {}
            () = stop.cancelled() => {}
        }
    }

    fn take(&self) -> Vec<T> {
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
        /// For these tests.
        table TABLE of "test";

        /// What did not fit.
        DROPPED: Counter = "pflex.test.dropped", "{item}", [];
    }

    fn queue(every: Duration) -> Queue<usize> {
        assert_eq!(TABLE.instruments.len(), 1);
        Queue::new(Batching { queue: 10, batch: 4, every }, Registry::new().series(&DROPPED, []))
    }

    #[tokio::test]
    async fn a_full_batch_is_taken_at_once_and_the_rest_at_the_end() {
        let (queue, stop) = (queue(Duration::from_secs(3_600)), CancellationToken::new());
        (0..6).for_each(|item| queue.put(item));
        assert_eq!(queue.batch(&stop).await, Some(vec![0, 1, 2, 3]));
        stop.cancel();
        assert_eq!((queue.batch(&stop).await, queue.batch(&stop).await), (Some(vec![4, 5]), None));
    }

    #[tokio::test]
    async fn a_few_are_taken_when_their_time_has_come() {
        let (queue, stop) = (queue(Duration::from_millis(50)), CancellationToken::new());
        let began = tokio::time::Instant::now();
        queue.put(7);
        assert_eq!(queue.batch(&stop).await, Some(vec![7]));
        assert!(began.elapsed() >= Duration::from_millis(50));
    }

    #[tokio::test]
    async fn what_does_not_fit_is_dropped_and_counted() {
        let (queue, stop) = (queue(Duration::from_millis(1)), CancellationToken::new());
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
