//! Replica moves, primary moves, device drains and stale replicas. Models the MDM's planning and the driver's garbage
//! collection (`worker::gc::stale_replicas`), which deletes a replica's configuration row first and then its chunks.
//!
//! Uses its own random generator, which simulations without moves do not have.

use std::collections::BTreeMap;

use pflex_proto::ids::{ChunkId, DeviceId, Epoch, Member, PgId};

use super::{
    rng::Rng,
    world::{MS, SimEvent, World},
};
use crate::{CoreConfig, Event, Pg, RoleName, testing::bugs::Bug};

/// How long a replica must be unassigned before it is deleted. In production this is a minute.
const GRACE_NS: u64 = 400 * MS;

/// What a simulated device knows about where a PG's replicas are placed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Assignment {
    epoch: Epoch,
    /// This device is assigned a replica of the PG, or is in the PG's in-sync set.
    is_assigned: bool,
    /// This device's replica of the PG is being moved to another device.
    is_move_source: bool,
    /// All replicas are in sync and the PG has a primary.
    is_healthy: bool,
    /// The cluster map is at least as new as the device's last registration, so deletions may be based on it.
    trusted: bool,
}

/// The garbage collection stage of a stale replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum GcStage {
    Unassigned { since: u64 },
    DeletingConfig { until: u64 },
    DeletingChunks,
}

/// A PG's configuration and placement, as delivered by a map update.
#[derive(Clone, Debug)]
pub(super) struct PgUpdate {
    pub(super) config: CoreConfig,
    pub(super) joiners: Vec<Member>,
    pub(super) replicas: Vec<DeviceId>,
    pub(super) leaving: Option<DeviceId>,
    pub(super) trusted: bool,
    /// The simulated cluster map update is from after the PG split.
    pub(super) is_split: bool,
    /// The revision of the snapshot layer trees in this cluster map update.
    pub(super) trees: usize,
}

/// The state of the simulated MDM's moves of replicas between devices.
pub(super) struct Rebalancer {
    rng: Rng,
    draining: Option<(DeviceId, u64)>,
    /// The number of stale replicas that the simulated devices have fully deleted.
    pub(super) dropped: u64,
}

impl Rebalancer {
    pub(super) fn new(seed: u64) -> Self {
        Self { rng: Rng::new(seed ^ 0x0de5_70ca_51de), draining: None, dropped: 0 }
    }
}

impl World {
    /// Starts random device drains and replica moves. The simulated MDM calls it while faults are injected.
    pub(super) fn plan_moves(&mut self) {
        let now = self.now;
        let faulty = self.faulty;
        let devices: Vec<DeviceId> = self.nodes.keys().copied().collect();
        let Some(rebalancer) = &mut self.rebalancer else { return };
        if !faulty || rebalancer.draining.is_some_and(|(_, until)| now > until) {
            rebalancer.draining = None;
        }
        if !faulty {
            return;
        }
        if rebalancer.draining.is_none() && rebalancer.rng.percent(2) {
            let device = *rebalancer.rng.pick(&devices);
            rebalancer.draining = Some((device, now + rebalancer.rng.between(2000, 8000) * MS));
        }
        let draining = rebalancer.draining.map(|(device, _)| device);
        for pg in self.mdm.pgs() {
            let drain = rebalancer.rng.percent(20);
            let balance = rebalancer.rng.percent(4);
            let moves_primary = rebalancer.rng.percent(3);
            let moves_target = rebalancer.rng.percent(5);
            let target = *rebalancer.rng.pick(&devices);
            let replicas = self.mdm.replicas(pg).to_vec();
            let from = match draining.filter(|device| drain && replicas.contains(device)) {
                Some(drained) => Some(drained),
                None => balance.then(|| *rebalancer.rng.pick(&replicas)),
            };
            let free = Some(target) != draining;
            let made = match from {
                Some(from) => free && self.mdm.begin_move(pg, from, target),
                None => moves_target && free && self.mdm.move_lost(pg, target),
            };
            if made {
                self.made.push((target, pg));
            } else if moves_primary && from.is_none() {
                self.mdm.move_primary(pg, target);
            }
        }
        for (device, pg) in std::mem::take(&mut self.made) {
            self.ensure_replica(device, pg);
        }
    }

    /// Creates a replica's store and state machine if missing, as the driver does when it first sees a PG.
    fn ensure_replica(&mut self, device: DeviceId, pg: PgId) {
        let now = self.now;
        let node = self.nodes.get_mut(&device).expect("known node");
        node.stores.entry(pg).or_default();
        if !node.up || node.pgs.contains_key(&pg) {
            return;
        }
        let own = node.member();
        let clock = node.clock(now);
        let recovered = node.stores[&pg].applied.recovered();
        let mut core = Pg::new(pg, own, recovered, &node.leases);
        for member in node.connected.clone() {
            core.handle(clock, &node.leases, Event::PeerConnected(member), &mut Vec::new());
        }
        node.pgs.insert(pg, core);
    }

