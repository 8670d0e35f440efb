//! Detects that the MDMs were rolled back to older files, from callers that have seen newer history (safety rule S18).
//!
//! Each component sends the newest history point that it has seen with every call. If the leader lacks that point, it
//! and enough members to elect it were started from older files. It refuses such callers, so that a cluster that forgot
//! their data cannot change it, and reports the problem in its status while they keep calling.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use pflex_mdm_core::state::{State, model::HistoryMatch};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::Revision,
    mdm_history_position::{HistoryPosition, LeadershipMark},
};
use tonic::{Status, codegen::http::HeaderMap};

use crate::api::Mdm;

/// The maximum number of tracked callers that have seen newer metadata than this MDM.
const MAX_TRACKED: usize = 64;
/// The maximum number of callers that the status lists as evidence of an MDM rollback.
const MAX_LISTED: usize = 4;
/// How long a caller that was refused for having seen newer metadata is remembered. It retries within seconds unless it
/// has found the right MDMs or exited.
const RETENTION: Duration = Duration::from_secs(10);

/// Compares the history that callers have seen with this MDM's.
#[derive(Clone)]
pub(crate) struct RollbackDetector {
    mdm: Mdm,
    /// The callers recently refused because they have seen metadata revisions that this MDM lacks.
    refused: Arc<Mutex<BTreeMap<String, (HistoryPosition, Instant)>>>,
    /// The newest caller's revision that was found in this MDM's history. Revisions up to it from the same leadership
    /// are accepted without locking the state, which may be busy applying.
    verified: Arc<Mutex<HistoryPosition>>,
    ahead: Arc<Ahead>,
}

/// The lowest revision beyond this MDM's log that a caller has seen, and when a caller first reported it.
#[derive(Default)]
struct Ahead(Mutex<Option<(Revision, Instant)>>);

/// Whether this MDM's metadata history contains the revision that a caller has seen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HistoryCheck {
    Present,
    /// The revision that the caller has seen is definitely missing: this MDM's files are older than the cluster.
    Missing,
    /// This MDM cannot tell yet whether it has the caller's revision; the caller should retry, here or at another MDM.
    Undecided,
}

