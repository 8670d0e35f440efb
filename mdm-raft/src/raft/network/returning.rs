//! The rollback check: restricts a restarted member's part in elections until its log is known to be complete (S18).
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

/// The longest wait for reports from SDSs. Those that start with the MDMs call within a second or two; others may stay
/// down, and the cluster needs a leader without them.
const LISTENS: Duration = Duration::from_secs(3);
/// The wait if the state has no SDSs. It may just not have caught up with the log yet, which takes milliseconds.
const LISTENS_TO_NOBODY: Duration = Duration::from_millis(500);

/// Maximum number of distinct SDSs that are tracked, and so the most that are waited for during [`LISTENS`].
const MOST: usize = 256;

/// The state of the rollback check. Clones share it.
#[derive(Clone, Debug)]
pub(in crate::raft) struct Returning(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// The check has ended. Atomic because every client call reads it, for the life of the process.
    over: AtomicBool,
    heard: Mutex<Heard>,
}

#[derive(Debug)]
struct Heard {
    since: Instant,
    /// Reports are still being collected, so no vote may be granted.
    listens: bool,
    servers: BTreeSet<String>,
    /// The highest log index that a caller has reported.
    followed: u64,
    /// The highest commit index received from a leader.
    committed: u64,
    /// The first commit index that a leader reported for an entry of its own term. Only such an index is sure to cover
    /// everything that earlier leaders committed.
    whole_with: Option<u64>,
}

impl Returning {
    /// Starts the check.
    pub(in crate::raft) fn new(now: Instant) -> Self {
        let heard =
            Heard { since: now, listens: true, servers: BTreeSet::new(), followed: 0, committed: 0, whole_with: None };
        Self(Arc::new(Shared { over: AtomicBool::new(false), heard: Mutex::new(heard) }))
    }

    /// Ends the check, because the log is complete or no member has the missing entries.
    pub(in crate::raft) fn end(&self) {
        self.0.over.store(true, Ordering::Relaxed);
    }

    pub(in crate::raft) fn is_over(&self) -> bool {
        self.0.over.load(Ordering::Relaxed)
    }

    /// Records that `caller` has seen log index `followed`.
    pub(in crate::raft) fn hear(&self, caller: &str, followed: u64) {
        let mut heard = self.heard();
        heard.followed = heard.followed.max(followed);
        // Only SDSs count towards the majority, because their number is known. A client's index is used all the same.
        if caller.starts_with("sds ") && heard.servers.len() < MOST && !heard.servers.contains(caller) {
            heard.servers.insert(caller.to_owned());
        }
    }

    /// Records a leader's commit index. `own` means that the entry is of the leader's own term.
    pub(in crate::raft) fn led(&self, committed: u64, own: bool) {
        if self.is_over() {
            return;
        }
        let mut heard = self.heard();
        heard.committed = heard.committed.max(committed);
        if own {
            heard.whole_with.get_or_insert(committed);
        }
    }

    /// Whether `applied` covers the leader's first own commit and every index that callers reported.
    pub(in crate::raft) fn is_whole(&self, applied: Option<u64>) -> bool {
        let heard = self.heard();
        heard.whole_with.is_some_and(|entry| applied.unwrap_or(0) >= entry.max(heard.followed))
    }

    /// Whether this member must keep waiting for reports before it takes part in elections. The wait ends on timeout,
    /// or once a majority of the `servers` SDSs has reported, since most SDSs have seen any committed entry.
    pub(in crate::raft) fn listens(&self, now: Instant, servers: usize) -> bool {
        let mut heard = self.heard();
        let patience = if servers == 0 { LISTENS_TO_NOBODY } else { LISTENS };
        let enough = (servers / 2 + 1).min(MOST);
        heard.listens = heard.servers.len() < enough && now.duration_since(heard.since) < patience;
        heard.listens
    }

    /// Whether this member, whose log ends at `last`, must refuse its vote to a candidate whose log ends at `theirs`.
    pub(in crate::raft) fn refuses(&self, last: Option<u64>, theirs: Option<u64>) -> bool {
        let listens = self.heard().listens;
        !self.is_over() && (listens || self.lacks(last).is_some_and(|entry| theirs.unwrap_or(0) < entry))
    }

    /// Returns the highest index known to be committed, if the check is running and a log that ends at `last` lacks it.
    pub(in crate::raft) fn lacks(&self, last: Option<u64>) -> Option<u64> {
        let heard = self.heard();
        let committed = heard.followed.max(heard.committed);
        (!self.is_over() && last.unwrap_or(0) < committed).then_some(committed)
    }

    fn heard(&self) -> MutexGuard<'_, Heard> {
        self.0.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_listens_until_most_servers_have_spoken_or_its_patience_ends() {
        let start = Instant::now();
        let returning = Returning::new(start);
        assert!(returning.listens(start, 3));
        returning.hear("sds s1", 5);
        returning.hear("sds s1", 5);
        assert!(returning.listens(start, 3), "the same one again says nothing new");
        assert!(!returning.listens(start + LISTENS, 3));
        returning.hear("sds s2", 7);
        assert!(!returning.listens(start, 3));
        let returning = Returning::new(start);
        assert!(returning.listens(start, 0), "the state may know of servers in a moment");
        assert!(!returning.listens(start + LISTENS_TO_NOBODY, 0), "nobody is there to listen to");
    }

    #[test]
    fn what_was_followed_is_lacking_until_the_log_has_it() {
        let (start, last) = (Instant::now(), Some(6));
        let returning = Returning::new(start);
        assert!(returning.refuses(last, Some(9)), "nobody has spoken yet");
        assert_eq!(returning.lacks(None), None);
        returning.hear("sds s1", 7);
        returning.hear("sdc c1", 5);
        assert!(returning.listens(start, 2), "a client is no server");
        assert!(!returning.listens(start, 1));
        assert_eq!((returning.lacks(last), returning.lacks(None), returning.lacks(Some(7))), (Some(7), Some(7), None));
        assert!(
            returning.refuses(last, last) && !returning.refuses(last, Some(7)) && !returning.refuses(Some(7), last)
        );
        returning.end();
        assert!(returning.lacks(last).is_none() && !returning.refuses(last, last));
    }

    #[test]
    fn a_leader_is_only_the_end_of_it_when_the_log_has_all_that_it_had() {
        let returning = Returning::new(Instant::now());
        returning.led(7, false);
        assert!(!returning.is_whole(Some(7)), "the leader does not know yet whether there is more");
        returning.led(9, true);
        assert!(!returning.is_whole(Some(8)) && returning.is_whole(Some(9)));
        returning.hear("sds s1", 12);
        assert!(!returning.is_whole(Some(11)), "it is not the newest leader");
    }
}
