//! Request timeouts. They run only while the connection's oldest request is unanswered: resending requests that merely
//! wait their turn at a busy device would add to its load.

use std::time::Duration;

use pflex_proto::ids::VolumeId;
use tokio::time::Instant;

use super::{AttemptError, ConnectionFault, LinkState};
use crate::engine::link::window::Slot;

/// A request without a reply for this long is reported as stalled. Shorter than the request timeout.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);

/// Tracks whether the device works through the connection's requests.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The oldest unanswered request at the last tick.
    oldest: Option<u64>,
    /// When that request was last found to have ended.
    advanced_at: Option<Instant>,
}

impl Progress {
    /// Records a reply to a request that was given up. Later requests still wait behind those.
    pub(super) fn on_late_reply(&mut self, request_id: u64, now: Instant) {
        if self.oldest.is_some_and(|oldest| request_id < oldest) {
            self.advanced_at = Some(now);
        }
    }
}

impl LinkState {
    /// Returns the send time of the oldest overdue request and the volumes with overdue requests, or `None` if there
    /// are none.
    pub(in crate::engine::link) fn overdue(&self, now: Instant) -> Option<(Instant, Vec<VolumeId>)> {
        let sent = self.sent.values().map(|sent| (sent.at, sent.submission.request.auth.volume()));
        let opening =
            self.sessions.iter().filter_map(|(volume, session)| Some((session.opening.as_ref()?.at, *volume)));
        let (times, mut volumes): (Vec<_>, Vec<_>) =
            sent.chain(opening).filter(|(at, _)| now.duration_since(*at) >= OVERDUE_AFTER).unzip();
        volumes.sort_unstable();
        volumes.dedup();
        Some((times.into_iter().min()?, volumes))
    }

    /// Handles request timeouts: retires all sent requests of an affected volume and forces a new session (safety rule
    /// S9).
    ///
    /// # Errors
    /// If opening a session has timed out, which means that the device is hung.
    pub(in crate::engine::link) fn tick(&mut self, now: Instant) -> Result<(), ConnectionFault> {
        self.window.prune();
        if self.progress.oldest.is_some() && self.progress.oldest != self.oldest_request() {
            self.progress.advanced_at = Some(now);
        }
        let advanced_at = self.progress.advanced_at;
        let stalled_for = |at: Instant| now.duration_since(at.max(advanced_at.unwrap_or(at)));
        // The device may be holding these for a snapshot or a move, which must not stop other volumes.
        let stalled = self.sent.values_mut().filter(|sent| stalled_for(sent.at) >= OVERDUE_AFTER);
        stalled.filter_map(|sent| sent.submission.slot.as_mut()).for_each(Slot::release_shared);
        let late = |at| stalled_for(at) >= self.request_timeout;
        if self.sessions.values().filter_map(|session| session.opening.as_ref()).any(|opening| late(opening.at)) {
            return Err(ConnectionFault::OpenTimeout);
        }
        let mut volumes: Vec<_> =
            self.sent.values().filter(|sent| late(sent.at)).map(|sent| sent.submission.request.auth.volume()).collect();
        volumes.sort_unstable();
        volumes.dedup();
        if !volumes.is_empty() {
            // A request's deadline starts at its first failure, so those behind the stalled ones must fail too.
            for unsent in self.window.remove(|_| true) {
                unsent
                    .complete(Err(AttemptError::Unreachable("it did not answer earlier requests in time".to_owned())));
            }
        }
        for volume in volumes {
            self.retire(volume);
            // Makes the next request open a new IO session, which fences the old requests before any is resent.
            if let Some(session) = self.sessions.get_mut(&volume) {
                session.opened = None;
            }
        }
        self.progress.oldest = self.oldest_request();
        Ok(())
    }

    fn oldest_request(&self) -> Option<u64> {
        let opening = self.sessions.values().filter_map(|session| Some(session.opening.as_ref()?.request_id));
        self.sent.keys().copied().chain(opening).min()
    }
}
