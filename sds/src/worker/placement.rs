//! Applies a new cluster map: which PGs have a replica here, who their peers are, and which admitted requests are
//! revoked.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, atomic::Ordering},
};

use pflex_common::map::ClusterMap;
use pflex_proto::{
    ids::{DeviceId, Epoch, Member, PgId, VolumeId},
    pg::PgConfig,
};

use super::{slot::Slot, sorting::Due, worker::Worker};
use crate::{
    payload::Payload,
    replication::{self, Event, Pg, Recovered},
    store::{self, RememberedConfig},
};

impl Worker {
    pub(super) fn on_map(&mut self, map: Arc<ClusterMap>) {
        let before = std::mem::replace(&mut self.map, map);
        self.revoke(&before);
        self.forget_deleted(&before);
        self.publish_scrub();
        let waiting = self.no_sort();
        // S19: replicas that the restored backup lists as in sync may have left their PG since. Until the recovery
        // ends, no PG is served and this device's persisted configurations stay unchanged.
        if self.map.recovering {
            return;
        }
        let due = self.due_sorting();
        let was_ahead = self.counters.ahead_of_map.swap(due == Due::OldMap, Ordering::Relaxed);
        match due {
            Due::Nothing => self.take_configurations(),
            Due::Sort(into) => self.sort_soon(into, waiting),
            Due::OldMap if was_ahead => {}
            Due::OldMap => {
                let why = self.counters.trouble();
                tracing::error!(device = %self.own.device, why, "the map is not followed");
            }
        }
    }

    /// Applies a configuration that this device proposed, before it appears in the map. This is done only if it
    /// directly follows the epoch in which it was proposed; any intervening change, above all a PG split (S25), must
    /// come from the map.
    pub(super) fn on_reconfigured(&mut self, proposed_in: Epoch, config: PgConfig) {
        let known = self.slots.get(&config.pg).and_then(|slot| slot.config.as_ref());
        let follows = known.is_some_and(|known| known.epoch == proposed_in && config.epoch == proposed_in.next());
        // L5: the primary role is gained only through a map, because the volumes' head layers must arrive with it.
        let own = Some(self.own.device);
        let gains_lead = config.primary == own && known.is_some_and(|known| known.primary != own);
        if follows && !gains_lead && !self.map.recovering && self.due_sorting() == Due::Nothing {
            self.configure_if_concerned(config.pg, &Arc::new(config));
            self.remember(None);
        }
    }

    /// Returns the newest known configuration of a PG.
    pub(super) fn newest_config(&self, pg: PgId) -> Option<&Arc<PgConfig>> {
        let told = self.slots.get(&pg).and_then(|slot| slot.config.as_ref());
        told.into_iter().chain(self.map.pgs.get(&pg)).max_by_key(|config| config.epoch)
    }

    /// Applies the map's configurations of the local PGs, and dials their peers.
    pub(super) fn take_configurations(&mut self) {
        let own = self.own.device;
        let mine = |config: &PgConfig| config.replicas.contains(&own) || config.member(own).is_some();
        let map = Arc::clone(&self.map);
        let mut peers: HashMap<DeviceId, _> = HashMap::new();
        for config in map.pgs.values().filter(|config| mine(config)) {
            for device in config.replicas.iter().chain(config.in_sync.iter().map(|member| &member.device)) {
                let address = map
                    .devices
                    .get(device)
                    .and_then(|device| Some((device.sds, map.sds.get(&device.sds)?.data.clone()?)));
                if let Some(address) = address.filter(|_| *device != self.own.device) {
                    peers.insert(*device, address);
                }
            }
        }
        for (pg, config) in map.pgs.iter() {
            self.configure_if_concerned(*pg, config);
        }
        // All PGs of a device belong to one pool.
        if let Some(pool) = self.slots.keys().next().and_then(|pg| map.pools.get(&pg.pool)) {
            self.resync.set_policy(pool.rebuild);
        }
        self.learn_of_deaths();
        self.remember(Some(map));
        self.links.dial(&peers);
    }

