//! Operations that span several components, or that must run the replication cores between two of their steps: a new
//! map, a snapshot barrier, a PG split. This file fixes the order of the steps; the components do the work.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
};

use pflex_common::map::ClusterMap;
use pflex_proto::{
    ids::{Epoch, PgId, VolumeId},
    pb::{CutOrder, CutStep, LayersReport},
    pg_config::PgConfig,
};
use tokio::sync::mpsc;

use super::{Worker, settle::Dependency};
use crate::{
    checksummed_payload::Payload,
    replication::{Event, RoleName},
    store::{MetaError, PoolPgCount},
    worker::{
        apply::{
            configs::{ConfigStager, may_apply_early, peer_addresses},
            split::SplitPlan,
        },
        gc::{former_replicas, stale_replicas::is_pool_deleted},
        io::heads::BarrierAttempt,
        pg::{
            replica::LocalReplica,
            split::{PgCountComparison, SplitStep, compare_pg_counts, missed_split},
        },
        recovery::configs::ConfigUpdate,
        volume_move::MoveContext,
    },
};

impl Worker {
    pub(crate) fn on_map(&mut self, map: Arc<ClusterMap>) {
        if map.content_checks {
            // A store that fails here takes no more changes, and reports that by itself.
            _ = self.store.allow_xxh3();
        }
        let before = std::mem::replace(&mut self.env.map, map);
        let (_, requests, mut cx) = self.client_io();
        requests.revoke(&mut cx, &before);
        self.deleted_volumes.on_map(&self.env, &before);
        self.scrub.publish(&self.env, &self.store);
        let waiting = self.split.cancel(self.store.narrow());
        // S19: replicas that the restored backup lists as in sync may have left their PG since. Until the recovery
        // ends, no PG is served and this device's persisted configurations stay unchanged.
        if self.env.map.recovering {
            return;
        }
        let due = compare_pg_counts(&self.env, &self.store);
        let was_ahead = self.env.counters.ahead_of_map.swap(due == PgCountComparison::OldMap, Ordering::Relaxed);
        match due {
            PgCountComparison::Equal => self.apply_configurations(),
            PgCountComparison::Split(into) => self.split.schedule(self.store.narrow(), into, waiting),
            PgCountComparison::OldMap if was_ahead => {}
            PgCountComparison::OldMap => {
                let why = self.env.counters.warning();
                tracing::error!(
                    device = %self.env.own.device, why,
                    "ignoring the PG configurations of the cluster map"
                );
            }
        }
    }

    /// Applies a PG configuration that this device proposed and the MDM accepted, if it need not wait for the map.
    pub(crate) fn on_reconfigured(&mut self, proposed_in: Epoch, config: PgConfig) {
        if may_apply_early(&self.env, &self.pgs, proposed_in, &config)
            && compare_pg_counts(&self.env, &self.store) == PgCountComparison::Equal
        {
            self.config_stager().stage(config.pg, &Arc::new(config));
            self.persist_configurations(None);
        }
    }

    /// Applies the map's configurations of the local PGs, and dials their peers.
    fn apply_configurations(&mut self) {
        self.follow_coding();
        let peers = peer_addresses(&self.env);
        let has_role = |(_, replica): &(&PgId, &LocalReplica)| replica.core.status().role != RoleName::Outside;
        let is_former = |pg| is_pool_deleted(&self.env.map, pg) || missed_split(&self.env, &self.store, pg).is_some();
        let former = self.pgs.iter().filter(|(pg, _)| is_former(**pg));
        self.end_roles(former.filter(has_role).map(|(pg, _)| *pg).collect());
        self.config_stager().stage_all();
        if let Some(pool) = self.env.pool() {
            self.resync.set_policy(pool.rebuild);
        }
        self.dead_peers.end_leases_of_dead_peers(&self.env, &mut self.pgs);
        self.persist_configurations(Some(Arc::clone(&self.env.map)));
        self.links.dial(&peers, &self.env.map);
    }

