//! The PG replicas of this device, and the queue of events for their replication state machines.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use pflex_common::{fast_map::FastMap, map::ClusterMap};
use pflex_proto::{
    ids::{Member, PgId, VolatilityId, VolumeId},
    pg_config::PgConfig,
};

use super::replica::LocalReplica;
use crate::{
    checksummed_payload::Payload,
    replication::{self, Effect, Event, Leases, Pg, Recovered, ResyncDemand, Time, Trees},
    store::{self, PgReport, PoolPgCount, Store},
};

/// The replication state machines ("cores") of all PGs on one device, with the state that they share.
pub(crate) struct PgTable {
    own: Member,
    replicas: FastMap<PgId, LocalReplica>,
    /// What the store recovered of each PG whose replication state machine has not been created yet.
    recovered: HashMap<PgId, PgReport>,
    leases: Leases,
    /// The snapshot layer trees, as last passed to the PGs' state machines.
    trees: Arc<Trees>,
    events: VecDeque<(PgId, Event<Payload>)>,
}

impl PgTable {
    pub(crate) fn new(own: Member, opened_at: Time, recovered: Vec<PgReport>) -> Self {
        Self {
            own,
            replicas: FastMap::default(),
            recovered: recovered.into_iter().map(|report| (report.pg, report)).collect(),
            leases: Leases::new(own, opened_at),
            trees: Arc::default(),
            events: VecDeque::new(),
        }
    }

    pub(crate) fn get(&self, pg: &PgId) -> Option<&LocalReplica> {
        self.replicas.get(pg)
    }

    pub(crate) fn get_mut(&mut self, pg: &PgId) -> Option<&mut LocalReplica> {
        self.replicas.get_mut(pg)
    }

    pub(crate) fn contains(&self, pg: &PgId) -> bool {
        self.replicas.contains_key(pg)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&PgId, &LocalReplica)> {
        self.replicas.iter()
    }

    pub(crate) fn ids(&self) -> impl ExactSizeIterator<Item = &PgId> {
        self.replicas.keys()
    }

    pub(crate) fn replicas(&self) -> impl Iterator<Item = &LocalReplica> {
        self.replicas.values()
    }

    pub(crate) const fn leases(&self) -> &Leases {
        &self.leases
    }

    pub(crate) const fn leases_mut(&mut self) -> &mut Leases {
        &mut self.leases
    }

    pub(crate) fn trees(&self) -> &Trees {
        &self.trees
    }

    /// Passes new snapshot layer trees to every PG's state machine, including those created later.
    pub(crate) fn set_trees(&mut self, trees: Arc<Trees>) {
        self.broadcast(|| Event::Trees(Arc::clone(&trees)));
        self.trees = trees;
    }

    /// Returns this device's replica of a PG, creating it on first use: the primary may learn of a configuration before
    /// this device does. `peers` are the connected ones.
    pub(crate) fn get_or_create(&mut self, peers: impl Iterator<Item = Member>, pg: PgId) -> &mut LocalReplica {
        let Self { replicas, recovered, leases, own, events, trees, .. } = self;
        replicas.entry(pg).or_insert_with(|| {
            let recovered = recovered.remove(&pg).map(recovered_state).unwrap_or_default();
            #[cfg(test)]
            let recovered = aged(recovered, *own);
            if !trees.is_empty() {
                events.push_back((pg, Event::Trees(Arc::clone(trees))));
            }
            events.extend(peers.map(|member| (pg, Event::<Payload>::PeerConnected(member))));
            LocalReplica::new(Pg::new(pg, *own, recovered, leases))
        })
    }

    /// Returns the newest known configuration of a PG.
    pub(crate) fn newest_config<'a>(&'a self, map: &'a ClusterMap, pg: PgId) -> Option<&'a Arc<PgConfig>> {
        let applied = self.replicas.get(&pg).and_then(|replica| replica.config.as_ref());
        applied.into_iter().chain(map.pgs.get(&pg)).max_by_key(|config| config.epoch)
    }

