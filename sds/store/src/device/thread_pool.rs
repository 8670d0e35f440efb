//! A thread pool with a bounded job queue. Each kind of IO has its own, so that a burst of reads never delays a journal
//! write.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, Condvar, Mutex, PoisonError},
    thread::{self, JoinHandle},
};

use super::{Completion, Op};

/// Maximum queued jobs per pool. A full queue blocks the data thread, and with it the leases of all its PGs, so only a
/// misbehaving caller may fill it. The clients' credit allows about 7,000 reads of one block. On a stalled disk it
/// lapses 8 times before the device is taken out of service.
const QUEUE_JOBS: usize = 1 << 17;

pub(super) type Job = (Op, Completion);

struct Queue<J> {
    state: Mutex<State<J>>,
    not_empty: Condvar,
    not_full: Condvar,
}

struct State<J> {
    jobs: VecDeque<J>,
    closed: bool,
    /// Workers waiting for a job; `blocked` counts blocked submitters. Both avoid needless wake-up system calls.
    idle: usize,
    blocked: usize,
}

/// A pool of threads for blocking IO. Dropping it finishes the queued jobs and joins the threads.
pub(crate) struct IoThreadPool<J = Job> {
    queue: Arc<Queue<J>>,
    threads: Vec<JoinHandle<()>>,
}

impl<J: Send + 'static> IoThreadPool<J> {
    pub(crate) fn start(
        name: &str,
        threads: usize,
        execute: impl Fn(J) + Send + Sync + Clone + 'static,
    ) -> io::Result<Self> {
        let queue = Arc::new(Queue {
            state: Mutex::new(State { jobs: VecDeque::new(), closed: false, idle: 0, blocked: 0 }),
            not_empty: Condvar::new(),
            not_full: Condvar::new(),
        });
        let mut lane = Self { queue: Arc::clone(&queue), threads: Vec::with_capacity(threads) };
        for number in 0..threads {
            let queue = Arc::clone(&queue);
            let execute = execute.clone();
            let body = move || {
                while let Some(job) = queue.next() {
                    execute(job);
                }
            };
            lane.threads.push(thread::Builder::new().name(format!("{name}-{number}")).spawn(body)?);
        }
        Ok(lane)
    }

    pub(crate) fn push(&self, job: J) {
        self.enqueue(job, false);
    }

    /// Queues a job that takes less time than waking a thread. If other jobs are queued, no thread is woken: the one
    /// that takes those jobs takes this one too. So if one of them turns out slow, this one waits for it.
    pub(crate) fn push_short(&self, job: J) {
        self.enqueue(job, true);
    }

    fn enqueue(&self, job: J, is_short: bool) {
        let mut state = self.queue.state.lock().unwrap_or_else(PoisonError::into_inner);
        while state.jobs.len() >= QUEUE_JOBS {
            state.blocked += 1;
            state = self.queue.not_full.wait(state).unwrap_or_else(PoisonError::into_inner);
            state.blocked -= 1;
        }
        let wakes = state.idle > 0 && (!is_short || state.jobs.is_empty());
        state.jobs.push_back(job);
        drop(state);
        if wakes {
            self.queue.not_empty.notify_one();
        }
    }
}

impl<J> Queue<J> {
    /// Blocks an IO thread until its next job. Returns `None` once the queue is closed and empty.
    fn next(&self) -> Option<J> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            if let Some(job) = state.jobs.pop_front() {
                let wakes = state.blocked > 0;
                drop(state);
                if wakes {
                    self.not_full.notify_one();
                }
                return Some(job);
            }
            if state.closed {
                return None;
            }
            state.idle += 1;
            state = self.not_empty.wait(state).unwrap_or_else(PoisonError::into_inner);
            state.idle -= 1;
        }
    }
}

impl<J> Drop for IoThreadPool<J> {
    fn drop(&mut self) {
        self.queue.state.lock().unwrap_or_else(PoisonError::into_inner).closed = true;
        self.queue.not_empty.notify_all();
        self.queue.not_full.notify_all();
        for thread in self.threads.drain(..) {
            // A completion may drop the device's last handle on a worker thread, which cannot join itself.
            if thread.thread().id() != thread::current().id() {
                drop(thread.join());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        RwLock,
        atomic::{AtomicUsize, Ordering},
    };

    use super::*;

    #[test]
    fn all_the_reads_that_a_stalled_disk_can_be_sent_are_queued_without_blocking() {
        const READS: usize = 8 * 7_168;
        let shared = Arc::new((RwLock::new(()), AtomicUsize::new(0)));
        let stall = shared.0.write().unwrap();
        let worker = Arc::clone(&shared);
        let read = move |()| {
            let _running = worker.0.read().unwrap();
            worker.1.fetch_add(1, Ordering::Relaxed);
        };
        let pool = IoThreadPool::start("test", 1, read).unwrap();
        let has_room = || pool.queue.state.lock().unwrap().jobs.len() < QUEUE_JOBS;
        let queued = (0..READS).take_while(|_| has_room()).map(|_| pool.push(())).count();
        drop(stall);
        drop(pool);
        assert_eq!((queued, shared.1.load(Ordering::Relaxed)), (READS, READS));
    }
}
