//! Persists PG configurations and layer trees before they take effect (S19, L13).
//!
//! A device has an epoch on disk before it serves, acknowledges, grants leases or is resynced in it. After a restore
//! from backup these records decide which replicas hold every acknowledged write, so the commit is awaited. It costs
//! one small commit per map, and nothing if no local PG changed. Configurations reach the replication cores in arrival
//! order.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    sync::Arc,
};

use pflex_common::map::ClusterMap;
use pflex_proto::ids::{ClusterGeneration, PgId};
use tokio::sync::mpsc;

use super::{env::Env, known_trees::KnownTrees};
use crate::{
    payload::Payload,
    replication::Event,
    store::{MetaError, RememberedConfig, Sorting, Store},
};

/// The configuration events and rows collected from one map.
#[derive(Debug, Default)]
pub(super) struct Coming {
    events: Vec<(PgId, Event<Payload>)>,
    to_remember: Vec<(PgId, RememberedConfig)>,
}

/// The events and the map that take effect when a commit completes.
#[derive(Debug, Default)]
pub(super) struct ConfigUpdate {
    pub(super) events: Vec<(PgId, Event<Payload>)>,
    /// The map that the events came from; `None` for the reply to a proposal.
    pub(super) map: Option<Arc<ClusterMap>>,
}

/// The PG configurations that this device has persisted or is persisting.
#[derive(Debug)]
pub(super) struct Memory {
    /// The newest configuration of each PG that was seen in this incarnation or persisted by an earlier one.
    known: HashMap<PgId, RememberedConfig>,
    /// The PGs whose configuration row is on disk or being written.
    rows: HashSet<PgId>,
    known_trees: KnownTrees,
    coming: Coming,
    /// Events waiting for their commit, oldest first.
    waiting: VecDeque<ConfigUpdate>,
    /// One message for each map in `waiting`.
    done: mpsc::UnboundedSender<Result<(), MetaError>>,
}

impl Memory {
    pub(super) fn new(
        known: Vec<(PgId, RememberedConfig)>,
        known_trees: KnownTrees,
    ) -> (Self, mpsc::UnboundedReceiver<Result<(), MetaError>>) {
        let (done, receiver) = mpsc::unbounded_channel();
        let known: HashMap<PgId, RememberedConfig> = known.into_iter().collect();
        let rows = known.keys().copied().collect();
        (Self { known, rows, known_trees, coming: Coming::default(), waiting: VecDeque::new(), done }, receiver)
    }

    /// Returns whether this device has acted in a newer configuration, possibly in an earlier incarnation. A map from a
    /// lagging MDM must not roll that back.
    pub(super) fn knows_newer(&self, pg: PgId, config: &RememberedConfig) -> bool {
        self.known.get(&pg).is_some_and(|known| known.order() > config.order())
    }

    /// Queues a configuration event for a replication core, and `known` for persisting. `known` is `None` if nothing is
    /// to be persisted, as when the configuration names another incarnation of this device (S2).
    pub(super) fn comes(&mut self, pg: PgId, event: Event<Payload>, known: Option<RememberedConfig>) {
        self.coming.events.push((pg, event));
        let is_news = |known: &RememberedConfig| self.known.get(&pg) != Some(known) || !self.rows.contains(&pg);
        if let Some(known) = known.filter(is_news) {
            debug_assert!(!self.knows_newer(pg, &known), "an older configuration never replaces a newer one");
            self.known.insert(pg, known.clone());
            self.rows.insert(pg);
            self.coming.to_remember.push((pg, known));
        }
    }

    /// Returns the PGs that have a row, each with the cluster generation of its configuration.
    pub(super) fn rows(&self) -> impl Iterator<Item = (PgId, ClusterGeneration)> {
        self.rows.iter().filter_map(|pg| Some((*pg, self.known.get(pg)?.generation)))
    }

    /// Discards the events whose commits are still in flight, because every PG has a newer configuration.
    pub(super) fn withdraw(&mut self) {
        self.waiting.iter_mut().for_each(|waiting| *waiting = ConfigUpdate::default());
    }

    /// Returns the newest known configuration of a PG.
    pub(super) fn known(&self, pg: PgId) -> Option<&RememberedConfig> {
        self.known.get(&pg)
    }

    /// Records rows that the caller has already persisted.
    pub(super) fn adopt(&mut self, rows: Vec<(PgId, RememberedConfig)>) {
        self.rows.extend(rows.iter().map(|(pg, _)| *pg));
        self.known.extend(rows);
    }

    pub(super) fn has_row(&self, pg: PgId) -> bool {
        self.rows.contains(&pg)
    }

    /// Records that the PG's row is being deleted. The configuration still blocks older ones in this incarnation.
    pub(super) fn forget(&mut self, pg: PgId) {
        self.rows.remove(&pg);
    }

    /// Persists the configurations collected from a map or a proposal reply. Returns the update if it needs no
    /// commit and can be applied at once.
    pub(super) fn persist(
        &mut self,
        env: &Env,
        store: &mut Store,
        map: Option<Arc<ClusterMap>>,
    ) -> Option<ConfigUpdate> {
        let Coming { events, to_remember } = std::mem::take(&mut self.coming);
        let trees = map.as_ref().map(|map| self.known_trees.follow(map, env.own.device)).unwrap_or_default();
        if to_remember.is_empty() && trees.is_empty() && self.waiting.is_empty() {
            return Some(ConfigUpdate { events, map });
        }
        self.waiting.push_back(ConfigUpdate { events, map });
        let done = self.done.clone();
        // The receiver is gone if the event loop has ended.
        store.remember_with_trees(&to_remember, &trees, Box::new(move |result| drop(done.send(result))));
        None
    }

    /// Handles the completion of the oldest commit. Returns the update to apply.
    pub(super) fn on_persisted(&mut self, store: &mut Store, result: Result<(), MetaError>) -> Option<ConfigUpdate> {
        let waiting = self.waiting.pop_front().unwrap_or_default();
        match result {
            Ok(()) => Some(waiting),
            // The replication cores stay in their current epochs, and the device goes out of service (I8).
            Err(error) => {
                store.could_not_remember(error);
                None
            }
        }
    }

    /// Returns configuration rows for the new child PGs, copied from their parents.
    pub(super) fn child_rows(&self, into: Sorting, from: u32) -> Vec<(PgId, RememberedConfig)> {
        let wholes = self.rows().filter_map(|(pg, _)| Some((pg, self.known(pg)?)));
        let halves = wholes.flat_map(|(pg, known)| into.halves(pg, from).map(move |half| (half, known.clone())));
        halves.filter(|(half, _)| self.known(*half).is_none()).collect()
    }
}