    /// Applies a configuration if this device has, or had, a replica of the PG.
    pub(super) fn configure_if_concerned(&mut self, pg: PgId, config: &Arc<PgConfig>) {
        let mine = config.replicas.contains(&self.own.device) || config.member(self.own.device).is_some();
        if mine {
            self.departed.given(pg);
        }
        if self.departed.withholds(pg) && config.member(self.own.device).is_some() {
            tracing::error!(%pg, device = %self.own.device, "in sync here by the map, and the copy here is not whole: it takes part in nothing");
        }
        // A partially deleted replica takes no part in the PG. This is called again once the deletion is complete.
        if (mine || self.slots.contains_key(&pg)) && !self.departed.withholds(pg) {
            self.configure(pg, config, mine);
        }
    }

    fn configure(&mut self, pg: PgId, config: &Arc<PgConfig>, mine: bool) {
        let outside = config.replicas.iter().filter(|device| config.member(**device).is_none());
        let joiners: Vec<Member> = outside
            .filter(|device| self.map.device_alive(**device))
            .filter_map(|device| self.member_of(*device))
            .collect();
        let new = self.known_config(config);
        if self.memory.knows_newer(pg, &new) {
            return;
        }
        let slot = self.slot(pg);
        let known = slot.config.as_ref().map(|known| known.epoch);
        // The map's epoch can be older if the MDM's reply to a proposal arrived first.
        if known > Some(config.epoch) || (known == Some(config.epoch) && slot.joiners == joiners) {
            return;
        }
        slot.config = Some(Arc::clone(config));
        slot.joiners.clone_from(&joiners);
        if config.primary != Some(self.own.device) {
            self.moves.lead_lost(pg);
        }
        let writeback = self.map.pools.get(&pg.pool).is_some_and(|pool| pool.writeback);
        let config = replication::CoreConfig {
            pg,
            epoch: config.epoch,
            primary: config.primary,
            in_sync: config.in_sync.clone(),
            volatility: config.volatility,
            writeback,
            forced: config.forced,
            to_activate: config.to_activate,
        };
        let own = self.own;
        let other_life = new.in_sync.iter().any(|member| member.device == own.device && *member != own);
        // While a stale replica exists, keep its row current to show that others are newer. Persist nothing for a PG
        // without a replica here.
        let remembers = !other_life && (mine || self.memory.has_row(pg));
        self.memory.comes(pg, Event::Config { config, joiners }, remembers.then_some(new));
    }

    /// Returns the part of a configuration that is persisted before it takes effect.
    fn known_config(&self, config: &PgConfig) -> RememberedConfig {
        RememberedConfig {
            generation: self.map.generation,
            epoch: config.epoch,
            primary: config.primary,
            in_sync: config.in_sync.clone(),
            replicas: config.replicas.clone(),
            volatility: config.volatility,
            served: config.primary == Some(self.own.device),
        }
    }

    /// Returns this device's replica of a PG, creating it on first use: the primary may learn of a configuration before
    /// this device does.
    pub(super) fn slot(&mut self, pg: PgId) -> &mut Slot {
        let Self { slots, recovered, leases, own, links, events, trees, .. } = self;
        slots.entry(pg).or_insert_with(|| {
            let recovered = recovered.remove(&pg).map(found).unwrap_or_default();
            if !trees.is_empty() {
                events.push_back((pg, Event::Trees(Arc::clone(trees))));
            }
            events.extend(links.connected().map(|member| (pg, Event::<Payload>::PeerConnected(member))));
            Slot::new(Pg::new(pg, *own, recovered, leases))
        })
    }

    /// Discards unordered requests whose tokens the new map revokes (S20). The map's revision is confirmed once the
    /// ordered ones have been answered.
    fn revoke(&mut self, before: &ClusterMap) {
        let mut waiting = HashSet::new();
        let void = |id: &VolumeId| match (before.volumes.get(id), self.map.volumes.get(id)) {
            (Some(old), Some(new)) => new.epoch > old.epoch,
            (Some(_), None) => true,
            (None, _) => false,
        };
        let changed: HashSet<VolumeId> =
            self.map.volumes.changed_since(&before.volumes).into_iter().filter(void).collect();
        if !changed.is_empty() {
            let revoked = self.pending.matching(|request| changed.contains(&request.volume));
            waiting.extend(revoked.iter().map(|(request, _)| *request));
            self.cancel(revoked);
        }
        self.pending.drain(self.map.revision, waiting);
    }