    /// Delivers a configuration to a device (`worker::apply::configs`, `worker::gc::stale_replicas`).
    pub(super) fn configure(&mut self, device: DeviceId, pg: PgId, update: PgUpdate) -> Result<(), String> {
        let PgUpdate { config, joiners, replicas, leaving, trusted, is_split, trees } = update;
        self.deliver_trees(device, trees)?;
        if is_split && !self.nodes[&device].is_split {
            self.split_on(device)?;
        }
        let is_assigned = replicas.contains(&device) || config.in_sync.iter().any(|member| member.device == device);
        let copies = replicas.len() - usize::from(leaving.is_some());
        let early = Bug::DropLeaving.is_planted();
        let is_healthy =
            config.primary.is_some() && config.in_sync.len() >= if early { copies } else { replicas.len() };
        let assignment = Assignment {
            epoch: config.epoch,
            is_assigned,
            is_move_source: leaving == Some(device),
            is_healthy,
            trusted,
        };
        let node = self.nodes.get_mut(&device).expect("known node");
        if node.assignments.get(&pg).is_some_and(|known| known.epoch > assignment.epoch) {
            return Ok(());
        }
        node.assignments.insert(pg, assignment);
        if !node.stores.contains_key(&pg) {
            return Ok(());
        }
        let is_partial = node.stale_replicas.get(&pg) == Some(&GcStage::DeletingChunks);
        if is_assigned && !is_partial {
            node.stale_replicas.remove(&pg);
        }
        // A partly deleted replica must not take part in its PG.
        if is_partial && !Bug::UsePartlyDeleted.is_planted() {
            return Ok(());
        }
        if is_assigned && !is_partial {
            node.stores.get_mut(&pg).expect("seen above").row = true;
        }
        self.drop_foreign_shards(device, &config);
        self.step(device, pg, Event::Config { config, joiners })
    }

    /// Advances the garbage collection of a device's stale replicas. Called on each tick.
    pub(super) fn advance_gc(&mut self, device: DeviceId) -> Result<(), String> {
        let early = Bug::DropLeaving.is_planted();
        let assignments: BTreeMap<PgId, Assignment> = self.nodes[&device].assignments.clone();
        for (pg, assignment) in assignments {
            let is_stale = assignment.trusted && (!assignment.is_assigned || (early && assignment.is_move_source));
            let node = self.nodes.get_mut(&device).expect("known node");
            let (Some(store), Some(core)) = (node.stores.get_mut(&pg), node.pgs.get(&pg)) else { continue };
            let stage = node.stale_replicas.get(&pg).copied();
            let next = match stage {
                // Never delete a replica based on an outdated cluster map: it might be in the in-sync set.
                Some(GcStage::DeletingChunks) if !assignment.trusted => stage,
                Some(GcStage::DeletingChunks) if !store.drop_some() => stage,
                Some(GcStage::DeletingChunks) => {
                    node.stale_replicas.remove(&pg);
                    node.dropped_in.insert(pg, assignment.epoch);
                    self.dropped(device, pg)?;
                    continue;
                }
                _ if !is_stale => None,
                None if store.row => Some(GcStage::Unassigned { since: self.now }),
                None => None,
                Some(GcStage::Unassigned { since }) => {
                    let status = core.status();
                    let left = early
                        || status.epoch == assignment.epoch
                            && matches!(status.role, RoleName::Joiner | RoleName::Outside);
                    let due = self.now >= since + GRACE_NS && assignment.is_healthy;
                    match due && left {
                        true => Some(GcStage::DeletingConfig { until: self.now + self.decay.below(100) * MS }),
                        false => stage,
                    }
                }
                Some(GcStage::DeletingConfig { until }) if self.now < until => {
                    if Bug::DropChunksFirst.is_planted() {
                        store.drop_some();
                    }
                    stage
                }
                Some(GcStage::DeletingConfig { .. }) => {
                    store.row = false;
                    Some(GcStage::DeletingChunks)
                }
            };
            match next {
                Some(stage) => drop(node.stale_replicas.insert(pg, stage)),
                None => drop(node.stale_replicas.remove(&pg)),
            }
        }
        Ok(())
    }

    /// Finishes deleting a stale replica and fetches the PG configuration that was withheld meanwhile.
    fn dropped(&mut self, device: DeviceId, pg: PgId) -> Result<(), String> {
        if let Some(rebalancer) = &mut self.rebalancer {
            rebalancer.dropped += 1;
        }
        if !Bug::KeepWatermarkOfDeleted.is_planted() {
            self.step(device, pg, Event::ReplicaDeleted)?;
        }
        let delay = self.mdm_delay(device);
        let incarnation = self.nodes[&device].incarnation;
        self.after(delay, SimEvent::Fetch(device, incarnation, pg));
        Ok(())
    }

    /// Checks that no device keeps chunks of a PG that it is not assigned (safety rule S19).
    pub(super) fn check_no_stale_chunks(&self) -> Result<(), String> {
        for (device, node) in &self.nodes {
            for (pg, store) in &node.stores {
                let left: Vec<&ChunkId> = store.durable.chunks.keys().collect();
                if !self.mdm.replicas(*pg).contains(device) && !left.is_empty() {
                    let assignment = node.assignments.get(pg);
                    let stage = node.stale_replicas.get(pg);
                    let core = node.pgs.get(pg).map(|core| core.status());
                    return Err(format!(
                        "pg {pg}: unassigned {device} keeps {} chunks: {assignment:?}, {stage:?}, {core:?}",
                        left.len()
                    ));
                }
            }
        }
        Ok(())
    }
}
