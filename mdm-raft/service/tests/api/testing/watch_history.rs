//! Records what map watchers receive, and checks that all get every change exactly once and in order.
//!
//! Used with both in-process and real MDMs. The checker uses only the recorded histories, so each test can also prove
//! that it detects bugs: it mutates a copy of a history and expects an error.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use pflex_proto::pb::{MapUpdate, WatchReply, watch_reply::Event};
use rand::{Rng, RngExt as _};

/// One event that a cluster map watcher received.
#[derive(Clone, Debug)]
pub(crate) enum WatchEvent {
    /// A full cluster map that a watcher received: its revision and its protection domains.
    Full(u64, BTreeSet<String>),
    Update(Box<MapUpdate>),
    /// A progress message: the watcher has all cluster map updates up to this revision.
    Progress(u64),
}

/// Everything that one cluster map watcher received, over all its streams.
#[derive(Clone, Default, Debug)]
pub(crate) struct History {
    pub(crate) events: Vec<WatchEvent>,
    /// The newest cluster map revision that the watcher received.
    pub(crate) newest: u64,
    /// The number of messages with cluster map updates that the watcher received.
    pub(crate) messages: usize,
}

impl History {
    pub(crate) fn record(&mut self, reply: WatchReply) {
        match reply.event {
            Some(Event::Full(map)) => {
                self.newest = map.revision;
                self.events
                    .push(WatchEvent::Full(map.revision, map.domains.into_iter().map(|domain| domain.name).collect()));
            }
            Some(Event::Progress(progress)) => self.events.push(WatchEvent::Progress(progress.revision)),
            None => {}
        }
        self.messages += usize::from(!reply.updates.is_empty());
        for update in reply.updates {
            self.newest = update.revision;
            self.events.push(WatchEvent::Update(Box::new(update)));
        }
    }

    /// Returns how often the watcher had to restart from a full map.
    pub(crate) fn relist_count(&self) -> usize {
        self.events.iter().filter(|recorded| matches!(recorded, WatchEvent::Full(..))).count().saturating_sub(1)
    }

    pub(crate) fn updates(&self) -> impl Iterator<Item = &MapUpdate> {
        self.events
            .iter()
            .filter_map(|recorded| if let WatchEvent::Update(update) = recorded { Some(&**update) } else { None })
    }

    /// Splits a watcher's recorded events into sequences that each start with a full cluster map.
    fn runs(&self) -> Result<Vec<Run<'_>>, String> {
        let mut runs: Vec<Run<'_>> = Vec::new();
        for recorded in &self.events {
            match (recorded, runs.last_mut()) {
                (WatchEvent::Full(revision, domains), last) => {
                    let before = last.map_or(0, |run| run.newest);
                    if *revision < before {
                        return Err(format!("a full map of {revision} after {before}"));
                    }
                    runs.push(Run { first: *revision, newest: *revision, domains, updates: BTreeMap::new() });
                }
                (_, None) => return Err(format!("{recorded:?} before any map")),
                (WatchEvent::Update(update), Some(run)) => {
                    if update.revision <= run.newest {
                        return Err(format!("update {} after {}", update.revision, run.newest));
                    }
                    run.newest = update.revision;
                    run.updates.insert(update.revision, update);
                }
                (WatchEvent::Progress(revision), Some(run)) if *revision > run.newest => {
                    return Err(format!("it is said to have everything up to {revision}, and has {}", run.newest));
                }
                (WatchEvent::Progress(_), Some(_)) => {}
            }
        }
        Ok(runs)
    }
}

/// A full cluster map that a watcher received, and the updates that followed it.
struct Run<'a> {
    first: u64,
    newest: u64,
    domains: &'a BTreeSet<String>,
    updates: BTreeMap<u64, &'a MapUpdate>,
}

