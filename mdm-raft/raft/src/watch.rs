//! Reading watch channels without keeping their lock.
//!
//! The receivers of tokio and openraft return a read lock, which lives to the end of a `match` or of an arm of
//! `select!`. A thread that reads the channel again meanwhile queues behind a waiting writer, and the writer waits for
//! the first lock: both stop for ever. The writer is the Raft thread, so the whole member stops.
//!
//! Everything here returns copies. The crate's `clippy.toml` forbids the methods that return the lock everywhere else.

use openraft::{alias::WatchReceiverOf, async_runtime::watch::WatchReceiver as _};
use tokio::sync::watch::{Receiver, error::RecvError};

use crate::openraft_types::TypeConfig;

/// The receiving end of a watch channel that returns copies, so that no caller holds the channel's lock.
#[derive(Clone, Debug)]
pub struct Watched<T>(Receiver<T>);

impl<T> From<Receiver<T>> for Watched<T> {
    fn from(receiver: Receiver<T>) -> Self {
        Self(receiver)
    }
}

#[expect(clippy::disallowed_methods, reason = "the lock is held only for a copy")]
impl<T: Clone> Watched<T> {
    /// Returns a copy of the watch channel's current value.
    pub fn get(&self) -> T {
        self.0.borrow().clone()
    }

    /// Returns the watch channel's current value, which [`changed`](Self::changed) will not report again.
    pub fn get_and_update(&mut self) -> T {
        self.0.borrow_and_update().clone()
    }

    /// Waits for a value that was not seen yet. Cancel-safe.
    ///
    /// # Errors
    /// When the sender is gone.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        self.0.changed().await
    }

    /// Waits until the value meets a condition, which is evaluated without the lock. Cancel-safe.
    ///
    /// # Errors
    /// When the sender is gone and its last value does not meet it.
    pub async fn wait_for(&mut self, condition: impl Fn(&T) -> bool) -> Result<T, RecvError> {
        loop {
            let value = self.get_and_update();
            if condition(&value) {
                return Ok(value);
            }
            self.changed().await?;
        }
    }
}

/// Copies a part out of openraft's metrics. `part` runs under the lock; as a plain function it captures nothing that
/// could take the lock again.
#[expect(clippy::disallowed_methods, reason = "the lock is held only for a copy")]
pub(crate) fn pick<T: Send + Sync, Part>(metrics: &WatchReceiverOf<TypeConfig, T>, part: fn(&T) -> Part) -> Part {
    part(&metrics.borrow_watched())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With tokio's own receiver, which keeps the read lock, either `send_replace` in this test would deadlock.
    #[tokio::test]
    async fn neither_a_condition_nor_its_result_blocks_the_sender() {
        let (sender, receiver) = tokio::sync::watch::channel(0);
        let mut watched = Watched::from(receiver);
        let found = watched.wait_for(|value| sender.send_replace(value + 1) == 2).await;
        sender.send_replace(7);
        assert_eq!((found.unwrap(), watched.get()), (2, 7));

        drop(sender);
        assert_eq!(watched.wait_for(|value| *value == 7).await.unwrap(), 7);
        assert!(watched.wait_for(|value| *value == 8).await.is_err());
    }
}
