//! The rollback check: restricts a restarted member's part in elections until its log is known to be complete (safety
//! rule S18).
//!
//! The member's files may be stale (a restored VM snapshot or disk). It has then lost entries that it acknowledged, and
//! together with a member that never had them it could form a majority that overwrites them. It cannot detect this
//! alone, but every call from an SDS or client carries the highest revision that the caller has seen, and the log is
//! committed that far. So a restarted member collects these revisions before it requests or grants votes. While it
//! lacks a reported entry, it neither stands for election nor votes for a candidate that lacks the entry too.
//!
//! A leader's commit index is better evidence, and may be the only evidence. The check then lasts until this member has
//! applied what the leader had committed.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

/// How long a restarted MDM waits, before voting, for servers to report the newest revision that they have seen. Those
/// that start with the MDMs call within a second or two; others may stay down, and the cluster needs a leader without
/// them.
const REPORT_WAIT: Duration = Duration::from_secs(3);
/// How long a restarted MDM waits for servers' revisions before voting if its state lists no servers. The state may
/// just not have caught up with the Raft log yet, which takes milliseconds.
const REPORT_WAIT_WITHOUT_SERVERS: Duration = Duration::from_millis(500);

/// Maximum number of servers whose reported revisions a restarted MDM tracks, and so the most that are waited for
/// during [`REPORT_WAIT`].
const MAX_TRACKED_SERVERS: usize = 256;

/// The state of a restarted MDM's check that its Raft log was not rolled back. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct RollbackCheck(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// The startup check for a rolled-back Raft log has ended. Atomic because every client call reads it, for the life
    /// of the process.
    ended: AtomicBool,
    evidence: Mutex<Evidence>,
}

#[derive(Debug)]
struct Evidence {
    since: Instant,
    /// The restarted MDM is still collecting the revisions that servers have seen, so no vote may be granted.
    is_collecting: bool,
    servers: BTreeSet<String>,
    /// The highest Raft log index that a server or client has reported seeing to this restarted MDM.
    seen_index: u64,
    /// The highest Raft commit index that this restarted MDM has received from a leader.
    committed: u64,
    /// The first commit index that a leader reported for an entry of its own term. Only such an index is sure to cover
    /// everything that earlier leaders committed.
    complete_at: Option<u64>,
}

impl RollbackCheck {
    /// Starts the check that a restarted MDM's Raft log was not rolled back.
    pub(crate) fn new(now: Instant) -> Self {
        let evidence = Evidence {
            since: now,
            is_collecting: true,
            servers: BTreeSet::new(),
            seen_index: 0,
            committed: 0,
            complete_at: None,
        };
        Self(Arc::new(Shared { ended: AtomicBool::new(false), evidence: Mutex::new(evidence) }))
    }

    /// Ends the startup check for a rolled-back Raft log, because the log is complete or no member has the missing
    /// entries.
    pub(crate) fn end(&self) {
        self.0.ended.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.0.ended.load(Ordering::Relaxed)
    }

    /// Records that `caller` has seen Raft log index `index`, to detect a rollback of this MDM's log.
    pub(crate) fn record_seen_index(&self, caller: &str, index: u64) {
        let mut evidence = self.evidence();
        evidence.seen_index = evidence.seen_index.max(index);
        // Only SDSs count towards the majority of reports that a restarted MDM waits for, because their number is
        // known. A client's index is used all the same.
        if caller.starts_with("sds ")
            && evidence.servers.len() < MAX_TRACKED_SERVERS
            && !evidence.servers.contains(caller)
        {
            evidence.servers.insert(caller.to_owned());
        }
    }

    /// Records a leader's commit index. `is_own_term` means that the entry is of the leader's own term.
    pub(crate) fn record_leader_commit(&self, committed: u64, is_own_term: bool) {
        if self.has_ended() {
            return;
        }
        let mut evidence = self.evidence();
        evidence.committed = evidence.committed.max(committed);
        if is_own_term {
            evidence.complete_at.get_or_insert(committed);
        }
    }