/// Checks the watchers' histories. `acknowledged` lists domains that were each created once, before the last event that
/// every watcher received.
///
/// # Errors
/// A description of the first violation.
pub(crate) fn check(histories: &[History], acknowledged: &[String]) -> Result<(), String> {
    let mut all: Vec<(usize, Run<'_>)> = Vec::new();
    for (n, history) in histories.iter().enumerate() {
        let runs = history.runs().map_err(|why| format!("watcher {n}: {why}"))?;
        let mut known = BTreeSet::new();
        for run in &runs {
            known.extend(run.domains.iter().map(String::as_str));
            for domain in run.updates.values().flat_map(|update| &update.domains) {
                if !known.insert(&domain.name) {
                    return Err(format!("watcher {n} received domain {} twice", domain.name));
                }
            }
        }
        if let Some(missing) = acknowledged.iter().find(|name| !known.contains(name.as_str())) {
            return Err(format!("watcher {n} never received domain {missing}"));
        }
        all.extend(runs.into_iter().map(|run| (n, run)));
    }
    // Where two watchers' revision ranges overlap, they must have received identical updates.
    for (n, one) in &all {
        for (m, other) in &all {
            let from = one.first.max(other.first);
            let to = one.newest.min(other.newest);
            if from < to && !one.updates.range(from + 1..=to).eq(other.updates.range(from + 1..=to)) {
                return Err(format!("watchers {n} and {m} received different updates between {from} and {to}"));
            }
        }
    }
    Ok(())
}

/// Returns whether every watcher has enough updates since its last full map for a test of the checker to corrupt. One
/// that fetched a full map late has few, so tests keep making changes until this holds.
///
/// First waits for every acknowledged change to arrive, because a lagging watcher may yet fetch another full map.
pub(crate) async fn can_be_mutated(so_far: &impl Fn() -> Vec<History>, acknowledged: &[String]) -> bool {
    let deadline = Instant::now() + Duration::from_secs(120);
    while let Err(why) = check(&so_far(), acknowledged) {
        assert!(Instant::now() < deadline, "{why}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let histories = so_far();
    (0..histories.len()).all(|victim| !mutation_points(&histories, acknowledged, victim).is_empty())
}

/// Returns the positions of two adjacent updates where the first created a domain and also reached another watcher.
fn mutation_points(good: &[History], acknowledged: &[String], victim: usize) -> Vec<usize> {
    let others_received = |revision| {
        let others = good.iter().enumerate().filter(|(n, _)| *n != victim);
        others.flat_map(|(_, other)| other.updates()).any(|update| update.revision == revision)
    };
    let recorded = &good[victim].events;
    let Some(last_map) = recorded.iter().rposition(|recorded| matches!(recorded, WatchEvent::Full(..))) else {
        return Vec::new();
    };
    // It is no error if a metadata change that was never acknowledged reached no cluster map watcher.
    let must_be_received = |update: &MapUpdate| {
        update.domains.iter().any(|domain| acknowledged.contains(&domain.name)) && others_received(update.revision)
    };
    (last_map + 1..recorded.len() - 1)
        .filter(|at| matches!(&recorded[*at], WatchEvent::Update(update) if must_be_received(update)))
        .filter(|at| matches!(&recorded[*at + 1], WatchEvent::Update(_)))
        .collect()
}

/// Mutates valid histories in each relevant way and runs the checker on them.
///
/// # Panics
/// If the checker misses a mutation.
pub(crate) fn assert_mutations_are_detected(good: &[History], acknowledged: &[String], rng: &mut impl Rng) {
    assert_eq!(check(good, acknowledged), Ok(()));
    let victim = rng.random_range(0..good.len());
    let recorded = &good[victim].events;
    let positions = mutation_points(good, acknowledged, victim);
    assert!(!positions.is_empty(), "watcher {victim} received too few updates for this test");
    let at = positions[rng.random_range(0..positions.len())];
    let WatchEvent::Update(update) = recorded[at].clone() else { unreachable!("just looked") };
    let mutate = |what: &str, change: &dyn Fn(&mut Vec<History>)| {
        let mut bad = good.to_vec();
        change(&mut bad);
        let verdict = check(&bad, acknowledged);
        let Err(why) = verdict else { panic!("{what} at {} of watcher {victim} was not found", update.revision) };
        println!("{what}: {why}");
    };
    mutate("a dropped update", &|bad| drop(bad[victim].events.remove(at)));
    mutate("a doubled update", &|bad| bad[victim].events.insert(at + 1, WatchEvent::Update(update.clone())));
    mutate("two updates out of order", &|bad| bad[victim].events.swap(at, at + 1));
    mutate("an update repeated later under another revision", &|bad| {
        let again = MapUpdate { revision: bad[victim].newest + 1, ..(*update).clone() };
        bad[victim].events.push(WatchEvent::Update(Box::new(again)));
    });
    mutate("an update with another content", &|bad| {
        let WatchEvent::Update(update) = &mut bad[victim].events[at] else { unreachable!("just looked") };
        update.volumes.push(Default::default());
    });
    mutate("an update that no watcher received", &|bad| {
        for history in bad {
            history
                .events
                .retain(|recorded| !matches!(recorded, WatchEvent::Update(other) if other.revision == update.revision));
            for recorded in &mut history.events {
                if let WatchEvent::Full(_, domains) = recorded {
                    domains.retain(|name| update.domains.iter().all(|domain| domain.name != *name));
                }
            }
        }
    });
    mutate("a full map of the past", &|bad| bad[victim].events.push(WatchEvent::Full(1, BTreeSet::new())));
}
