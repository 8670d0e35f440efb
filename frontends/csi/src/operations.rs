//! Runs the calls for one volume one after the other, and each to its end.
//!
//! Kubernetes cancels a slow call and repeats it. Cancelling must not interrupt `mkfs` or the wait for fencing, so the
//! work continues in a task. The repeated call waits for that task, and then finds nothing left to do.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tonic::Status;

/// The locks of the objects that have a running or waiting call.
#[derive(Debug, Default)]
pub(crate) struct Operations(Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>);

impl Operations {
    /// Runs `work` after the earlier calls with this key. Once started, it continues even if the caller gives up.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        key: &str,
        work: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let guard = self.lock_of(key).lock_owned().await;
        let task = tokio::spawn(async move {
            let _guard = guard;
            work.await
        });
        task.await.map_err(|error| Status::internal(format!("the operation on {key} was interrupted: {error}")))?
    }

    fn lock_of(&self, key: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(key).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(key.to_owned(), Arc::downgrade(&lock));
        lock
    }
}