    /// Whether `applied` covers the leader's first own commit and every index that callers reported.
    pub(crate) fn is_log_complete(&self, applied: Option<u64>) -> bool {
        let evidence = self.evidence();
        evidence.complete_at.is_some_and(|entry| applied.unwrap_or(0) >= entry.max(evidence.seen_index))
    }

    /// Whether this MDM must keep waiting for servers to report their newest revision before it takes part in
    /// elections. The wait ends on timeout, or once a majority of the `servers` SDSs has reported, since most SDSs have
    /// seen any committed entry.
    pub(crate) fn is_collecting(&self, now: Instant, servers: usize) -> bool {
        let mut evidence = self.evidence();
        let timeout = if servers == 0 { REPORT_WAIT_WITHOUT_SERVERS } else { REPORT_WAIT };
        let enough = (servers / 2 + 1).min(MAX_TRACKED_SERVERS);
        evidence.is_collecting = evidence.servers.len() < enough && now.duration_since(evidence.since) < timeout;
        evidence.is_collecting
    }

    /// Whether this MDM, whose log ends at `last`, must refuse its vote to a candidate whose log ends at `theirs`.
    pub(crate) fn must_refuse_vote(&self, last: Option<u64>, theirs: Option<u64>) -> bool {
        let is_collecting = self.evidence().is_collecting;
        !self.has_ended()
            && (is_collecting || self.missing_index(last).is_some_and(|entry| theirs.unwrap_or(0) < entry))
    }

    /// Returns the highest index known to be committed, if the startup rollback check is running and a Raft log that
    /// ends at `last` lacks it.
    pub(crate) fn missing_index(&self, last: Option<u64>) -> Option<u64> {
        let evidence = self.evidence();
        let committed = evidence.seen_index.max(evidence.committed);
        (!self.has_ended() && last.unwrap_or(0) < committed).then_some(committed)
    }

    fn evidence(&self) -> MutexGuard<'_, Evidence> {
        self.0.evidence.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_collected_until_most_servers_called_or_the_timeout() {
        let start = Instant::now();
        let check = RollbackCheck::new(start);
        assert!(check.is_collecting(start, 3));
        check.record_seen_index("sds s1", 5);
        check.record_seen_index("sds s1", 5);
        assert!(check.is_collecting(start, 3), "a repeated caller counts once");
        assert!(!check.is_collecting(start + REPORT_WAIT, 3));
        check.record_seen_index("sds s2", 7);
        assert!(!check.is_collecting(start, 3));
        let check = RollbackCheck::new(start);
        assert!(check.is_collecting(start, 0), "the state may not have caught up yet");
        assert!(!check.is_collecting(start + REPORT_WAIT_WITHOUT_SERVERS, 0), "there are no servers to wait for");
    }

    #[test]
    fn a_reported_index_is_missing_until_the_log_has_it() {
        let start = Instant::now();
        let last = Some(6);
        let check = RollbackCheck::new(start);
        assert!(check.must_refuse_vote(last, Some(9)), "no caller has reported yet");
        assert_eq!(check.missing_index(None), None);
        check.record_seen_index("sds s1", 7);
        check.record_seen_index("sdc c1", 5);
        assert!(check.is_collecting(start, 2), "a client is no server");
        assert!(!check.is_collecting(start, 1));
        assert_eq!(
            (check.missing_index(last), check.missing_index(None), check.missing_index(Some(7))),
            (Some(7), Some(7), None)
        );
        assert!(
            check.must_refuse_vote(last, last)
                && !check.must_refuse_vote(last, Some(7))
                && !check.must_refuse_vote(Some(7), last)
        );
        check.end();
        assert!(check.missing_index(last).is_none() && !check.must_refuse_vote(last, last));
    }

    #[test]
    fn the_check_ends_only_when_the_log_reaches_the_leaders_commit() {
        let check = RollbackCheck::new(Instant::now());
        check.record_leader_commit(7, false);
        assert!(!check.is_log_complete(Some(7)), "the leader does not know yet whether there is more");
        check.record_leader_commit(9, true);
        assert!(!check.is_log_complete(Some(8)) && check.is_log_complete(Some(9)));
        check.record_seen_index("sds s1", 12);
        assert!(!check.is_log_complete(Some(11)), "it is not the newest leader");
    }
}
