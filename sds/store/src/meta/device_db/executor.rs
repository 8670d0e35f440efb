//! Where the database's blocking work runs.

use std::sync::Arc;

#[cfg(any(test, feature = "testing"))]
use crate::meta::{Batch, Table};
use crate::{device::thread_pool::IoThreadPool, error::MetaError, meta::MetaStore};

/// Threads that read rows, which is also the number of reads that can wait for the disk at once. On a large
/// device nearly every random request needs one, so this limits its rate.
const READER_THREADS: usize = 16;

type Job = Box<dyn FnOnce() + Send>;

/// Runs commits in order on one thread, and reads on others.
pub(super) enum Executor {
    Threads {
        writer: IoThreadPool<Job>,
        readers: IoThreadPool<Job>,
    },
    /// Runs each job when a simulated database completes a commit or a read, so that the test decides the order.
    #[cfg(any(test, feature = "testing"))]
    Simulated(Arc<dyn MetaStore>),
}

impl Executor {
    /// Starts the threads, unless the server's database is a simulated one.
    #[cfg_attr(not(any(test, feature = "testing")), expect(unused_variables, reason = "only tests simulate"))]
    pub(super) fn start(server: Option<&Arc<dyn MetaStore>>) -> Result<Self, MetaError> {
        #[cfg(any(test, feature = "testing"))]
        if let Some(server) = server.filter(|server| server.is_simulated()) {
            return Ok(Self::Simulated(Arc::clone(server)));
        }
        let start = |name, threads| {
            IoThreadPool::start(name, threads, |job: Job| job())
                .map_err(|error| MetaError { message: error.to_string() })
        };
        Ok(Self::Threads { writer: start("meta-write", 1)?, readers: start("meta-read", READER_THREADS)? })
    }

    pub(super) fn write(&self, job: impl FnOnce() + Send + 'static) {
        match self {
            Self::Threads { writer, .. } => writer.push(Box::new(job)),
            #[cfg(any(test, feature = "testing"))]
            Self::Simulated(server) => server.commit(Default::default(), Batch::default(), Box::new(|_| job())),
        }
    }

    /// Runs `read`, and passes its result to `done`.
    pub(super) fn read<T: Send + 'static>(
        &self,
        is_fast: bool,
        read: impl FnOnce() -> T + Send + 'static,
        done: impl FnOnce(T) + Send + 'static,
    ) {
        match self {
            Self::Threads { readers, .. } if is_fast => readers.push_short(Box::new(|| done(read()))),
            Self::Threads { readers, .. } => readers.push(Box::new(|| done(read()))),
            #[cfg(any(test, feature = "testing"))]
            Self::Simulated(server) => {
                let row = read();
                server.get_async(Default::default(), Table::Notes, Vec::new(), Box::new(|_| done(row)));
            }
        }
    }
}