    /// Schedules the trees of volumes deleted since the last map for purging from the next tick on. Deletions that this
    /// server missed are found by scanning the store ([`super::orphans`]).
    fn forget_deleted(&mut self, before: &ClusterMap) {
        let closed = before.generation != self.map.generation || self.map.recovering;
        if closed {
            return;
        }
        for id in self.map.volumes.changed_since(&before.volumes) {
            // A volume move also leaves a tree behind. The periodic scan would keep it for a day in a cluster that was
            // ever restored.
            let is_gone = |tree| self.map.is_deleted(id) || self.map.is_tree_deleted(tree);
            if let Some(old) = before.volumes.get(&id).filter(|old| is_gone(old.vtree)) {
                self.orphans.doom(old.vtree);
            }
        }
        // Purge the partial copy left by a cancelled move.
        for (_, moving) in before.moves().filter(|(_, moving)| self.map.is_tree_deleted(moving.to_tree)) {
            self.orphans.doom(moving.to_tree);
        }
    }
}

fn found(report: store::PgReport) -> Recovered {
    let client = |client: store::Client| replication::ClientKey { sdc: client.sdc, volume: client.volume };
    let entries = report.operations.entries.into_iter().map(|entry| replication::OperationEntry {
        client: client(entry.client),
        operation: entry.id,
        version: entry.version,
        chunk: entry.chunk,
    });
    let low_waters = report.operations.low_waters.into_iter().map(|(key, low)| (client(key), low)).collect();
    let operations = replication::OperationSnapshot { entries: entries.collect(), low_waters };
    Recovered { highest: report.highest.sequence, watermark: report.watermark, lineage: report.volatility, operations }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pflex_proto::{
        ids::{PgIndex, PoolId, SdsId},
        pb,
    };

    use super::*;
    use crate::{
        replication::ProposalReason,
        worker::{Command, Report, testing},
    };

    /// The map is delayed by network trouble, so only the reply to its proposal tells this primary that it may continue
    /// alone.
    #[tokio::test]
    async fn a_primary_goes_on_with_what_it_proposed_before_the_map_has_it() {
        let (device, mut reports) = testing::device();
        let pg = PgId { pool: PoolId(1), index: PgIndex(7) };
        let other = Member { device: DeviceId(2), sds: SdsId(2), incarnation: device.own.incarnation };
        let config = |epoch, in_sync: &[Member], fallback: &[u32]| pb::Pg {
            id: Some(pg.into()),
            epoch,
            primary_device_id: device.own.device.0,
            in_sync: in_sync.iter().copied().map(Into::into).collect(),
            replica_device_ids: vec![device.own.device.0, other.device.0],
            volatility: 1,
            fallback_device_ids: fallback.to_vec(),
            ..Default::default()
        };
        let map = |revision| {
            let map = pb::ClusterMap {
                cluster_id: testing::CLUSTER.as_bytes().to_vec(),
                cluster_generation: 1,
                revision,
                pgs: vec![config(5, &[device.own, other], &[])],
                ..Default::default()
            };
            Command::Map(Arc::new(ClusterMap::from_full(map).unwrap()))
        };
        let told = |proposed_in, epoch| Command::Reconfigured {
            proposed_in: Epoch(proposed_in),
            config: PgConfig::try_from(&config(epoch, &[device.own], &[other.device.0])).unwrap(),
        };
        device.send(map(10)).await;
        device.send(told(4, 9)).await;
        device.send(told(5, 6)).await;
        // This map lags, and must not roll the configuration back.
        device.send(map(11)).await;
        let activates = async {
            loop {
                if let Some(Report::Propose { proposal, .. }) = reports.recv().await
                    && proposal.reason == ProposalReason::Activation
                {
                    return proposal.expected_epoch;
                }
            }
        };
        let epoch = tokio::time::timeout(Duration::from_secs(60), activates).await.expect("it is about to answer");
        assert_eq!(epoch, Epoch(6));
        device.stop().await;
    }
}