    pub(crate) fn volatility(&self, pg: PgId) -> VolatilityId {
        self.replicas
            .get(&pg)
            .and_then(|replica| replica.core.config())
            .map(|config| config.volatility)
            .unwrap_or_default()
    }

    /// Queues an event for a PG's replication core. It is dropped if the PG has no core when its turn comes.
    pub(crate) fn push(&mut self, pg: PgId, event: Event<Payload>) {
        self.events.push_back((pg, event));
    }

    /// Queues an event for a PG's replication state machine, ahead of all other queued events.
    pub(crate) fn push_front(&mut self, pg: PgId, event: Event<Payload>) {
        self.events.push_front((pg, event));
    }

    pub(crate) fn extend(&mut self, events: impl IntoIterator<Item = (PgId, Event<Payload>)>) {
        self.events.extend(events);
    }

    /// Queues an event for the replication state machine of every PG on this device.
    pub(crate) fn broadcast(&mut self, event: impl Fn() -> Event<Payload>) {
        let events = self.replicas.keys().map(|pg| (*pg, event()));
        self.events.extend(events);
    }

    /// Tells the core whose event is next about its damaged chunks first, if they may have changed.
    pub(crate) fn report_damage(&mut self, store: &Store) {
        let revision = store.damage_revision();
        if revision > 0
            && let Some(&(pg, _)) = self.events.front()
            && let Some(replica) = self.replicas.get_mut(&pg)
            && std::mem::replace(&mut replica.damage_revision, revision) != revision
        {
            self.events.push_front((pg, Event::Damaged(store.damaged_chunks(pg))));
        }
    }

    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Passes the next queued event to its core, which appends to `effects`. Returns the PG and its resync demand;
    /// `None` if the queue is empty.
    pub(crate) fn handle_next(
        &mut self,
        clock: impl Fn() -> Time,
        effects: &mut Vec<Effect<Payload>>,
    ) -> Option<(PgId, ResyncDemand)> {
        loop {
            let (pg, event) = self.events.pop_front()?;
            let Some(replica) = self.replicas.get_mut(&pg) else { continue };
            replica.core.handle(clock(), &self.leases, event, effects);
            return Some((pg, replica.core.resync_demand()));
        }
    }

    /// Tells the cores which of their store changes are durable, or that the store has failed.
    pub(crate) fn on_durable(&mut self, durable: Result<Vec<store::Durable>, store::Poison>) {
        match durable {
            Ok(durable) => {
                for store::Durable { pg, through } in durable {
                    let Some(replica) = self.replicas.get_mut(&pg) else { continue };
                    if let Some(through) = replica.mark_durable(through) {
                        replica.journal.durable(through, self.own.device, pg);
                        self.events.push_back((pg, Event::Durable { through }));
                    }
                }
            }
            Err(poison) => {
                tracing::error!(
                    device = %self.own.device, error = &poison as &dyn std::error::Error,
                    "device out of service"
                );
                for (pg, replica) in &mut self.replicas {
                    replica.journal.fail(self.own.device, *pg);
                    self.events.push_back((*pg, Event::StoreFailed { ticket: replica.fail(), no_space: false }));
                }
            }
        }
    }

    /// Tells a PG which of its store changes are already durable. A no-op change is durable with its predecessor, which
    /// may have completed already.
    pub(crate) fn report_durable(&mut self, pg: PgId) {
        let reached = self.replicas.get_mut(&pg).and_then(|replica| replica.mark_durable(replica.durable));
        self.events.extend(reached.map(|through| (pg, Event::Durable { through })));
    }

    /// Drops, in every PG, the write deduplication records of the volumes for which `is_deleted` is true.
    pub(crate) fn forget_clients(&mut self, is_deleted: impl Fn(VolumeId) -> bool) {
        for replica in self.replicas.values_mut() {
            replica.core.forget_clients(|client| is_deleted(client.volume));
        }
    }

