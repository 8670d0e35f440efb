//! Background work that ends when the operation that started it is dropped.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures::FutureExt as _;
use tokio::{sync::oneshot, task::JoinHandle};

use crate::{Error, Result};

/// Runs a CPU-bound job on some other thread.
pub type Spawner = Arc<dyn Fn(Box<dyn FnOnce() + Send>) + Send + Sync>;

/// A spawned task that is aborted on drop. Unlike a plain future in a buffered stream, it keeps running while the
/// stream's consumer waits for something else.
pub(crate) struct Task<T>(JoinHandle<Result<T>>);

impl<T: Send + 'static> Task<T> {
    pub(crate) fn spawn(future: impl Future<Output = Result<T>> + Send + 'static) -> Self {
        Self(tokio::spawn(future))
    }

    /// Runs blocking file IO, which cannot be aborted once it has started.
    pub(crate) fn blocking(job: impl FnOnce() -> Result<T> + Send + 'static) -> Self {
        Self(tokio::task::spawn_blocking(job))
    }
}

impl<T> Future for Task<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<T>> {
        self.0.poll_unpin(context).map(|joined| match joined.map_err(tokio::task::JoinError::try_into_panic) {
            Ok(result) => result,
            Err(Ok(panic)) => std::panic::resume_unwind(panic),
            Err(Err(_)) => Err(shutting_down()),
        })
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A bounded number of tasks without results.
pub(crate) struct TaskWindow {
    tasks: VecDeque<Task<()>>,
    limit: usize,
}

impl TaskWindow {
    pub(crate) fn new(limit: usize) -> Self {
        Self { tasks: VecDeque::new(), limit }
    }

    /// Starts `future`, after waiting for the oldest task if the window is full.
    pub(crate) async fn push(&mut self, future: impl Future<Output = Result<()>> + Send + 'static) -> Result<()> {
        self.drain_to(self.limit - 1).await?;
        self.tasks.push_back(Task::spawn(future));
        Ok(())
    }

    /// Waits for all tasks.
    pub(crate) async fn drain(&mut self) -> Result<()> {
        self.drain_to(0).await
    }

    /// Waits for the oldest task. Returns whether there was one.
    pub(crate) async fn finish_oldest(&mut self) -> Result<bool> {
        let Some(task) = self.tasks.pop_front() else { return Ok(false) };
        task.await.map(|()| true)
    }

    async fn drain_to(&mut self, length: usize) -> Result<()> {
        while self.tasks.len() > length {
            self.finish_oldest().await?;
        }
        Ok(())
    }
}

/// Runs `job` through `spawner`, or on tokio's blocking threads. A job that was cancelled while queued is skipped.
pub(crate) async fn compute<T: Send + 'static>(
    spawner: Option<&Spawner>,
    job: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let Some(spawner) = spawner else { return Task::blocking(job).await };
    let (sender, receiver) = oneshot::channel();
    spawner(Box::new(move || {
        if !sender.is_closed() {
            let _ = sender.send(job());
        }
    }));
    receiver.await.map_err(|_| shutting_down())?
}

fn shutting_down() -> Error {
    Error::transient("the transfer was interrupted because its threads have stopped")
}