    /// Persists the PG configurations from a cluster map or from the MDM's reply to a proposal, then applies them.
    fn persist_configurations(&mut self, map: Option<Arc<ClusterMap>>) {
        if let Some(update) = self.configs.persist(&self.env, &self.store, map) {
            self.apply_update(update);
        }
    }

    pub(crate) fn on_configs_persisted(&mut self, result: Result<(), MetaError>) {
        let update = self.configs.on_persisted(&self.store, result);
        self.apply_update(update);
    }

    fn apply_update(&mut self, ConfigUpdate { events, map }: ConfigUpdate) {
        match map {
            Some(map) => self.put_in_force(&map, events),
            None => self.pgs.extend(events),
        }
    }

    /// Applies a map whose trees and PG configurations are durable. Head layers and trees go first, so that a new
    /// primary already has them (layer rule L5).
    pub(crate) fn put_in_force(&mut self, map: &Arc<ClusterMap>, configurations: Vec<(PgId, Event<Payload>)>) {
        let has_other_trees = !map.trees.is_same(&self.heads.map().trees);
        let pool = |map: &ClusterMap| map.devices.get(&self.env.own.device).and_then(|device| device.pool);
        let has_other_pool = pool(map) != pool(self.heads.map());
        let raised = self.heads.apply_map(Arc::clone(map));
        self.recall_writes(&raised);
        self.barriers.retain_running(&self.heads);
        if has_other_trees {
            self.pgs.set_trees(Arc::new(map.tree_layers()));
        }
        // After this device joins a pool, the pool's other devices also wait for it to report its tree revision.
        if has_other_trees || (has_other_pool && !map.trees.is_empty()) {
            self.merger.trees_changed();
        }
        self.pgs.extend(configurations);
        self.run_cores_for(Dependency::MapInForce);
        let ended = self.moves.follow_map(&self.env, &self.heads);
        // Cancel the late writes of finished volume moves: they could land in a layer that has been merged since.
        self.recall_writes(&ended);
        self.moves.retarget(&self.heads, &mut self.links, &mut self.connections);
        self.release_gate();
        self.env.counters.in_force.send_replace(map.revision);
    }

    pub(crate) fn on_barrier_order(&mut self, order: &CutOrder, leader: mpsc::Sender<LayersReport>) {
        let attempt = BarrierAttempt { barrier: order.cut_id, number: order.attempt };
        let mut unbroken = false;
        match order.step() {
            CutStep::Close => self.close_gate(attempt),
            CutStep::Open => unbroken = self.heads.open_gate(attempt),
            CutStep::Unspecified | CutStep::Prepare | CutStep::Settle => return,
        }
        if self.barriers.acknowledge(&self.env, order, unbroken, leader) {
            self.release_gate();
        }
    }

    fn close_gate(&mut self, attempt: BarrierAttempt) {
        let raised = self.heads.close_gate(attempt, self.env.time());
        if raised.is_empty() {
            return;
        }
        // Cancel unordered writes first: no write may reach the snapshot's layers after the barrier has recorded each
        // PG's last sequence number.
        self.recall_writes(&raised);
        self.barriers.record_close(&self.env, &self.heads, &self.pgs, attempt);
    }

    /// Resumes IO for snapshot barriers that have timed out, and reports those whose writes are durable on all
    /// replicas. Also answers queries for data. Runs in every loop iteration.
    pub(crate) fn advance_barriers(&mut self) {
        if self.barriers.is_empty() {
            return;
        }
        let now = self.env.time();
        if self.heads.expires_at().is_some_and(|at| at <= now) {
            self.heads.expire(now);
            self.release_gate();
        }
        self.barriers.advance(&self.env, self.store.narrow(), &self.heads, &self.pgs);
    }