    /// Forgets what the store recovered of this PG, so that a replica created later starts empty.
    pub(crate) fn discard_recovered(&mut self, pg: PgId) {
        self.recovered.remove(&pg);
    }

    /// Returns the PGs that have data in the store but no replication state machine yet.
    pub(crate) fn recovered_ids(&self) -> impl Iterator<Item = &PgId> {
        self.recovered.keys()
    }

    /// Reads the state of a PG without a replication core from the store again, after a PG split.
    pub(crate) fn reload_recovered(&mut self, store: &Store, pg: PgId) {
        if self.recovered.contains_key(&pg) {
            self.recovered.extend(store.report(pg).map(|report| (pg, report)));
        }
    }

    /// Ends this replica's role for a PG split. Returns whether its resync still wants throttle permits.
    pub(crate) fn pause(&mut self, pg: PgId, now: Time, effects: &mut Vec<Effect<Payload>>) -> Option<ResyncDemand> {
        let replica = self.replicas.get_mut(&pg)?;
        replica.config = None;
        replica.core.pause(now, &self.leases, effects);
        Some(replica.core.resync_demand())
    }

    /// Creates PG `child` with the state that it inherits from `pg`. The store has been split already.
    pub(crate) fn split_off(
        &mut self,
        store: &Store,
        peers: impl Iterator<Item = Member>,
        pg: PgId,
        child: PgId,
        into: PoolPgCount,
    ) {
        // The child's replica may exist already, created by a message from a primary that split earlier.
        let earlier = self.replicas.remove(&child);
        let split_off = self.replicas.get_mut(&pg).map(|parent| {
            let core = parent.core.split_off(child, |chunk| into.pg_of(pg, chunk) == child);
            parent.child(core)
        });
        if let Some(replica) = split_off {
            self.replicas.insert(child, replica);
        } else if let Some(report) = store.report(child) {
            self.recovered.insert(child, report);
        }
        if let Some(LocalReplica { core, .. }) = earlier {
            self.get_or_create(peers, child).core.adopt_early_message(core);
        }
    }

    #[cfg(test)]
    pub(crate) const fn events(&self) -> &VecDeque<(PgId, Event<Payload>)> {
        &self.events
    }

    #[cfg(test)]
    pub(crate) const fn events_mut(&mut self) -> &mut VecDeque<(PgId, Event<Payload>)> {
        &mut self.events
    }
}

#[cfg(test)]
impl std::ops::Index<&PgId> for PgTable {
    type Output = LocalReplica;

    fn index(&self, pg: &PgId) -> &LocalReplica {
        &self.replicas[pg]
    }
}

fn recovered_state(report: store::PgReport) -> Recovered {
    let client = |client: store::Client| replication::ClientKey { sdc: client.sdc, volume: client.volume };
    let entries = report.operations.entries.into_iter().map(|entry| replication::OperationEntry {
        client: client(entry.client),
        operation: entry.id,
        version: entry.version,
        chunk: entry.chunk,
    });
    let low_waters = report.operations.low_waters.into_iter().map(|(key, low)| (client(key), low)).collect();
    let operations = replication::OperationSnapshot { entries: entries.collect(), low_waters };
    Recovered {
        highest: report.highest.sequence,
        watermark: report.watermark,
        watermark_volatility: report.volatility,
        operations,
    }
}

/// Lets the PGs of an aged device (see the store's `testing::aged`) continue from a sequence just below 2^32.
#[cfg(test)]
fn aged(recovered: Recovered, own: Member) -> Recovered {
    use pflex_proto::near_wrap::{FAST_COUNTER, SLOW_COUNTER};
    let first = pflex_proto::ids::Sequence(if own.incarnation.0 > SLOW_COUNTER { FAST_COUNTER } else { 0 });
    Recovered { highest: recovered.highest.max(first), ..recovered }
}