impl RollbackDetector {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone(), refused: Arc::default(), verified: Arc::default(), ahead: Arc::default() }
    }

    fn refused(&self) -> MutexGuard<'_, BTreeMap<String, (HistoryPosition, Instant)>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn verified(&self) -> MutexGuard<'_, HistoryPosition> {
        self.verified.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_refusal(&self, who: &str, point: HistoryPosition, now: Instant) {
        let mut refused = self.refused();
        refused.retain(|_, (_, at)| now.duration_since(*at) < RETENTION);
        if refused.len() < MAX_TRACKED && refused.insert(who.to_owned(), (point, now)).is_none() {
            drop(refused);
            tracing::error!(
                caller = who,
                revision = %point.revision,
                "this MDM's files are older than the cluster: a caller has seen a revision of the cluster map \
                     that they lack; see `pflex cluster status`"
            );
        }
    }

    /// Returns the callers recently refused for having seen newer metadata than this MDM, with their revisions.
    fn recent_refusals(&self, now: Instant) -> Vec<(String, HistoryPosition)> {
        let refused = self.refused();
        let fresh = refused.iter().filter(|(_, (_, at))| now.duration_since(*at) < RETENTION);
        fresh.map(|(who, (point, _))| (who.clone(), *point)).collect()
    }

    /// Refuses a caller that has seen metadata revisions that this MDM lacks, a sign that the MDM's files were rolled
    /// back.
    pub(crate) fn check_caller_history(&self, headers: &HeaderMap) -> Result<(), Status> {
        let text = |key: &str| headers.get(key).and_then(|value| value.to_str().ok());
        let Some(point) =
            text(grpc_error_status::HISTORY_POSITION).and_then(|text| text.parse::<HistoryPosition>().ok())
        else {
            return Ok(());
        };
        let who = || text(grpc_error_status::CALLER).unwrap_or("somebody").chars().take(80).collect::<String>();
        if self.mdm.group().is_checking_rollback() && point.generation == self.mdm.group().generation() {
            self.mdm.group().record_seen_revision(&who(), point.revision);
        }
        let verified = *self.verified();
        let has_mark = point.leadership != LeadershipMark::default();
        if has_mark
            && (verified.generation, verified.leadership) == (point.generation, point.leadership)
            && point.revision <= verified.revision
        {
            return Ok(());
        }
        match self.check_history_point(&point) {
            HistoryCheck::Present => {
                if point.is_after(&verified) {
                    *self.verified() = point;
                }
                return Ok(());
            }
            HistoryCheck::Undecided => return Err(self.mdm.not_leader()),
            HistoryCheck::Missing => {}
        }
        let who = who();
        self.record_refusal(&who, point, Instant::now());
        let what = format!(
            "this MDM's files are older than the cluster: {who} has seen revision {}, which they lack (they \
                 are at {}); stop the MDM and put the current files back, or continue from these with `pflex \
                 cluster backup` and `pflex cluster restore`; if no files are left, use `pflex cluster restore \
                 --from-servers`",
            point.revision,
            self.mdm.read_local(State::revision)
        );
        Err(grpc_error_status::status(Reason::OlderHistory, what))
    }

    fn check_history_point(&self, point: &HistoryPosition) -> HistoryCheck {
        let (comparison, newest) = self
            .mdm
            .read_local(|state| (state.recovery().compare_history(point), state.recovery().newest_leadership()));
        match comparison {
            HistoryMatch::Contains => HistoryCheck::Present,
            // The histories diverged: a different leadership wrote this revision here, so the caller's can never
            // arrive.
            HistoryMatch::Diverged => HistoryCheck::Missing,
            HistoryMatch::Behind => {
                let last_log = self.mdm.group().status().last_log;
                if last_log.is_some_and(|last| point.revision.get() <= last) {
                    // The Raft log has an unapplied entry at the revision that the caller has seen. It is the caller's
                    // entry if the same leadership wrote both. But a leadership that began before this process started
                    // may have continued elsewhere while the files here were rolled back.
                    let began_since = newest.is_some_and(|newest| {
                        newest.mark == point.leadership && newest.from.get() > self.mdm.group().log_at_start()
                    });
                    return if began_since { HistoryCheck::Present } else { HistoryCheck::Undecided };
                }
                // A lagging member or a deposed leader may just not have the newest revisions yet. Only a leader that
                // a quorum confirms after the caller's report must have them (safety rule S27).
                let (revision, reported_at) = self.ahead.record(point.revision, last_log.unwrap_or(0), Instant::now());
                let is_missing = self.mdm.group().is_confirmed_since(reported_at)
                    && self.mdm.group().status().last_log.is_none_or(|last| last < revision.get());
                if is_missing { HistoryCheck::Missing } else { HistoryCheck::Undecided }
            }
        }
    }

    /// Returns a health reason if the MDMs' files are older than the metadata revisions that servers or clients have
    /// seen.
    pub(crate) fn missing_history(&self) -> Option<String> {
        if let Some(committed) = self.mdm.group().missing_committed_index() {
            return Some(format!(
                "the files of MDM {} are older than the cluster, which reached log entry {committed}; start \
                     the MDM that has the newer entries, or if it is gone for good, run `pflex cluster backup \
                     --stale FILE` and `pflex cluster restore FILE`",
                self.mdm.group().identity().node
            ));
        }
        let lacking = self
            .recent_refusals(Instant::now())
            .into_iter()
            .filter(|(_, point)| self.check_history_point(point) == HistoryCheck::Missing);
        let lacking: Vec<_> = lacking.collect();
        let newest = lacking.iter().map(|(_, point)| point.revision).max()?;
        let mut listed = lacking.iter().take(MAX_LISTED).map(|(who, _)| who.as_str()).collect::<Vec<_>>().join(", ");
        if lacking.len() > MAX_LISTED {
            listed = format!("{listed} and {} more", lacking.len() - MAX_LISTED);
        }
        Some(format!(
            "these MDMs' files are older than the cluster: they lack revision {newest}, seen by {listed}; those \
                 callers are refused and keep their data; stop these MDMs and put the current files back; if there \
                 are no newer files, run `pflex cluster backup FILE` and `pflex cluster restore FILE`; if the MDMs \
                 were initialised again, use `pflex cluster restore --from-servers`"
        ))
    }
}

impl Ahead {
    /// Records that a caller has seen `revision`, beyond a log that ends at `last_log`. Returns a revision in between
    /// and a time by which that one was committed.
    fn record(&self, revision: Revision, last_log: u64, now: Instant) -> (Revision, Instant) {
        let mut ahead = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let earlier = ahead.filter(|(earlier, _)| last_log < earlier.get() && *earlier <= revision);
        *ahead.insert(earlier.unwrap_or((revision, now)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_is_dated_by_the_first_report_that_the_log_still_lacks() {
        let ahead = Ahead::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let report = |revision, last_log, seconds| ahead.record(Revision(revision), last_log, at(seconds));
        assert_eq!(report(20, 10, 0), (Revision(20), at(0)));
        assert_eq!(report(25, 10, 1), (Revision(20), at(0)), "retries and later revisions do not restart the wait");
        assert_eq!(report(15, 10, 2), (Revision(15), at(2)));
        assert_eq!(report(25, 15, 3), (Revision(25), at(3)), "the earlier report was explained by lag");
    }
}
