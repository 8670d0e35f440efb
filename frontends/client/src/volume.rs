//! An open volume. Its asynchronous requests are in a [`Queue`].

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use pflex_sdc::{
    block::{Export, ExportInfo, Payload},
    engine::qos_and_stats_backend::MeteredBackend,
};
use tokio::task::{JoinHandle, coop::unconstrained};

use crate::{Completion, Error, Request, client::Shared, queue::Queue};

/// An application's handle on an open volume. Dropping it waits for its outstanding IO requests.
#[derive(Debug)]
pub struct Volume<T: Send> {
    export: Export<MeteredBackend>,
    queue: Arc<Queue<T>>,
    /// Serves the queue, from the first submission on.
    task: OnceLock<JoinHandle<()>>,
    client: Shared,
}

impl<T: Send> Volume<T> {
    pub(crate) fn new(export: Export<MeteredBackend>, client: Shared) -> Self {
        Self { export, queue: Arc::new(Queue::new()), task: OnceLock::new(), client }
    }

    /// Returns the volume's size and properties as of when it was opened.
    pub const fn info(&self) -> &ExportInfo {
        &self.export.info
    }

    /// Carries out one request on this thread.
    ///
    /// # Errors
    /// Those of the blocking calls in `include/pflex.h`.
    pub fn execute(&self, request: Request) -> Result<Payload, Error> {
        self.check(&request)?;
        self.block_on(request.execute(&*self.export.backend))
    }

    /// Queues a request. It is sent by [`send`](Self::send), by the next call that waits, or by the standby thread.
    ///
    /// # Errors
    /// When the request is invalid or the queue is full. There is no completion then.
    pub fn submit(&self, request: Request, tag: T) -> Result<(), Error>
    where
        T: 'static,
    {
        self.check(&request)?;
        if let Some(task) = self.queue.submit(request, tag)? {
            self.client.driver.wake(task);
        }
        // The bounds of the queue limit a turn of the task. Those of the runtime would split its batches.
        let serve = || unconstrained(Arc::clone(&self.queue).serve(Arc::clone(&self.export.backend)));
        self.task.get_or_init(|| self.client.driver.spawn(serve()));
        Ok(())
    }

    /// Sends the submitted IO requests to the servers, as far as that is possible without sleeping.
    pub fn send(&self) {
        self.client.driver.run_queued();
    }

    /// Waits until `min` submitted IO requests have completed or the timeout passes, and returns up to `max`.
    pub fn poll(&self, min: usize, max: usize, timeout: Option<Duration>) -> Vec<Completion<T>> {
        if let Some(at_hand) = self.queue.lock().take(min.max(1), max) {
            return at_hand;
        }
        let enough = self.completions(min, max);
        let taken = match timeout {
            _ if min == 0 || timeout == Some(Duration::ZERO) => {
                self.client.driver.run_ready();
                None
            }
            Some(timeout) => self.block_on(async { tokio::time::timeout(timeout, enough).await.ok() }),
            None => Some(self.block_on(enough)),
        };
        taken.or_else(|| self.queue.lock().take(0, max)).unwrap_or_default()
    }

    /// Waits until `min` submitted IO requests have completed, and returns up to `max`. Cancel-safe.
    pub async fn completions(&self, min: usize, max: usize) -> Vec<Completion<T>> {
        self.queue.wait_for(|state| state.take(min, max)).await
    }

    /// Runs the engine on this thread until `future` is done, which may use tokio's sockets and timers, and
    /// [`completions`](Self::completions), but no other method that does IO.
    pub fn block_on<R: Send>(&self, future: impl Future<Output = R> + Send) -> R {
        self.client.driver.block_on(future)
    }

    fn check(&self, request: &Request) -> Result<(), Error> {
        self.client.check_running()?;
        if self.export.ended.is_cancelled() {
            let name = &self.info().name;
            let why = format!(
                "the handle of {name} is no longer valid: the volume was unmapped, or unflushed writes were lost; \
                 open it again"
            );
            return Err(Error::new(libc::ESHUTDOWN, why));
        }
        request.check(self.info())
    }
}

impl<T: Send> Drop for Volume<T> {
    fn drop(&mut self) {
        let task = self.task.take();
        self.block_on(async {
            self.queue.wait_for(|state| (state.running == 0).then_some(())).await;
            // The task shares the backend, which counts as a connection.
            if let Some(task) = task {
                task.abort();
                drop(task.await);
            }
        });
    }
}
