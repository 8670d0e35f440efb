//! Decides which thread runs the IO engine.
//!
//! The engine's tasks live in a runtime without threads of its own. A caller that waits runs them, so a request goes
//! from the application to the socket and back without waking another thread. Of several waiting callers one runs the
//! tasks for all.
//!
//! When no caller has waited for a while, a standby thread runs them until the next one waits. Retries, fencing and
//! token renewal therefore never depend on the application.

use std::{
    future::poll_fn,
    io,
    panic::resume_unwind,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    task::Waker,
    thread::{self, JoinHandle},
    time::Duration,
};

use futures::future::lazy;
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::Notify,
    task,
};

use crate::busy_poll;

/// How often the standby thread checks whether an application thread is running the IO engine. It takes over one to two
/// intervals after the last one has left.
const STANDBY_INTERVAL: Duration = Duration::from_millis(10);
/// Engine tasks that may run before a library call returns: enough for a full request queue and the connections that
/// send it.
const TASKS_PER_TURN: u32 = 4 * crate::MAX_DEPTH as u32;

#[derive(Debug)]
pub(crate) struct Driver {
    shared: Arc<Shared>,
    standby: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    runtime: Runtime,
    busy_poll: Duration,
    /// The number of application threads that are waiting in a library call, and so running the IO engine.
    waiting: AtomicUsize,
    /// An application thread has run the IO engine since the standby thread last checked.
    was_driven: AtomicBool,
    /// Tells the standby thread to stop running the IO engine, because an application thread takes over.
    recall: Notify,
    stopping: AtomicBool,
}

impl Driver {
    pub(crate) fn start(busy_poll: Duration) -> io::Result<Self> {
        let mut builder = Builder::new_current_thread();
        builder.event_interval(TASKS_PER_TURN).on_thread_park(move || busy_poll::before_sleep(busy_poll));
        let shared = Arc::new(Shared {
            runtime: builder.enable_all().build()?,
            busy_poll,
            waiting: AtomicUsize::new(0),
            was_driven: AtomicBool::new(false),
            recall: Notify::new(),
            stopping: AtomicBool::new(false),
        });
        let for_standby = Arc::clone(&shared);
        let standby = thread::Builder::new().name("pflex-standby".into()).spawn(move || for_standby.stand_by())?;
        Ok(Self { shared, standby: Some(standby) })
    }

    pub(crate) fn handle(&self) -> Handle {
        self.shared.runtime.handle().clone()
    }

    /// Runs the IO engine on the calling application thread until `future` is done.
    pub(crate) fn block_on<T: Send>(&self, future: impl Future<Output = T> + Send) -> T {
        // In an `atexit` handler or a static destructor, this thread no longer has the thread-locals that a runtime
        // needs.
        if Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed()) {
            let outcome = thread::scope(|scope| scope.spawn(|| self.drive(future)).join());
            return outcome.unwrap_or_else(|panic| resume_unwind(panic));
        }
        self.drive(future)
    }

    fn drive<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let mut waiting = None;
        self.shared.runtime.block_on(poll_fn(|context| {
            let outcome = future.as_mut().poll(context);
            // A call that completes at once runs no engine task, so it must not keep the standby thread from running
            // them.
            if outcome.is_pending() {
                waiting.get_or_insert_with(|| WaitGuard::begin(&self.shared));
                busy_poll::wait(context.waker());
            }
            outcome
        }))
    }

    /// Queues a task without running it. From outside the runtime that would cost a system call.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> task::JoinHandle<()> {
        self.block_on(lazy(|_| tokio::spawn(task)))
    }

    /// Wakes a task in the same way.
    pub(crate) fn wake(&self, task: Waker) {
        self.block_on(async { task.wake() });
    }

    /// Runs the queued tasks, and those that they wake. A plain yield would not do that while another thread is leaving
    /// the runtime.
    pub(crate) fn run_queued(&self) {
        self.block_on(async { drop(tokio::spawn(async {}).await) });
    }

    /// Runs the IO engine's queued tasks and handles its ready sockets, without sleeping.
    pub(crate) fn run_ready(&self) {
        self.block_on(async { drop(tokio::spawn(tokio::task::yield_now()).await) });
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.shared.stopping.store(true, SeqCst);
        self.shared.recall.notify_waiters();
        if let Some(standby) = self.standby.take() {
            standby.thread().unpark();
            drop(standby.join());
        }
    }
}

impl Shared {
    fn stand_by(&self) {
        loop {
            // Subscribe before the checks, so that no later request to hand the engine back is missed.
            let recalled = self.recall.notified();
            if self.stopping.load(SeqCst) {
                return;
            }
            if self.waiting.load(SeqCst) > 0 || self.was_driven.swap(false, SeqCst) {
                thread::park_timeout(STANDBY_INTERVAL);
            } else {
                self.runtime.block_on(recalled);
            }
        }
    }
}

/// Guard that counts an application thread as waiting in a library call.
struct WaitGuard<'a>(&'a Shared);

impl<'a> WaitGuard<'a> {
    fn begin(shared: &'a Shared) -> Self {
        shared.waiting.fetch_add(1, SeqCst);
        shared.recall.notify_waiters();
        Self(shared)
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        busy_poll::end(self.0.busy_poll);
        self.0.was_driven.store(true, SeqCst);
        self.0.waiting.fetch_sub(1, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn tasks_run_on_the_standby_thread_until_a_caller_waits_and_then_on_the_caller() {
        let driver = Driver::start(Duration::from_micros(100)).unwrap();
        let caller = thread::current().id();
        for _round in 0..3 {
            let (sender, receiver) = mpsc::channel();
            driver.spawn(async move { sender.send(thread::current().id()).unwrap() });
            assert_ne!(receiver.recv().unwrap(), caller);
            driver.block_on(async {
                let runner = async || tokio::spawn(async { thread::current().id() }).await.unwrap();
                while runner().await != caller {}
                tokio::time::sleep(3 * STANDBY_INTERVAL).await;
                assert_eq!(runner().await, caller);
            });
        }
    }

    #[test]
    fn calls_that_never_wait_do_not_starve_the_tasks() {
        let driver = Driver::start(Duration::from_micros(100)).unwrap();
        let (sender, receiver) = mpsc::channel();
        driver.run_queued();
        driver.spawn(async move { sender.send(()).unwrap() });
        while receiver.try_recv().is_err() {
            driver.block_on(async {});
        }
    }
}