    /// Resubmits all requests held for a snapshot, a volume move or space; those that must still wait are held again.
    pub(super) fn release_gate(&mut self) {
        for (request, admitted) in self.requests.take_held() {
            let (_, requests, mut cx) = self.client_io();
            if requests.resubmit(&mut cx, request, admitted) {
                self.run_cores_for(Dependency::Allocation);
            }
        }
    }

    /// Cancels these volumes' writes that have no sequence number yet, so that none lands in a closed layer (layer rule
    /// L6). The PG state machines have discarded them on return, and the clients resend them.
    fn recall_writes(&mut self, volumes: &BTreeSet<VolumeId>) {
        if self.requests.recall_writes(&mut self.pgs, volumes) {
            self.run_cores_for(Dependency::Recall);
        }
    }

    /// Copies more data of volume moves. Returns `false` if no event has allowed that.
    pub(super) fn advance_moves(&mut self) -> bool {
        let Self { env, store, heads, pgs, links, connections, requests, moves, split, .. } = self;
        moves.advance(&mut MoveContext { env, store: store.narrow(), heads, pgs, links, connections, requests }, split)
    }

    /// Deletes one batch of chunks of a deleted volume, or else of a stale replica. Returns whether more may be left.
    pub(crate) fn collect_garbage(&mut self) -> bool {
        if !self.split.allows_background_work(&self.store) {
            return false;
        }
        if self.deleted_volumes.purge_batch(&self.env, self.store.narrow()) {
            return true;
        }
        if self.erasure.policy.is_some() && former_replicas::purge_batch(&self.env, self.store.narrow(), &mut self.pgs)
        {
            return true;
        }
        let Some(pg) = self.stale_replicas.purge_batch(&self.env, self.store.narrow(), &mut self.pgs) else {
            return self.stale_replicas.next_to_purge(&self.env.map).is_some();
        };
        // Apply the PG configuration that was withheld while the stale replica was being deleted.
        if let Some(config) = self.env.map.pgs.get(&pg).cloned() {
            self.config_stager().stage(pg, &config);
            self.persist_configurations(None);
        }
        true
    }

    /// Advances a pending PG split, and returns whether it did. Runs in every loop iteration.
    pub(crate) async fn advance_split(&mut self) -> bool {
        let Some(step) = self.split.next_step(&self.store) else { return false };
        if step == SplitStep::PausePgs {
            self.pause_pgs();
            self.settle();
        }
        let Some(into) = self.split.take_if_quiesced(&self.store) else { return step == SplitStep::PausePgs };
        // Boxed, so that the loop does not carry this large future in every turn.
        Box::pin(self.execute_split(into)).await;
        self.settle();
        true
    }

    /// Ends the roles of all PGs, because nothing may be in flight during the split. Also discards pre-split
    /// configurations that are still being persisted: a child PG must not act in its parent's.
    fn pause_pgs(&mut self) {
        self.configs.discard_uncommitted();
        self.end_roles(self.pgs.ids().copied().collect());
    }

    fn end_roles(&mut self, pgs: Vec<PgId>) {
        let mut effects = Vec::new();
        for pg in pgs {
            self.moves.on_primary_lost(pg);
            let Some(demand) = self.pgs.pause(pg, self.env.time(), &mut effects) else { continue };
            for effect in effects.drain(..) {
                self.execute(pg, effect);
            }
            self.resync.set_demand(pg, demand);
        }
    }

    /// Splits the PGs in the store, then applies the cluster map that raised the PG count.
    async fn execute_split(&mut self, into: PoolPgCount) {
        let plan = SplitPlan::new(&self.env, &self.store, &self.configs, into);
        match plan.split_store(self.store.narrow()).await {
            Ok(durable) => self.on_durable(Ok(durable)),
            // The PG split failed: the PGs stay paused, and the device is out of service.
            Err(poison) => return self.on_durable(Err(poison)),
        }
        self.split_erasure();
        self.run_cores_for(Dependency::Split);
        let Self { env, links, pgs, configs, stale_replicas, moves, store, scrub, .. } = self;
        plan.split_pgs(scrub, ConfigStager { env, store, links, pgs, configs, stale_replicas, moves });
        match compare_pg_counts(&self.env, &self.store) {
            PgCountComparison::Equal => self.apply_configurations(),
            PgCountComparison::Split(next) => self.split.schedule_paused(self.store.narrow(), next),
            PgCountComparison::OldMap => {}
        }
    }

