//! Checks that load alone costs no redundancy: while no fault is injected, no replica leaves the in-sync set.
//!
//! The check compares samples of the PGs. A replica that left and returned between two samples shows in the epoch.

use std::time::{Duration, Instant};

use serde::Deserialize;

use super::{liveness::query, nemeses::Round};
use crate::cluster::Cluster;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// An eviction usually hits dozens of PGs, of which a few are enough to find it in the logs.
const MAX_LISTED: usize = 4;

/// Whether an election is a violation too.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Elections {
    Forbidden,
    /// After a fault, a returning MDM may still cause one.
    Allowed,
}

/// Watches a cluster without faults for `time`. Returns the first violations as an error.
pub(super) fn watch(round: &Round<'_>, time: Duration, elections: Elections) -> Result<(), String> {
    watch_since(round, Sample::take(round.cluster)?, time, elections).map(drop)
}

/// Like [`watch`], but also covers the time since an earlier sample. Returns the last sample.
pub(super) fn watch_since(
    round: &Round<'_>,
    mut before: Sample,
    time: Duration,
    elections: Elections,
) -> Result<Sample, String> {
    let started = Instant::now();
    loop {
        round.hold(POLL_INTERVAL);
        let after = Sample::take(round.cluster)?;
        let mut found = violations(&before, &after, elections, 1);
        if !found.is_empty() {
            found = violations(&before, &after, elections, primary_passes(round.cluster, before.revision)?.max(1));
        }
        if !found.is_empty() {
            let listed = found[..found.len().min(MAX_LISTED)].join("; ");
            let text = format!("violation: without a fault, {listed} ({} in all)", found.len());
            round.journal.note(&text);
            return Err(text);
        }
        if started.elapsed() >= time || (round.stop)() {
            return Ok(after);
        }
        before = after;
    }
}

/// The Raft term and the PGs at one moment.
#[derive(Debug)]
pub(super) struct Sample {
    term: u64,
    /// No later than the revision of `pgs`.
    revision: u64,
    pgs: Vec<Pg>,
}

/// A row of `pg list`.
#[derive(Debug, Deserialize)]
struct Pg {
    id: String,
    epoch: u64,
    in_sync: Vec<String>,
    /// All replicas, whether in sync or not.
    copies: Vec<String>,
    /// The devices with shards, in a coded pool, and those of them that have all.
    #[serde(default)]
    holders: Vec<String>,
    #[serde(default)]
    complete: Vec<String>,
}

impl Sample {
    pub(super) fn take(cluster: &Cluster) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Status {
            term: u64,
            revision: u64,
        }
        let Status { term, revision } = query(cluster, "cluster status")?;
        Ok(Self { term, revision, pgs: query(cluster, "pg list")? })
    }
}

/// Counts how often primaries were rebalanced after a revision. On a slow machine, two samples can be seconds apart.
fn primary_passes(cluster: &Cluster, after: u64) -> Result<u64, String> {
    #[derive(Deserialize)]
    struct Event {
        kind: String,
        revision: u64,
    }
    let events: Vec<Event> = query(cluster, "event list --limit 1000")?;
    Ok(events.iter().filter(|event| event.kind == "pg.lead" && event.revision > after).count() as u64)
}

/// Each PG may have changed its primary `transfers` times.
fn violations(before: &Sample, after: &Sample, elections: Elections, transfers: u64) -> Vec<String> {
    let election = (elections == Elections::Forbidden && after.term != before.term)
        .then(|| format!("the MDMs held an election (term {} to {})", before.term, after.term));
    let evictions =
        before.pgs.iter().filter_map(|old| eviction(old, after.pgs.iter().find(|new| new.id == old.id)?, transfers));
    election.into_iter().chain(evictions).collect()
}

fn eviction(old: &Pg, new: &Pg, transfers: u64) -> Option<String> {
    let pg = format!("PG {} (epoch {} to {})", old.id, old.epoch, new.epoch);
    // A replica that has moved to another device is no longer among the copies.
    if let Some(left) = old.in_sync.iter().find(|one| new.copies.contains(one) && !new.in_sync.contains(one)) {
        return Some(format!("{left} left the in-sync set of {pg}"));
    }
    if let Some(left) = old.complete.iter().find(|one| new.holders.contains(one) && !new.complete.contains(one)) {
        return Some(format!("{left} became an incomplete holder of {pg}"));
    }
    // Leaving and returning take an epoch each. A transfer of the primary role takes only one.
    let was_settled = old.in_sync.len() == old.copies.len() && old.copies == new.copies;
    let were_holders_settled = old.complete.len() == old.holders.len() && old.holders == new.holders;
    (was_settled && were_holders_settled && new.epoch > old.epoch + transfers)
        .then(|| format!("a replica left and rejoined the in-sync set of {pg}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a replica.
    fn sample(epoch: u64, in_sync: &str, copies: &str) -> Sample {
        let [in_sync, copies] = [in_sync, copies].map(|names| names.chars().map(String::from).collect::<Vec<_>>());
        let pg = Pg { id: "1.0".to_owned(), epoch, in_sync, copies, holders: Vec::new(), complete: Vec::new() };
        Sample { term: 1, revision: 1, pgs: vec![pg] }
    }

    fn found(after: &Sample) -> Vec<String> {
        violations(&sample(5, "ab", "ab"), after, Elections::Forbidden, 1)
    }

    #[test]
    fn an_evicted_replica_is_found() {
        assert_eq!(found(&sample(6, "a", "ab")), ["b left the in-sync set of PG 1.0 (epoch 5 to 6)"]);
        assert_eq!(found(&sample(7, "a", "abc")).len(), 1, "during a move");
    }

    #[test]
    fn an_eviction_that_healed_between_two_samples_is_found() {
        assert_eq!(found(&sample(7, "ab", "ab")).len(), 1);
    }

    #[test]
    fn an_incomplete_holder_is_found_but_a_moved_one_is_not() {
        let coded = |epoch, complete: &str, holders: &str| {
            let mut sample = sample(epoch, "ab", "ab");
            [sample.pgs[0].complete, sample.pgs[0].holders] =
                [complete, holders].map(|it| it.chars().map(String::from).collect());
            sample
        };
        let found = |after| violations(&coded(5, "abc", "abc"), &after, Elections::Forbidden, 1);
        assert_eq!(found(coded(6, "ab", "abc")), ["c became an incomplete holder of PG 1.0 (epoch 5 to 6)"]);
        assert!(found(coded(8, "abd", "abd")).is_empty());
    }

    #[test]
    fn each_pass_of_the_balancer_explains_one_epoch() {
        let found = |epoch| violations(&sample(5, "ab", "ab"), &sample(epoch, "ab", "ab"), Elections::Forbidden, 2);
        assert_eq!([7, 8].map(|epoch| found(epoch).len()), [0, 1]);
    }

    #[test]
    fn an_election_is_found_where_it_is_forbidden() {
        let after = Sample { term: 2, ..sample(5, "ab", "ab") };
        assert_eq!(found(&after), ["the MDMs held an election (term 1 to 2)"]);
        assert!(violations(&sample(5, "ab", "ab"), &after, Elections::Allowed, 1).is_empty());
    }

    #[test]
    fn balancing_is_no_violation() {
        for after in [sample(5, "ab", "ab"), sample(6, "ba", "ab"), sample(6, "ab", "abc"), sample(7, "ac", "ac")] {
            assert_eq!(found(&after), [""; 0], "{after:?}");
        }
    }
}
