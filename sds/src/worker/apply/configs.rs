//! Derives from a cluster map which PGs have a replica here, in which configuration, and who their peers are.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use pflex_common::net::Endpoint;
use pflex_proto::{
    ids::{DeviceId, Epoch, Member, PgId, SdsId},
    pg_config::PgConfig,
};

use crate::{
    replication::{self, Event},
    store::{PersistedCoding, PersistedConfig, Store},
    worker::{
        context::env::Env,
        gc::stale_replicas::StaleReplicaGc,
        peers::links::Links,
        pg::{coding::coding_of, split::missed_split, table::PgTable},
        recovery::configs::PersistedConfigs,
        volume_move::VolumeMoves,
    },
};

/// Turns PG configurations into events for the replication cores, which get them once they are persisted. Borrowed for
/// one map or one configuration.
pub(crate) struct ConfigStager<'a> {
    pub(crate) env: &'a Env,
    pub(crate) store: &'a Store,
    pub(crate) links: &'a Links,
    pub(crate) pgs: &'a mut PgTable,
    pub(crate) configs: &'a mut PersistedConfigs,
    pub(crate) stale_replicas: &'a mut StaleReplicaGc,
    pub(crate) moves: &'a mut VolumeMoves,
}

impl ConfigStager<'_> {
    /// Prepares the configurations of the PGs that have or had a replica here to be persisted and then applied.
    pub(crate) fn stage_all(&mut self) {
        let Env { map, own, .. } = self.env;
        let local: BTreeSet<PgId> =
            map.pgs_on(own.device).map(|config| config.pg).chain(self.pgs.ids().copied()).collect();
        for config in local.iter().filter_map(|pg| map.pgs.get(pg)) {
            self.stage(config.pg, config);
        }
    }

    /// Prepares a PG's configuration to be persisted and then applied, if this device has or had a replica of the PG.
    pub(crate) fn stage(&mut self, pg: PgId, config: &Arc<PgConfig>) {
        if missed_split(self.env, self.store, pg).is_some() {
            return;
        }
        let mine = config.replicas.contains(&self.env.own.device) || config.member(self.env.own.device).is_some();
        if mine {
            self.stale_replicas.cancel_removal(pg);
        }
        if self.stale_replicas.is_partially_deleted(pg) && config.member(self.env.own.device).is_some() {
            tracing::error!(
                %pg, device = %self.env.own.device,
                "replica is not serving: the cluster map lists it as in sync, but it is partially deleted"
            );
        }
        // A partially deleted replica takes no part in the PG. This is called again once the deletion is complete.
        if (mine || self.pgs.contains(&pg)) && !self.stale_replicas.is_partially_deleted(pg) {
            self.configure(pg, config, mine);
        }
    }

    fn configure(&mut self, pg: PgId, config: &Arc<PgConfig>, mine: bool) {
        let outside = config.replicas.iter().filter(|device| config.member(**device).is_none());
        let joiners: Vec<Member> = outside
            .filter(|device| config.has_replica_on(**device) && self.env.map.is_device_up(**device))
            .filter_map(|device| self.env.member_of(*device))
            .collect();
        let new = self.persisted_part(config);
        if self.configs.has_newer(pg, &new) {
            return;
        }
        let replica = self.pgs.get_or_create(self.links.connected(), pg);
        let known = replica.config.as_ref().map(|known| known.epoch);
        let min_in_sync = self.env.map.pools.get(&pg.pool).map_or(1, |pool| pool.min_in_sync);
        let coding = coding_of(self.env, config);
        let is_unchanged = replica.joiners == joiners && replica.min_in_sync == min_in_sync && replica.coding == coding;
        // The map's epoch can be older if the MDM's reply to a proposal arrived first.
        if known > Some(config.epoch) || (known == Some(config.epoch) && is_unchanged) {
            return;
        }
        replica.config = Some(Arc::clone(config));
        replica.joiners.clone_from(&joiners);
        replica.min_in_sync = min_in_sync;
        replica.coding.clone_from(&coding);
        if config.primary != Some(self.env.own.device) {
            self.moves.on_primary_lost(pg);
        }
        let writeback = self.env.map.pools.get(&pg.pool).is_some_and(|pool| pool.writeback);
        let config = replication::CoreConfig {
            pg,
            epoch: config.epoch,
            primary: config.primary,
            in_sync: config.in_sync.clone(),
            min_in_sync,
            volatility: config.volatility,
            writeback,
            forced: config.forced,
            needs_activation: config.to_activate,
            coding,
        };
        let own = self.env.own;
        let has_other_incarnation = new.in_sync.iter().any(|member| member.device == own.device && *member != own);
        // While a stale replica exists, keep its persisted configuration current, so that a restore from backup sees
        // that other replicas are newer. Persist nothing for a PG without a replica here.
        let persists = !has_other_incarnation && (mine || self.configs.has_row(pg));
        self.configs.stage(pg, Event::Config { config, joiners }, persists.then_some(new));
    }

    /// Returns the part of a PG's configuration that the device persists before it takes effect.
    fn persisted_part(&self, config: &PgConfig) -> PersistedConfig {
        PersistedConfig {
            generation: self.env.map.generation,
            epoch: config.epoch,
            primary: config.primary,
            in_sync: config.in_sync.clone(),
            replicas: config.replicas.clone(),
            volatility: config.volatility,
            served: config.primary == Some(self.env.own.device),
            coding: config.coding.as_ref().map(|coding| PersistedCoding {
                data_shards: coding.scheme.data_shards,
                parity_shards: coding.scheme.parity_shards,
                leaving: coding.leaving,
            }),
        }
    }
}