    fn config_stager(&mut self) -> ConfigStager<'_> {
        let Self { env, store, links, pgs, configs, stale_replicas, moves, .. } = self;
        ConfigStager { env, store, links, pgs, configs, stale_replicas, moves }
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::{
        ids::{DeviceId, Member, Revision, SdsId},
        pb,
    };

    use super::*;
    use crate::{replication::Body, worker::testing};

    const PG: PgId = PgId { pool: pflex_proto::ids::PoolId(1), index: pflex_proto::ids::PgIndex(7) };

    /// Returns a primary of epoch 5 that is persisting revision 6, in which device 2 succeeds it.
    async fn deposed_primary() -> Worker {
        let (device, meta) = testing::disk();
        let (_commands, commands) = mpsc::channel(1);
        let mut worker = Worker::new(testing::config(device, &meta).0, Arc::default(), commands);
        let own = worker.env.own;
        let other = Member { device: DeviceId(2), sds: SdsId(2), ..own };
        let map = |epoch, in_sync: &[Member]| {
            let pg = pb::Pg {
                id: Some(PG.into()),
                epoch,
                primary_device_id: in_sync[0].device.0,
                in_sync: in_sync.iter().copied().map(Into::into).collect(),
                replica_device_ids: vec![1, 2],
                volatility: 1,
                ..Default::default()
            };
            let cluster_id = testing::CLUSTER.as_bytes().to_vec();
            let map = pb::ClusterMap { cluster_id, cluster_generation: 1, revision: epoch, ..Default::default() };
            Arc::new(ClusterMap::from_full(pb::ClusterMap { pgs: vec![pg], ..map }).unwrap())
        };
        worker.on_map(map(5, &[own, other]));
        let result = worker.receivers.configs_persisted.recv().await.unwrap();
        worker.on_configs_persisted(result);
        worker.pgs.push(PG, Event::PeerConnected(other));
        worker.settle();
        worker.links.tap = Some(Vec::new());
        worker.on_map(map(6, &[other]));
        worker.settle();
        worker
    }

    fn returned_leases(worker: &Worker) -> Vec<(DeviceId, Epoch)> {
        let sent = worker.links.tap.iter().flatten();
        sent.filter(|message| matches!(message.body, Body::ReturnLeases)).map(|it| (it.to.device, it.epoch)).collect()
    }

    #[tokio::test]
    async fn a_handover_ends_only_when_the_leases_are_returned() {
        let mut worker = deposed_primary().await;
        let has_handed_over = |worker: &Worker| worker.env.counters.has_handed_over(Revision(6));
        assert_eq!((has_handed_over(&worker), returned_leases(&worker)), (false, vec![]));
        worker.on_configs_persisted(Ok(()));
        worker.settle();
        assert_eq!((has_handed_over(&worker), returned_leases(&worker)), (true, vec![(DeviceId(2), Epoch(6))]));
    }

    #[tokio::test]
    async fn a_primary_that_cannot_persist_its_successor_returns_its_leases() {
        // The failed primary proposes to step down, in a local task.
        let tasks = tokio::task::LocalSet::new();
        let _entered = tasks.enter();
        let mut worker = deposed_primary().await;
        worker.on_configs_persisted(Err(MetaError { message: "the disk is gone".into() }));
        worker.settle();
        assert_eq!(returned_leases(&worker), [(DeviceId(2), Epoch(6))]);
        assert_eq!(worker.pgs[&PG].core.config().map(|config| config.epoch), Some(Epoch(5)));
    }
}
