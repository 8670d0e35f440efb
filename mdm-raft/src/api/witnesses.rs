//! Callers that have followed the cluster further than these MDMs have ever been (S18).
//!
//! Whoever follows the cluster names in each call the newest point that it has seen. A leader that lacks that point was given
//! files of before, and so were enough others to elect it. It refuses such callers, so that nothing they hold is changed by a
//! cluster that forgot it, and says so in its status as long as they ask.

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

/// Callers told apart; more say nothing more.
const MOST: usize = 64;
/// Of those, named in the status.
const NAMED: usize = 4;
/// Who is refused asks again within a second or two; one that does not has found the right MDMs, or ended.
const FRESH: Duration = Duration::from_secs(10);

/// Nobody else was elected while a majority answered within this time.
const SHORTEST_ELECTION: Duration = Duration::from_millis(300);

/// Whether this member has a point that a caller followed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Finding {
    Has,
    /// Others cannot have it either: the files here are older.
    Lacks,
    /// The caller is to ask again, here or elsewhere.
    Unsure,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Witnesses {
    refused: Mutex<BTreeMap<String, (Followed, Instant)>>,
    /// The newest point that was found here: one of the same leadership that is not later needs no look at the state, which may
    /// be busy applying.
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
                "it has followed the cluster to a revision that this MDM lacks: the files here are older"
            );
        }
    }

    /// Those that were refused lately, and what they have followed.
    fn lately(&self, now: Instant) -> Vec<(String, Followed)> {
        let refused = self.refused();
        let fresh = refused.iter().filter(|(_, (_, at))| now.duration_since(*at) < FRESH);
        fresh.map(|(who, (point, _))| (who.clone(), *point)).collect()
    }
}

impl Api {
    /// Refuses a caller that has followed what this member lacks.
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
            "{who} has followed this cluster to revision {}, which this MDM lacks (it is at {}): its files are older than the \
             cluster. Stop it and put the right ones back, or begin again from what there is: `pflex cluster backup`, then \
             `pflex cluster restore`; without any files, `pflex cluster restore --from-servers`",
            point.revision,
            self.look(State::revision)
        );
        Err(status::status(Reason::OlderHistory, what))
    }

    fn judge(&self, point: &Followed) -> Finding {
        let (verdict, newest) = self.look(|state| (state.judge_followed(point), state.newest_leadership()));
        match verdict {
            Verdict::Has => Finding::Has,
            // What another leadership made in place of a revision that is here never comes any more.
            Verdict::Parted => Finding::Lacks,
            Verdict::Behind => {
                let last_log = self.group().status().last_log;
                if last_log.is_some_and(|last| point.revision.get() <= last) {
                    // The log has an entry of that number, which is not applied yet. It is the one that was followed if the same
                    // leadership made both. One that began before this process did may have gone on elsewhere, while the files
                    // here were put back.
                    let began_since = newest.is_some_and(|newest| {
                        newest.mark == point.leadership && newest.from.get() > self.group().log_at_start()
                    });
                    return if began_since { Finding::Has } else { Finding::Unsure };
                }
                // A member that lags does not know the newest revisions yet, nor does a leader that was cut off and replaced; one
                // that a majority follows has everything that was ever committed.
                let leads = self.leading().is_ok() && self.group().silence() < SHORTEST_ELECTION;
                if leads { Finding::Lacks } else { Finding::Unsure }
            }
        }
    }

    /// Why this cluster is not the one that its servers and clients know, if that is so.
    pub(crate) fn missing_history(&self) -> Option<String> {
        if let Some(committed) = self.group().lacks_since_return() {
            return Some(format!(
                "the files of mdm {} are older than the cluster, which others followed to log entry {committed}. Start the MDM \
                 that has the rest; if it is lost for good, save what there is with `pflex cluster backup --stale FILE` and \
                 begin again with `pflex cluster restore FILE`",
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
            "these MDMs' files are older than the cluster: {named} followed it to revision {newest}, which is not in them. They \
             are refused and keep what they hold. Stop these MDMs and put the right files back; if these are the newest there \
             are, save them with `pflex cluster backup FILE` and begin again with `pflex cluster restore FILE`; if the MDMs \
             were initialised again, use `pflex cluster restore --from-servers`"
        ))
    }
}
