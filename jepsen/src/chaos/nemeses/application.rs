//! An application that writes and reads every chunk of its client's own volume in turn, and times each request.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use crate::{
    chaos::nemeses::steps::STEP_TIMEOUT,
    cluster::{Cluster, ClusterError, Process},
    nbd::NbdClient,
};

/// Enough to touch every pair of servers.
const CHUNKS: u64 = 64;
const PAUSE: Duration = Duration::from_millis(10);
/// A client that is not served waits until the network heals.
const IO_TIMEOUT: Duration = Duration::from_secs(600);

/// Its thread ends after it is dropped.
pub(super) struct Application {
    progress: Arc<Mutex<Progress>>,
    thread: JoinHandle<()>,
}

struct Progress {
    operations: u64,
    /// When the present request began, or when the waits were reset.
    since: Instant,
    longest: Duration,
    failure: Option<String>,
}

impl Application {
    pub(super) fn start(cluster: &Cluster, name: &str, client: Process) -> Result<Self, ClusterError> {
        let volume = format!("{name}-{client}");
        let address = cluster.nbd_address(client.index);
        cluster.expect(&format!("volume create {volume} --size {CHUNKS}MiB"), &[])?;
        cluster.expect(&format!("volume map {volume} {client}"), &[])?;
        let open = || {
            let opened = NbdClient::open(address.clone(), &volume, IO_TIMEOUT);
            opened.map_err(|error| ClusterError::Unexpected(format!("cannot open {volume}: {error}")))
        };
        let mut disk = cluster.wait_while_running(STEP_TIMEOUT, open)?;
        let progress = Progress { operations: 0, since: Instant::now(), longest: Duration::ZERO, failure: None };
        let progress = Arc::new(Mutex::new(progress));
        let shared = Arc::downgrade(&progress);
        let thread = thread::spawn(move || {
            for nth in 0.. {
                let result = step(&mut disk, nth);
                let Some(progress) = shared.upgrade() else { return };
                let mut progress = progress.lock().unwrap_or_else(PoisonError::into_inner);
                progress.longest = progress.longest.max(progress.since.elapsed());
                progress.operations = nth + 1;
                progress.since = Instant::now();
                progress.failure = result.err();
                if progress.failure.is_some() {
                    return;
                }
            }
        });
        Ok(Self { progress, thread })
    }

    /// Waits for the last request.
    pub(super) fn end(self) {
        drop(self.progress);
        self.thread.join().expect("an application does not panic");
    }

    pub(super) fn reset(&self) {
        let mut progress = self.progress();
        progress.since = Instant::now();
        progress.longest = Duration::ZERO;
    }

    pub(super) fn operations(&self) -> u64 {
        self.progress().operations
    }

    /// Whether every chunk has been written and read since there were `mark` operations.
    pub(super) fn has_passed_since(&self, mark: u64) -> bool {
        self.operations() > mark + 2 * CHUNKS
    }

    pub(super) fn longest_wait(&self) -> Duration {
        let progress = self.progress();
        progress.longest.max(progress.since.elapsed())
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.progress().failure.clone()
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An even step writes a block, and the next one reads it back.
fn step(disk: &mut NbdClient, nth: u64) -> Result<(), String> {
    let offset = (nth / 2 % CHUNKS) << 20;
    let written = (nth / 2).to_le_bytes().repeat(512);
    let mut read = vec![0; 4_096];
    if nth.is_multiple_of(2) {
        thread::sleep(PAUSE);
        return disk.write(offset, &written, true).map_err(|error| format!("a write failed: {error}"));
    }
    disk.read(offset, &mut read).map_err(|error| format!("a read failed: {error}"))?;
    if read == written { Ok(()) } else { Err(format!("a read at {offset} missed the write before it")) }
}
