//! Detects that the MDMs were rolled back to older files, from callers that have seen newer history (S18).
//!
//! Each component sends the newest history point that it has seen with every call. If the leader lacks that point, it
//! and enough members to elect it were started from older files. It refuses such callers, so that a cluster that forgot
//! their data cannot change it, and reports the problem in its status while they keep calling.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use pflex_proto::{
    followed::{Followed, LeadershipMark},
    status::{self, Reason},
};
use tonic::{Status, metadata::MetadataMap};

use super::Api;
use crate::state::{State, model::Verdict};

/// The maximum number of tracked callers.
const MOST: usize = 64;
/// The maximum number of callers listed in the status.
const NAMED: usize = 4;
/// How long a refused caller is remembered. It retries within seconds unless it has found the right MDMs or exited.
const FRESH: Duration = Duration::from_secs(10);

/// No other leader can have been elected if a majority has responded within this time.
const SHORTEST_ELECTION: Duration = Duration::from_millis(300);

/// Whether this MDM's history contains the point that a caller has seen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Finding {
    Has,
    /// The point is definitely missing: this MDM's files are older than the cluster.
    Lacks,
    /// Undecided; the caller should retry, here or at another MDM.
    Unsure,
}

/// The callers recently refused because they have seen history that this MDM lacks.
#[derive(Default)]
pub(crate) struct Witnesses {
    refused: Mutex<BTreeMap<String, (Followed, Instant)>>,
    /// The newest point verified so far. Points up to it from the same leadership are accepted without locking the
    /// state, which may be busy applying.
    known: Mutex<Followed>,
}

impl Witnesses {
    fn refused(&self) -> MutexGuard<'_, BTreeMap<String, (Followed, Instant)>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn known(&self) -> MutexGuard<'_, Followed> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, who: &str, point: Followed, now: Instant) {
        let mut refused = self.refused();
        refused.retain(|_, (_, at)| now.duration_since(*at) < FRESH);
        if refused.len() < MOST && refused.insert(who.to_owned(), (point, now)).is_none() {
            drop(refused);
            tracing::error!(
                caller = who,
                revision = %point.revision,
                "this MDM's files are older than the cluster: a caller has seen a revision that they lack"
            );
        }
    }

    /// Returns the recently refused callers and the history point of each.
    fn lately(&self, now: Instant) -> Vec<(String, Followed)> {
        let refused = self.refused();
        let fresh = refused.iter().filter(|(_, (_, at))| now.duration_since(*at) < FRESH);
        fresh.map(|(who, (point, _))| (who.clone(), *point)).collect()
    }
}

impl Api {
    /// Refuses a caller that has seen history that this MDM lacks.
    pub(crate) fn has_what_was_followed(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let text = |key| metadata.get(key).and_then(|value| value.to_str().ok());
        let Some(point) = text(status::FOLLOWED).and_then(|text| text.parse::<Followed>().ok()) else { return Ok(()) };
        let who = || text(status::CALLER).unwrap_or("somebody").chars().take(80).collect::<String>();
        if self.group().returns() && point.generation == self.group().generation() {
            self.group().hear(&who(), point.revision);
        }
        let witnesses = self.witnesses();
        let known = *witnesses.known();
        let is_told = point.leadership != LeadershipMark::default();
        if is_told
            && (known.generation, known.leadership) == (point.generation, point.leadership)
            && point.revision <= known.revision
        {
            return Ok(());
        }
        match self.judge(&point) {
            Finding::Has => {
                if point.is_after(&known) {
                    *witnesses.known() = point;
                }
                return Ok(());
            }
            Finding::Unsure => return Err(self.not_leader()),
            Finding::Lacks => {}
        }
        let who = who();
        witnesses.note(&who, point, Instant::now());
        let what = format!(
            "this MDM's files are older than the cluster: {who} has seen revision {}, which they lack (they \
                 are at {}); stop the MDM and put the current files back, or continue from these with `pflex \
                 cluster backup` and `pflex cluster restore`; if no files are left, use `pflex cluster restore \
                 --from-servers`",
            point.revision,
            self.look(State::revision)
        );
        Err(status::status(Reason::OlderHistory, what))
    }

    fn judge(&self, point: &Followed) -> Finding {
        let (verdict, newest) = self.look(|state| (state.judge_followed(point), state.newest_leadership()));
        match verdict {
            Verdict::Has => Finding::Has,
            // The histories diverged: a different leadership wrote this revision here, so the caller's can never
            // arrive.
            Verdict::Parted => Finding::Lacks,
            Verdict::Behind => {
                let last_log = self.group().status().last_log;
                if last_log.is_some_and(|last| point.revision.get() <= last) {
                    // The log has an unapplied entry at that index. It is the caller's entry if the same leadership
                    // wrote both. But a leadership that began before this process started may have continued elsewhere
                    // while the files here were rolled back.
                    let began_since = newest.is_some_and(|newest| {
                        newest.mark == point.leadership && newest.from.get() > self.group().log_at_start()
                    });
                    return if began_since { Finding::Has } else { Finding::Unsure };
                }
                // A lagging member or a deposed leader may just not have the newest revisions yet. A leader with a
                // current majority has every committed entry.
                let leads = self.leading().is_ok() && self.group().silence() < SHORTEST_ELECTION;
                if leads { Finding::Lacks } else { Finding::Unsure }
            }
        }
    }

    /// Returns a health reason if the MDMs' files are older than the history that others have seen.
    pub(crate) fn missing_history(&self) -> Option<String> {
        if let Some(committed) = self.group().lacks_since_return() {
            return Some(format!(
                "the files of MDM {} are older than the cluster, which reached log entry {committed}; start \
                     the MDM that has the newer entries, or if it is gone for good, run `pflex cluster backup \
                     --stale FILE` and `pflex cluster restore FILE`",
                self.group().identity().node
            ));
        }
        let lacking = self
            .witnesses()
            .lately(Instant::now())
            .into_iter()
            .filter(|(_, point)| self.judge(point) == Finding::Lacks);
        let lacking: Vec<_> = lacking.collect();
        let newest = lacking.iter().map(|(_, point)| point.revision).max()?;
        let mut named = lacking.iter().take(NAMED).map(|(who, _)| who.as_str()).collect::<Vec<_>>().join(", ");
        if lacking.len() > NAMED {
            named = format!("{named} and {} more", lacking.len() - NAMED);
        }
        Some(format!(
            "these MDMs' files are older than the cluster: they lack revision {newest}, seen by {named}; those \
                 callers are refused and keep their data; stop these MDMs and put the current files back; if there \
                 are no newer files, run `pflex cluster backup FILE` and `pflex cluster restore FILE`; if the MDMs \
                 were initialised again, use `pflex cluster restore --from-servers`"
        ))
    }
}
