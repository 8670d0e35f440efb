//! Serializes the calls for each volume or snapshot, and runs each to completion.
//!
//! Kubernetes cancels a slow call and repeats it. Cancelling must not interrupt `mkfs` or the wait for fencing, so the
//! work continues in a task. The repeated call waits for that task, and then finds nothing left to do.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tonic::Status;

use crate::server::run_to_completion;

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
        let locked_work = async move {
            let _guard = guard;
            work.await
        };
        let result = run_to_completion(locked_work).await;
        result.map_err(|error| Status::internal(format!("the operation on {key} was interrupted: {error}")))?
    }

    fn lock_of(&self, key: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(key).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(key.to_owned(), Arc::downgrade(&lock));
        lock
    }
}

#[cfg(test)]
mod tests {
    use futures::{future::join_all, poll};
    use tokio::sync::oneshot;
    use tonic::Code;

    use super::*;

    /// The names of the operations that have finished, in order.
    #[derive(Clone, Default)]
    struct Finished(Arc<Mutex<Vec<&'static str>>>);

    impl Finished {
        /// Returns work that finishes after `before`.
        async fn after(self, before: impl Future, name: &'static str) -> Result<(), Status> {
            before.await;
            self.0.lock().unwrap().push(name);
            Ok(())
        }

        async fn at_once(self, name: &'static str) -> Result<(), Status> {
            self.after(async {}, name).await
        }
    }

    /// Lets the call and all tasks of this single-threaded runtime get as far as they can.
    async fn assert_waits(mut call: impl Future + Unpin) {
        for _ in 0..10 {
            assert!(poll!(&mut call).is_pending());
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn calls_with_one_key_run_in_order_and_do_not_delay_other_keys() {
        let operations = Operations::default();
        let finished = Finished::default();
        let (release, released) = oneshot::channel();
        let mut first = Box::pin(operations.run("a", finished.clone().after(released, "first")));
        let mut later = ["second", "third"].map(|name| Box::pin(operations.run("a", finished.clone().at_once(name))));
        assert!(poll!(&mut first).is_pending());
        for call in &mut later {
            assert_waits(call).await;
        }
        operations.run("b", finished.clone().at_once("other")).await.unwrap();
        release.send(()).unwrap();
        assert!(join_all(later.into_iter().rev()).await.iter().all(Result::is_ok));
        first.await.unwrap();
        assert_eq!(*finished.0.lock().unwrap(), ["other", "first", "second", "third"]);
    }

    #[tokio::test]
    async fn a_cancelled_call_finishes_if_it_has_started_and_never_starts_otherwise() {
        let operations = Operations::default();
        let finished = Finished::default();
        let (release, released) = oneshot::channel();
        assert!(poll!(Box::pin(operations.run("a", finished.clone().after(released, "started")))).is_pending());
        assert!(poll!(Box::pin(operations.run("a", finished.clone().at_once("waiting")))).is_pending());
        let mut repeated = Box::pin(operations.run("a", finished.clone().at_once("repeated")));
        assert_waits(&mut repeated).await;
        operations.run("b", finished.clone().at_once("other")).await.unwrap();
        release.send(()).unwrap();
        repeated.await.unwrap();
        assert_eq!(*finished.0.lock().unwrap(), ["other", "started", "repeated"]);
    }

    #[tokio::test]
    async fn a_panic_fails_the_call_and_releases_the_key() {
        let operations = Operations::default();
        let failed = operations.run::<()>("a", async { panic!("planted") }).await.unwrap_err();
        assert_eq!(failed.code(), Code::Internal);
        assert_eq!(operations.run("a", async { Ok(7) }).await.unwrap(), 7);
    }

    #[tokio::test]
    async fn finished_calls_leave_no_locks_behind() {
        let operations = Operations::default();
        for key in 0..100 {
            operations.run(&key.to_string(), async { Ok(()) }).await.unwrap();
        }
        assert!(operations.0.lock().unwrap().len() <= 1);
    }
}
