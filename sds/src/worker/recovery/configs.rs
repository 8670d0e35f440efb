//! Persists PG configurations and layer trees before they take effect (rules S19, L13).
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

use super::trees::PersistedTrees;
use crate::{
    checksummed_payload::Payload,
    replication::Event,
    store::{MetaError, PersistedConfig, PoolPgCount, Store},
    worker::context::env::Env,
};

/// The PG configurations from one cluster map, as state machine events and as rows to persist.
#[derive(Debug, Default)]
pub(crate) struct StagedConfigs {
    events: Vec<(PgId, Event<Payload>)>,
    to_persist: Vec<(PgId, PersistedConfig)>,
}

/// The PG configuration events and the cluster map that take effect once they are persisted.
#[derive(Debug, Default)]
pub(crate) struct ConfigUpdate {
    pub(crate) events: Vec<(PgId, Event<Payload>)>,
    /// The cluster map that the PG configurations came from; `None` if they came from the MDM's reply to a proposal.
    pub(crate) map: Option<Arc<ClusterMap>>,
}

/// The PG configurations that this device has persisted or is persisting.
#[derive(Debug)]
pub(crate) struct PersistedConfigs {
    /// The newest configuration of each PG that was seen in this incarnation or persisted by an earlier one.
    known: HashMap<PgId, PersistedConfig>,
    /// The PGs whose configuration is persisted on this device or is being written.
    rows: HashSet<PgId>,
    trees: PersistedTrees,
    staged: StagedConfigs,
    /// PG configuration updates that wait for their metadata commit, oldest first.
    uncommitted: VecDeque<ConfigUpdate>,
    /// Reports the result of each metadata commit of PG configurations, one message per entry of `uncommitted`.
    done: mpsc::UnboundedSender<Result<(), MetaError>>,
}

impl PersistedConfigs {
    pub(crate) fn new(
        known: Vec<(PgId, PersistedConfig)>,
        trees: PersistedTrees,
    ) -> (Self, mpsc::UnboundedReceiver<Result<(), MetaError>>) {
        let (done, receiver) = mpsc::unbounded_channel();
        let known: HashMap<PgId, PersistedConfig> = known.into_iter().collect();
        let rows = known.keys().copied().collect();
        (Self { known, rows, trees, staged: StagedConfigs::default(), uncommitted: VecDeque::new(), done }, receiver)
    }

    /// Returns whether this device has acted in a newer configuration, possibly in an earlier incarnation. A map from a
    /// lagging MDM must not roll that back.
    pub(crate) fn has_newer(&self, pg: PgId, config: &PersistedConfig) -> bool {
        self.known.get(&pg).is_some_and(|known| known.order() > config.order())
    }

    /// Queues a configuration event for a replication core, and `known` for persisting. `known` is `None` if nothing is
    /// to be persisted, as when the configuration names another incarnation of this device (safety rule S2).
    pub(crate) fn stage(&mut self, pg: PgId, event: Event<Payload>, known: Option<PersistedConfig>) {
        self.staged.events.push((pg, event));
        let is_changed = |known: &PersistedConfig| self.known.get(&pg) != Some(known) || !self.rows.contains(&pg);
        if let Some(known) = known.filter(is_changed) {
            debug_assert!(!self.has_newer(pg, &known), "an older PG configuration never replaces a newer one");
            self.known.insert(pg, known.clone());
            self.rows.insert(pg);
            self.staged.to_persist.push((pg, known));
        }
    }

    /// Returns the PGs with a persisted configuration, each with its cluster generation (raised by each restore).
    pub(crate) fn rows(&self) -> impl Iterator<Item = (PgId, ClusterGeneration)> {
        self.rows.iter().filter_map(|pg| Some((*pg, self.known.get(pg)?.generation)))
    }

    /// Discards the configuration updates that are still being persisted, because every PG has a newer configuration.
    pub(crate) fn discard_uncommitted(&mut self) {
        self.uncommitted.iter_mut().for_each(|waiting| *waiting = ConfigUpdate::default());
    }

    /// Returns the newest known configuration of a PG.
    pub(crate) fn known(&self, pg: PgId) -> Option<&PersistedConfig> {
        self.known.get(&pg)
    }

    /// Records PG configurations that the caller has already persisted.
    pub(crate) fn add_persisted_rows(&mut self, rows: Vec<(PgId, PersistedConfig)>) {
        self.rows.extend(rows.iter().map(|(pg, _)| *pg));
        self.known.extend(rows);
    }

    pub(crate) fn has_row(&self, pg: PgId) -> bool {
        self.rows.contains(&pg)
    }

    /// Records that a PG's persisted configuration is being deleted. Older ones stay rejected until a restart.
    pub(crate) fn remove_row(&mut self, pg: PgId) {
        self.rows.remove(&pg);
    }

    /// Persists the configurations collected from a map or a proposal reply. Returns the update if it needs no
    /// commit and can be applied at once.
    pub(crate) fn persist(&mut self, env: &Env, store: &Store, map: Option<Arc<ClusterMap>>) -> Option<ConfigUpdate> {
        let StagedConfigs { events, to_persist } = std::mem::take(&mut self.staged);
        let trees = map.as_ref().map(|map| self.trees.apply_map(map, env.own.device)).unwrap_or_default();
        if to_persist.is_empty() && trees.is_empty() && self.uncommitted.is_empty() {
            return Some(ConfigUpdate { events, map });
        }
        self.uncommitted.push_back(ConfigUpdate { events, map });
        let done = self.done.clone();
        // Sending the commit's result fails only if the device's event loop has ended.
        store.persist_configs_and_trees(&to_persist, &trees, Box::new(move |result| drop(done.send(result))));
        None
    }

    /// Handles the completion of the oldest commit of PG configurations. Returns the update to apply.
    pub(crate) fn on_persisted(&mut self, store: &Store, result: Result<(), MetaError>) -> ConfigUpdate {
        let waiting = self.uncommitted.pop_front().unwrap_or_default();
        match result {
            Ok(()) => waiting,
            // An unpersisted configuration must not take effect: the PGs stay in their current epochs, and the device
            // goes out of service (invariant I8).
            Err(error) => {
                store.on_persist_failed(error);
                let unpersisted = |(pg, event)| match event {
                    Event::Config { config, .. } => Some((pg, Event::UnpersistedConfig(config))),
                    _ => None,
                };
                ConfigUpdate { events: waiting.events.into_iter().filter_map(unpersisted).collect(), map: None }
            }
        }
    }

    /// Returns the configurations to persist for the new PGs of a split, copied from their parent PGs.
    pub(crate) fn child_rows(&self, into: PoolPgCount, from: u32) -> Vec<(PgId, PersistedConfig)> {
        let parents = self.rows().filter_map(|(pg, _)| Some((pg, self.known(pg)?)));
        let children = parents.flat_map(|(pg, known)| into.children(pg, from).map(move |child| (child, known.clone())));
        children.filter(|(child, _)| self.known(*child).is_none()).collect()
    }
}
