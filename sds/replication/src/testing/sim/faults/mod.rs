//! Injects random faults, such as crashes and network partitions, into the simulated cluster.

pub(super) mod disk_rollback;
pub(super) mod frozen_device;
pub(super) mod media_errors;

use pflex_proto::ids::{DeviceId, PgId};

use super::{
    rng::Rng,
    store::Data,
    world::{MS, SimEvent, World},
};
use crate::{Body, Proposal, ProposalReason, testing::bugs::Bug};

/// Injects one random fault and schedules the next.
pub(super) fn inject(world: &mut World) {
    if !world.injects_faults() {
        return;
    }
    let devices: Vec<_> = world.nodes.keys().copied().collect();
    let device = *world.rng.pick(&devices);
    let pairs = world.pairs();
    let pair = *world.rng.pick(&pairs);
    let now = world.now;
    if world.mdm.writeback && world.rng.percent(12) {
        // Power fails on all nodes, at slightly different times (safety rule S14).
        for device in devices {
            let delay = world.rng.below(30 * MS);
            let down = random_duration(&mut world.rng, 20, 4500);
            world.crash_after(delay, device, down);
        }
        let calm = random_duration(&mut world.rng, 5, 4500);
        return world.next_fault_after(calm);
    }
    match world.rng.below(100) {
        0..22 => {
            let down = random_duration(&mut world.rng, 20, 4000);
            world.crash(device, down);
        }
        22..26 => {
            for device in devices {
                let down = random_duration(&mut world.rng, 20, 1500);
                world.crash(device, down);
            }
        }
        26..41 => {
            let pause = random_duration(&mut world.rng, 50, 8000);
            world.pause(device, pause);
        }
        41..61 => world.disconnect(pair),
        61..73 => {
            let until = now + random_duration(&mut world.rng, 100, 6000);
            world.network.block(pair, until);
            if world.rng.percent(50) {
                world.disconnect(pair);
            }
        }
        73..83 => {
            let until = now + random_duration(&mut world.rng, 100, 6000);
            world.nodes.get_mut(&device).expect("known node").mdm_blocked_until = until;
        }
        // Partition the node from its peers and the MDM, while clients can still reach it.
        83..88 => {
            let until = now + random_duration(&mut world.rng, 1000, 8000);
            for pair in pairs.into_iter().filter(|(a, b)| *a == device || *b == device) {
                world.network.block(pair, until);
            }
            world.nodes.get_mut(&device).expect("known node").mdm_blocked_until = until;
            world.mark_unresponsive(device, 500);
        }
        88..95 => {
            let until = now + random_duration(&mut world.rng, 100, 3000);
            world.nodes.get_mut(&device).expect("known node").slow_until = until;
        }
        _ => world.nodes.get_mut(&device).expect("known node").full = true,
    }
    let calm = random_duration(&mut world.rng, 5, 4500);
    world.next_fault_after(calm);
}

/// Sometimes crashes a primary during reconciliation or resync, a window too narrow for random faults (safety rule S1).
pub(super) fn crash_on_message(world: &mut World, sender: DeviceId, body: &Body<Data>) {
    let chance = match body {
        Body::Fix { .. } => 20,
        Body::SyncChunk { .. } => 3,
        _ => 0,
    };
    if world.injects_faults() && world.rng.percent(chance) {
        let delay = world.rng.below(8 * MS);
        let down = random_duration(&mut world.rng, 20, 4000);
        world.crash_after(delay, sender, down);
    }
}

/// Sometimes partitions a primary from the MDM and the joiner while its join proposal commits (safety rule S3).
pub(super) fn partition_on_proposal(world: &mut World, primary: DeviceId, proposal: &Proposal) {
    let ProposalReason::JoinerSynced(joiner) = proposal.reason else { return };
    if world.injects_faults() && world.rng.percent(20) {
        let until = world.now + random_duration(&mut world.rng, 100, 8000);
        let pair = (primary.min(joiner.device), primary.max(joiner.device));
        world.network.block(pair, until);
        if world.rng.percent(50) {
            world.disconnect(pair);
        }
        world.nodes.get_mut(&primary).expect("known node").mdm_blocked_until = until;
    }
}

/// Sometimes crashes a new primary around its activation, while the other replicas are returning (safety rule S11).
pub(super) fn crash_new_primary(world: &mut World, device: DeviceId, pg: PgId) {
    let config = world.mdm.config(pg);
    let alone = config.needs_activation && config.primary == Some(device);
    if world.injects_faults() && alone && world.rng.percent(15) {
        let delay = random_duration(&mut world.rng, 1, 5000);
        let down = world.rng.between(3500, 8000) * MS;
        world.crash_after(delay, device, down);
    }
}

/// Returns a random duration in nanoseconds, biased toward short ones. The bounds are in milliseconds.
fn random_duration(rng: &mut Rng, low_ms: u64, high_ms: u64) -> u64 {
    let ceiling = rng.between(low_ms, high_ms);
    rng.between(low_ms, ceiling) * MS
}

/// Ends all faults injected into the simulation. Crashed nodes restart as scheduled.
pub(super) fn heal(world: &mut World) {
    world.faulty = false;
    world.network.heal();
    media_errors::heal(world);
    let now = world.now;
    for node in world.nodes.values_mut() {
        node.slow_until = 0;
        node.mdm_blocked_until = 0;
        node.full = false;
        // A node that is paused resumes by itself, so there is nothing to heal.
        debug_assert!(node.paused_until < now + 10_000 * MS);
    }
}

impl World {
    fn injects_faults(&self) -> bool {
        self.faulty && !self.no_faults
    }

    pub(super) fn pause(&mut self, device: DeviceId, length: u64) {
        let until = self.now + length;
        let node = self.nodes.get_mut(&device).expect("known node");
        if node.up && node.paused_until < self.now {
            node.paused_until = until;
            self.at(until, SimEvent::Resume(device));
            self.mark_unresponsive(device, 500);
        }
    }

    /// Marks a device unresponsive. Its peers take that for proof of death only with `Bug::TimeoutIsProof` (safety rule
    /// S8).
    pub(super) fn mark_unresponsive(&mut self, device: DeviceId, within: u64) {
        if Bug::TimeoutIsProof.is_planted() {
            self.prove_dead(device, within);
        }
    }
}
