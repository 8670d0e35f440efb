//! Simulated traffic between nodes: connections, leases, and exchanges with the MDM.

use pflex_proto::ids::{DeviceId, Incarnation, PgId};

use super::{
    network::Pair,
    replica_moves::PgUpdate,
    snapshots::Volumes,
    store::Data,
    world::{Item, MS, SimEvent, World},
};
use crate::{CoreConfig, Event, LeaseRequest, Message, Proposal, ProposalReason};

impl World {
    pub(super) fn send(&mut self, device: DeviceId, message: Message<Data>) {
        if let Some(pages) = &mut self.small_pages {
            pages.on_send(&message);
        }
        let to = message.to.device;
        super::faults::crash_on_message(self, device, &message.body);
        super::faults::media_errors::corrupt_before_message(self, device, message.pg, &message.body);
        if let Some(when) = self.network.send(self.now, device, to, &mut self.rng) {
            let incarnation = message.to.incarnation;
            let id = self.next + 1;
            self.at(when, SimEvent::ToNode(to, incarnation, Item::Message(message)));
            self.network.sent(device, to, id, when);
        }
    }

    pub(super) fn reconnect(&mut self, pair: Pair) {
        let (a, b) = pair;
        let both = self.nodes[&a].up && self.nodes[&b].up;
        let incarnations = (self.nodes[&a].incarnation, self.nodes[&b].incarnation);
        if both && self.network.connect(self.now, pair) {
            self.node_after(MS / 10, a, Item::Connected(b, incarnations.1));
            self.node_after(MS / 10, b, Item::Connected(a, incarnations.0));
        }
        let again = self.rng.between(20, 60) * MS;
        self.after(again, SimEvent::Reconnect(pair));
    }

    /// Breaks a connection. Some in-flight messages are lost, and each end notices after its own delay.
    pub(super) fn disconnect(&mut self, pair: Pair) {
        let Some(in_flight) = self.network.disconnect(pair) else { return };
        for mut direction in in_flight {
            let kept = self.rng.below(direction.len() as u64 + 1) as usize;
            for id in direction.drain(kept..) {
                self.events.insert(id, SimEvent::Resume(DeviceId(0)));
            }
        }
        let (a, b) = pair;
        let mut last = 0;
        for (end, other) in [(a, b), (b, a)] {
            let delay = if self.rng.percent(85) { self.rng.below(20 * MS) } else { self.rng.below(1500 * MS) };
            last = last.max(delay);
            let peer_incarnation = self.nodes[&other].incarnation;
            self.node_after(delay, end, Item::Disconnected(other, peer_incarnation));
        }
        self.network.not_before(pair, self.now + last + MS);
    }

    pub(super) fn request_leases(&mut self, device: DeviceId) {
        for peer in self.nodes.keys().copied().filter(|peer| *peer != device).collect::<Vec<_>>() {
            let node = &self.nodes[&device];
            let request = node.leases.request(node.clock(self.now), self.nodes[&peer].member());
            if let Some(delay) = self.network.datagram(self.now, (device, peer), &mut self.rng) {
                self.node_after(delay, peer, Item::LeaseRequest(request));
            }
        }
    }

    pub(super) fn grant_lease(&mut self, device: DeviceId, request: &LeaseRequest) {
        let node = self.nodes.get_mut(&device).expect("known node");
        let epochs = node.pgs.iter().filter_map(|(id, pg)| Some((*id, pg.epoch()?))).collect();
        let clock = node.clock(self.now);
        let Some(grant) = node.leases.grant(clock, request, epochs) else { return };
        let to = request.from.device;
        if let Some(delay) = self.network.datagram(self.now, (device, to), &mut self.rng) {
            self.node_after(delay, to, Item::LeaseGrant(grant));
        }
    }

    pub(super) fn mdm_delay(&mut self, device: DeviceId) -> u64 {
        let partition_left = self.nodes[&device].mdm_blocked_until.saturating_sub(self.now);
        partition_left + self.rng.between(MS / 2, 8 * MS)
    }

    pub(super) fn mdm_round(&mut self) {
        self.after(100 * MS, SimEvent::MdmRound);
        self.mdm.detect_failures(self.now);
        self.plan_moves();
        self.disturb_holders();
        self.send_trees();
        for device in self.nodes.keys().copied().collect::<Vec<_>>() {
            let up = self.nodes[&device].up;
            let incarnation = self.nodes[&device].incarnation;
            if up && self.now >= self.nodes[&device].paused_until && self.now >= self.nodes[&device].mdm_blocked_until {
                let delay = self.mdm_delay(device);
                self.after(delay, SimEvent::Heartbeat(device, incarnation));
            }
            for pg in self.mdm.pgs() {
                let joiners = self.mdm.joiners(pg);
                let trusted = self.mdm.is_registered(super::mdm::member(device, incarnation));
                let state = (self.mdm.config(pg).epoch, joiners, trusted, self.mdm.coding(pg));
                let concerned = self.mdm.replicas(pg).contains(&device) || self.nodes[&device].pgs.contains_key(&pg);
                if up && self.sent_configs.get(&(device, pg)) != Some(&state) && concerned {
                    self.sent_configs.insert((device, pg), state);
                    super::faults::crash_new_primary(self, device, pg);
                    self.send_config(device, incarnation, pg);
                }
            }
        }
    }

    /// Sends a PG's configuration from the simulated MDM to a device. It may be stale by the time it arrives.
    pub(super) fn send_config(&mut self, device: DeviceId, incarnation: Incarnation, pg: PgId) {
        let config = CoreConfig { coding: self.mdm.coding(pg), ..self.mdm.config(pg).clone() };
        let joiners = self.mdm.joiners(pg);
        let delay = self.mdm_delay(device) + if self.rng.percent(10) { self.rng.below(1000 * MS) } else { 0 };
        // Each device has one watch stream from the MDM, so cluster map updates arrive in order.
        let arrives = self.watch_ends.entry(device).or_default();
        *arrives = (*arrives).max(self.now + delay);
        let when = *arrives;
        let replicas = self.mdm.replicas(pg).to_vec();
        let leaving = self.mdm.leaving(pg);
        let trusted = self.mdm.is_registered(super::mdm::member(device, incarnation));
        let trees = self.volumes.as_ref().map_or(0, Volumes::newest);
        let update = PgUpdate { config, joiners, replicas, leaving, trusted, is_split: self.layout.is_split, trees };
        let item = Item::Map(pg, update);
        self.at(when, SimEvent::ToNode(device, incarnation, item));
    }

    pub(super) fn propose(&mut self, device: DeviceId, incarnation: Incarnation, proposal: &Proposal) {
        let accepted =
            !self.is_deferred(device, proposal) && self.mdm.propose(proposal, super::mdm::member(device, incarnation));
        if !accepted {
            let delay = self.mdm_delay(device);
            let event = Event::ProposalRejected { expected_epoch: proposal.expected_epoch };
            self.after(delay, SimEvent::ToNode(device, incarnation, Item::Pg(proposal.pg, event)));
        } else if proposal.reason == ProposalReason::Activation {
            let delay = self.mdm_delay(device);
            let event = Event::Activated { epoch: proposal.expected_epoch };
            self.after(delay, SimEvent::ToNode(device, incarnation, Item::Pg(proposal.pg, event)));
        }
        self.send_config(device, incarnation, proposal.pg);
    }
}