/// Returns the other devices of the local PGs, each with its server and address.
pub(crate) fn peer_addresses(env: &Env) -> HashMap<DeviceId, (SdsId, Endpoint)> {
    let own = env.own.device;
    let mine = |config: &PgConfig| config.replicas.contains(&own) || config.member(own).is_some();
    let map = &env.map;
    let mut peers: HashMap<DeviceId, _> = HashMap::new();
    for config in map.pgs_on(own).filter(|config| mine(config)) {
        for device in config.replicas.iter().chain(config.in_sync.iter().map(|member| &member.device)) {
            let address =
                map.devices.get(device).and_then(|device| Some((device.sds, map.sds.get(&device.sds)?.data.clone()?)));
            if let Some(address) = address.filter(|_| *device != env.own.device) {
                peers.insert(*device, address);
            }
        }
    }
    peers
}

/// Returns whether a configuration that this device proposed may be applied before it appears in the map. It must
/// directly follow the epoch in which it was proposed; any intervening change, above all a PG split (safety rule S25),
/// must come from the map.
pub(crate) fn may_apply_early(env: &Env, pgs: &PgTable, proposed_in: Epoch, config: &PgConfig) -> bool {
    let known = pgs.get(&config.pg).and_then(|replica| replica.config.as_ref());
    let follows = known.is_some_and(|known| known.epoch == proposed_in && config.epoch == proposed_in.next());
    // A device becomes primary only through a cluster map, which also tells it each volume's writable layer (layer rule
    // L5).
    let own = Some(env.own.device);
    let becomes_primary = config.primary == own && known.is_some_and(|known| known.primary != own);
    follows && !becomes_primary && !env.map.recovering
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pflex_common::map::ClusterMap;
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
    async fn a_primary_applies_its_accepted_proposal_before_the_map_has_it() {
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
        let reconfigured = |proposed_in, epoch| Command::Reconfigured {
            proposed_in: Epoch(proposed_in),
            config: PgConfig::try_from(&config(epoch, &[device.own], &[other.device.0])).unwrap(),
        };
        device.send(map(10)).await;
        device.send(reconfigured(4, 9)).await;
        device.send(reconfigured(5, 6)).await;
        // This cluster map is outdated, and must not roll the PG's configuration back.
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
        let epoch =
            tokio::time::timeout(Duration::from_secs(60), activates).await.expect("the primary is about to serve");
        assert_eq!(epoch, Epoch(6));
        device.stop().await;
    }
}
