//! The progress and problems of the worker's jobs, replications and peers, which each poll reports to the leader.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use pflex_proto::ids::SdcId;
use pflex_proto::pb::{Divergence, TransferProgress, WorkerPoll, WorkerStatus};
use tokio::time::Instant;

/// A transfer's rate is the average over about this time.
const RATE_WINDOW: Duration = Duration::from_secs(5);
/// Problems can quote a remote server, and must not make the poll large.
const MAX_PROBLEM_BYTES: usize = 1024;

/// What a status describes, with its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// A backup job.
    Job(u64),
    /// A replication.
    Replication(u64),
    /// The link to a peer.
    Peer(u64),
}

/// The statuses of one worker. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct StatusBoard(Arc<Mutex<BTreeMap<Subject, Weak<Mutex<State>>>>>);

/// The status of one subject. It is reported until its last clone is dropped.
#[derive(Clone, Debug, Default)]
pub struct Status(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    progress: Option<Progress>,
    problem: String,
    divergence: Option<Divergence>,
    without_primary: Vec<Vec<u8>>,
}

#[derive(Debug)]
struct Progress {
    done: u64,
    total: Option<u64>,
    /// `done` at the start or at recent reports, oldest first. Never empty.
    samples: VecDeque<(Instant, u64)>,
}

impl StatusBoard {
    /// Returns the subject's status, which is new and empty unless another holder still has it.
    pub fn register(&self, subject: Subject) -> Status {
        let mut statuses = lock(&self.0);
        let status = Status(statuses.get(&subject).and_then(Weak::upgrade).unwrap_or_default());
        statuses.insert(subject, Arc::downgrade(&status.0));
        status
    }

    /// Builds the request of the next poll.
    pub fn poll(&self, sdc: SdcId, digest: u64) -> WorkerPoll {
        let mut poll = WorkerPoll { sdc_id: sdc.0, digest, ..WorkerPoll::default() };
        lock(&self.0).retain(|subject, state| {
            let Some(state) = state.upgrade() else { return false };
            let (list, id) = match *subject {
                Subject::Job(id) => (&mut poll.jobs, id),
                Subject::Replication(id) => (&mut poll.replications, id),
                Subject::Peer(id) => (&mut poll.peers, id),
            };
            let mut state = lock(&state);
            let progress = state.progress.as_mut().map(|progress| progress.report(Instant::now()));
            let problem = state.problem.clone();
            let without_primary = state.without_primary.clone();
            list.push(WorkerStatus { id, progress, problem, divergence: state.divergence, without_primary });
            true
        });
        poll
    }
}

impl Status {
    /// Starts to report a transfer that has already moved `done` bytes.
    pub fn start_progress(&self, done: u64, total: Option<u64>) {
        lock(&self.0).progress = Some(Progress::new(done, total));
    }

    /// Counts bytes that the running transfer has moved.
    pub fn advance(&self, bytes: u64) {
        if let Some(progress) = &mut lock(&self.0).progress {
            progress.done = progress.done.saturating_add(bytes);
        }
    }

    /// Sets the progress of a transfer that counts for itself, and starts to report it if necessary.
    pub fn set_progress(&self, done: u64, total: Option<u64>) {
        let mut state = lock(&self.0);
        match &mut state.progress {
            Some(progress) if progress.done <= done => (progress.done, progress.total) = (done, total),
            other => *other = Some(Progress::new(done, total)),
        }
    }

    /// Stops reporting progress.
    pub fn end_progress(&self) {
        lock(&self.0).progress = None;
    }

    /// Returns the bytes that the running transfer has moved; 0 if there is none.
    pub fn done_bytes(&self) -> u64 {
        lock(&self.0).progress.as_ref().map_or(0, |progress| progress.done)
    }

    /// Reports why the subject waits or is retrying.
    pub fn set_problem(&self, problem: impl Into<String>) {
        lock(&self.0).problem = shortened(problem.into());
    }

    /// Withdraws the problem.
    pub fn clear_problem(&self) {
        lock(&self.0).problem.clear();
    }

    /// Reports the bytes written on each side of a split brain.
    pub fn set_divergence(&self, divergence: Option<Divergence>) {
        lock(&self.0).divergence = divergence;
    }

    /// Reports the UUIDs of the standbys for which a peer is not the primary.
    pub fn set_without_primary(&self, uuids: Vec<Vec<u8>>) {
        lock(&self.0).without_primary = uuids;
    }
}

impl Progress {
    fn new(done: u64, total: Option<u64>) -> Self {
        Self { done, total, samples: VecDeque::from([(Instant::now(), done)]) }
    }

    fn report(&mut self, now: Instant) -> TransferProgress {
        self.samples.push_back((now, self.done));
        while self.samples.get(1).is_some_and(|(at, _)| now.duration_since(*at) >= RATE_WINDOW) {
            self.samples.pop_front();
        }
        let (since, before) = self.samples[0];
        let seconds = now.duration_since(since).as_secs_f64().max(0.1);
        let bytes_per_second = ((self.done - before) as f64 / seconds) as u64;
        let total_bytes = self.total.map(|total| total.max(self.done));
        TransferProgress { done_bytes: self.done, total_bytes, bytes_per_second }
    }
}

/// Truncates a message for the MDMs to [`MAX_PROBLEM_BYTES`].
pub(crate) fn shortened(mut message: String) -> String {
    let end = (0..=MAX_PROBLEM_BYTES).rfind(|end| message.is_char_boundary(*end));
    message.truncate(end.unwrap_or_default());
    message
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_status_reports_its_recent_rate_until_it_is_dropped() {
        let board = StatusBoard::default();
        let status = board.register(Subject::Job(7));
        status.start_progress(1_000_000, None);
        let mut rates = Vec::new();
        for second in 0..20 {
            tokio::time::advance(Duration::from_secs(1)).await;
            status.advance(if second < 10 { 100 } else { 300 });
            rates.push(board.poll(SdcId(1), 0).jobs[0].progress.unwrap().bytes_per_second);
        }
        assert_eq!((rates[0], rates[9], rates[19]), (100, 100, 300));
        status.set_problem("é".repeat(MAX_PROBLEM_BYTES));
        assert_eq!(board.poll(SdcId(1), 0).jobs[0].problem.len(), MAX_PROBLEM_BYTES);
        drop(status);
        assert_eq!(board.poll(SdcId(1), 0).jobs, []);
    }
}
