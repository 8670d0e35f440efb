//! The simulated cluster: nodes, network, MDM, clients and the event queue.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, VecDeque};
use std::sync::Arc;

use pflex_erasure::{Scheme, StripeId};
use pflex_proto::ids::{ChunkId, DeviceId, Epoch, Incarnation, Member, PgId, PgIndex, PoolId};

use super::{
    client::Client,
    coded::CodedPool,
    grants::Grants,
    id_map::IdMap,
    invariants::Oracle,
    linearizability::History,
    links::Links,
    mdm::Mdm,
    network::{Network, Pair},
    node::Node,
    pg_split::PgLayout,
    replica_moves::{PgUpdate, Rebalancer},
    rng::Rng,
    small_pages::SmallPages,
    snapshots::{MergePermit, Volumes},
    store::Data,
    trace,
    workload::SimRequest,
    zeros::Zeros,
};
use crate::{
    Effect, Event, LeaseGrant, LeaseRequest, Message, Outcome, Pg, Proposal, Recovered, RequestId, erasure::Coding,
};

pub(super) const MS: u64 = 1_000_000;
const NODES: u32 = 3;

/// A simulation event for one device. `SimEvent::ToNode` addresses it to one incarnation.
#[derive(Clone, Debug)]
pub(super) enum Item {
    Tick,
    Pg(PgId, Event<Data>),
    Map(PgId, PgUpdate),
    /// A simulated store read that sees the state at its completion, not at the time it was issued.
    Sample(PgId, Effect<Data>),
    Flush(PgId, crate::EffectTicket),
    Message(Message<Data>),
    Connected(DeviceId, Incarnation),
    Disconnected(DeviceId, Incarnation),
    LeaseRequest(LeaseRequest),
    LeaseGrant(LeaseGrant),
    RenewLeases,
    /// Delivers the snapshot layer trees of this cluster map revision to a simulated device.
    Trees(usize),
    MayMerge(Arc<MergePermit>),
    /// Tells a simulated device that this incarnation of another device is proven dead.
    Ended(DeviceId, Incarnation),
    Request(SimRequest),
    /// These stripes have left a row of the device's store.
    Released(PgId, ChunkId, Vec<StripeId>),
}

pub(super) enum SimEvent {
    ToNode(DeviceId, Incarnation, Item),
    Resume(DeviceId),
    Crash(DeviceId, u64),
    Restart(DeviceId),
    Reconnect(Pair),
    MdmRound,
    Heartbeat(DeviceId, Incarnation),
    Register(DeviceId, Incarnation),
    Propose(DeviceId, Incarnation, Proposal),
    Fetch(DeviceId, Incarnation, PgId),
    Call(usize),
    Resend(usize, u64, u64),
    Reply(usize, u64, Outcome<Data>),
    Fault,
    PgSplit,
    Links,
    Volumes,
}

/// What a device was last told of a PG: the epoch, the joiners, whether it may trust the map, and the holders.
type SentConfig = (Epoch, Vec<Member>, bool, Option<Arc<Coding>>);

/// The complete state of one simulation run.
pub(super) struct World {
    pub(super) now: u64,
    pub(super) rng: Rng,
    queue: BinaryHeap<Reverse<(u64, u64)>>,
    pub(super) events: IdMap<u64, SimEvent>,
    /// The simulator's event counter, which is also the logical clock of the linearizability history.
    pub(super) next: u64,
    pub(super) nodes: BTreeMap<DeviceId, Node>,
    waiting: BTreeMap<DeviceId, VecDeque<(Incarnation, Item)>>,
    pub(super) network: Network,
    pub(super) mdm: Mdm,
    pub(super) layout: PgLayout,
    pub(super) clients: Vec<Client>,
    pub(super) history: History,
    pub(super) oracle: Oracle,
    /// Maps a request at a simulated device to its client, pending operation and chunk.
    pub(super) requests: HashMap<(DeviceId, RequestId), (usize, u64, ChunkId)>,
    pub(super) next_value: u64,
    /// The generator for media errors; separate, so that they do not change other random draws.
    pub(super) decay: Rng,
    /// Whether media errors occur in this run. Repairs lock chunks, which makes rare races rarer still, so every second
    /// run has none.
    pub(super) decays: bool,
    /// Some writes are read-modify-writes.
    pub(super) has_partial_writes: bool,
    /// The MDM's rebalancing state, in simulations where replicas move.
    pub(super) rebalancer: Option<Rebalancer>,
    pub(super) made: Vec<(DeviceId, PgId)>,
    /// The state of the zeroing workload, in simulations where clients zero chunks.
    pub(super) zeros: Option<Zeros>,
    pub(super) small_pages: Option<SmallPages>,
    pub(super) grants: Option<Grants>,
    /// The volume with its snapshots and clones, in simulations that have them.
    pub(super) volumes: Option<Volumes>,
    /// The holders' shards, in simulations of a coded pool.
    pub(super) coded: Option<CodedPool>,
    /// The probes and the plan, in simulations of a half-working network.
    pub(super) links: Option<Box<Links>>,
    /// The chunks that the simulation must still scrub, and how many times.
    pub(super) to_scrub: BTreeMap<(PgId, ChunkId), u32>,
    /// The chunks whose replicas the simulation made differ on purpose, for a scrub to find.
    pub(super) falsified: BTreeSet<ChunkId>,
    /// Whether the simulation is in its phase of client load and injected faults.
    pub(super) faulty: bool,
    /// Disables the simulator's random faults, leaving the client load and explicitly injected faults.
    pub(super) no_faults: bool,
    pub(super) sent_configs: BTreeMap<(DeviceId, PgId), SentConfig>,
    pub(super) watch_ends: BTreeMap<DeviceId, u64>,
    /// Whether to pass every event and effect to `trace`.
    trace: bool,
    pub(super) finished_operations: u64,
    /// How often, in this simulation, all replicas of a PG lost their unflushed writes at once (safety rule S14).
    pub(super) memory_losses: u64,
}

impl World {
    /// Creates a simulation with replica and primary moves and one extra node. Even seeds use a writeback pool.
    pub(super) fn with_moves(seed: u64) -> Self {
        let mut world = Self::with_nodes(seed, seed.is_multiple_of(2), NODES + 1);
        world.rebalancer = Some(Rebalancer::new(seed));
        world
    }

    /// Creates a simulation with a PG split. Even seeds add moves, and every third seed uses a writeback pool.
    pub(super) fn with_pg_split(seed: u64) -> Self {
        let moves = seed.is_multiple_of(2);
        let mut world = Self::with_nodes(seed, seed.is_multiple_of(3), NODES + u32::from(moves));
        world.rebalancer = moves.then(|| Rebalancer::new(seed));
        let when = world.rng.between(1_000, 20_000) * MS;
        world.after(when, SimEvent::PgSplit);
        world
    }

    pub(super) fn new(seed: u64, writeback: bool) -> Self {
        Self::with_nodes(seed, writeback, NODES)
    }

    fn with_nodes(seed: u64, writeback: bool, count: u32) -> Self {
        let mut rng = Rng::new(seed);
        let mut mdm = Mdm::new(writeback);
        let devices: Vec<DeviceId> = (1..=count).map(DeviceId).collect();
        for index in 0..rng.between(2, 4) as u32 {
            let copies = if rng.percent(70) { 2 } else { 3 };
            let replicas = (0..copies).map(|replica| devices[((index + replica) % count) as usize]).collect();
            mdm.create(PgId { pool: PoolId(1), index: PgIndex(index) }, replicas, Incarnation(1));
        }
        Self::start(seed, rng, mdm, devices)
    }

    /// Creates a cluster with a coded pool of `pgs` PGs and one spare device. Any device may come to hold shards of any
    /// PG, so each has a state machine for all.
    pub(super) fn with_scheme(seed: u64, writeback: bool, scheme: Scheme, pgs: u32) -> Self {
        let mut mdm = Mdm::new(writeback);
        let devices: Vec<DeviceId> = (1..=scheme.total_shards() as u32 + 1).map(DeviceId).collect();
        for index in 0..pgs {
            let mut rotated = devices.clone();
            rotated.rotate_left(index as usize);
            mdm.create_coded(PgId { pool: PoolId(1), index: PgIndex(index) }, scheme, &rotated);
        }
        Self::start(seed, Rng::new(seed), mdm, devices)
    }

    pub(super) fn start(seed: u64, mut rng: Rng, mdm: Mdm, devices: Vec<DeviceId>) -> Self {
        let layout = PgLayout { initial: mdm.pgs().len() as u32, is_split: false };
        let mut nodes: BTreeMap<DeviceId, Node> =
            devices.iter().map(|device| (*device, Node::new(*device, &mut rng))).collect();
        for pg in mdm.pgs() {
            let with_store = if mdm.config(pg).coding.is_some() { &devices[..] } else { mdm.replicas(pg) };
            for device in with_store {
                nodes.get_mut(device).expect("made above").stores.entry(pg).or_default();
            }
        }
        let mut world = Self {
            now: 1_000 * MS,
            rng,
            queue: BinaryHeap::new(),
            events: IdMap::default(),
            next: 0,
            nodes,
            waiting: BTreeMap::new(),
            network: Network::default(),
            mdm,
            clients: (0..3).map(Client::new).collect(),
            history: History::default(),
            layout,
            oracle: Oracle::new(layout),
            requests: HashMap::new(),
            next_value: 0,
            decay: Rng::new(seed ^ 0x5eed_bad0_b10c),
            decays: seed.is_multiple_of(2),
            has_partial_writes: true,
            rebalancer: None,
            made: Vec::new(),
            zeros: None,
            small_pages: None,
            grants: None,
            volumes: None,
            coded: None,
            links: None,
            to_scrub: BTreeMap::new(),
            falsified: BTreeSet::new(),
            faulty: true,
            no_faults: false,
            sent_configs: BTreeMap::new(),
            watch_ends: BTreeMap::new(),
            trace: trace::is_on(),
            finished_operations: 0,
            memory_losses: 0,
        };
        for device in devices {
            world.restart(device);
        }
        for client in 0..world.clients.len() {
            for _ in 0..5 {
                world.after(MS, SimEvent::Call(client));
            }
        }
        world.after(MS, SimEvent::MdmRound);
        world.after(500 * MS, SimEvent::Fault);
        world
    }

    pub(super) fn at(&mut self, when: u64, event: SimEvent) {
        self.next += 1;
        self.queue.push(Reverse((when, self.next)));
        self.events.insert(self.next, event);
    }

    pub(super) fn after(&mut self, delay: u64, event: SimEvent) {
        self.at(self.now + delay, event);
    }

    /// Runs the simulation until the time `until`, or until `done` returns true.
    pub(super) fn run(&mut self, until: u64, done: impl Fn(&Self) -> bool) -> Result<bool, String> {
        while !done(self) {
            let Some(Reverse((when, id))) = self.queue.pop() else { return Ok(false) };
            if when > until {
                self.queue.push(Reverse((when, id)));
                self.now = until;
                return Ok(false);
            }
            self.now = when;
            let event = self.events.remove(&id).expect("a queued id has an event");
            self.dispatch(event)?;
        }
        Ok(true)
    }

    fn dispatch(&mut self, event: SimEvent) -> Result<(), String> {
        match event {
            SimEvent::ToNode(device, incarnation, item) => self.arrive(device, incarnation, item)?,
            SimEvent::Resume(device) => {
                let waiting = self.waiting.remove(&device).unwrap_or_default();
                for (incarnation, item) in waiting {
                    self.arrive(device, incarnation, item)?;
                }
            }
            // Scheduled device crashes that come due after the simulation's fault injection phase are dropped.
            SimEvent::Crash(device, back_after) if self.faulty => self.crash(device, back_after),
            SimEvent::Crash(..) => {}
            SimEvent::Restart(device) => self.restart(device),
            SimEvent::Reconnect(pair) => self.reconnect(pair),
            SimEvent::MdmRound => self.mdm_round(),
            SimEvent::Heartbeat(device, incarnation) => self.mdm.heartbeat(self.now, device, incarnation),
            SimEvent::Register(device, incarnation) => {
                self.register_reset_holder(device, incarnation);
                self.mdm.register(self.now, device, incarnation);
            }
            SimEvent::Propose(device, incarnation, proposal) => self.propose(device, incarnation, &proposal),
            SimEvent::Fetch(device, incarnation, pg) => self.send_config(device, incarnation, pg),
            SimEvent::Call(client) => self.call(client),
            SimEvent::Resend(client, pending, tries) => self.resend(client, pending, tries),
            SimEvent::Reply(client, pending, outcome) => self.reply(client, pending, outcome)?,
            SimEvent::Fault => super::faults::inject(self),
            SimEvent::PgSplit => self.split_pgs(),
            SimEvent::Links => self.tick_links(),
            SimEvent::Volumes => self.change_volumes()?,
        }
        self.after_coded_event()?;
        self.memory_lost()
    }

    pub(super) fn node_after(&mut self, delay: u64, device: DeviceId, item: Item) {
        let incarnation = self.nodes[&device].incarnation;
        self.after(delay, SimEvent::ToNode(device, incarnation, item));
    }

    fn arrive(&mut self, device: DeviceId, incarnation: Incarnation, item: Item) -> Result<(), String> {
        let node = &self.nodes[&device];
        let stale = incarnation != node.incarnation
            // Messages delayed across a restart reach the new incarnation, which must reject them itself (safety rule
            // S2).
            && !matches!(item, Item::Message(_) | Item::LeaseRequest(_) | Item::LeaseGrant(_));
        if !node.up || stale {
            return Ok(());
        }
        if self.now < node.paused_until {
            self.waiting.entry(device).or_default().push_back((incarnation, item));
            return Ok(());
        }
        match item {
            Item::Tick => {
                self.node_after(50 * MS, device, Item::Tick);
                self.nodes.get_mut(&device).expect("known node").flush_if_idle(self.now);
                if self.rebalancer.is_some() {
                    self.advance_gc(device)?;
                    self.oracle.check_no_partial_replicas(&self.nodes[&device])?;
                }
                self.merge_some(device);
                for pg in self.nodes[&device].pgs.keys().copied().collect::<Vec<_>>() {
                    super::faults::media_errors::scrub_sometimes(self, device, pg)?;
                    self.recall_grant(device, pg)?;
                    self.seal_sometimes(device, pg)?;
                    // Derived from the simulated time, so that retry jitter does not consume random numbers.
                    let jitter = (self.now / MS % 65_521) as u16;
                    self.step(device, pg, Event::Tick { jitter })?;
                    if self.nodes[&device].pgs[&pg].resync_demand().wants_permit {
                        self.step(device, pg, Event::SyncPermit)?;
                    }
                }
                // Like the driver, reopen the device if a sole replica failed, because none can take over.
                if self.nodes[&device].pgs.values().any(|pg| {
                    pg.status().failed
                        && pg.config().is_some_and(|config| config.primary == Some(device) && config.in_sync.len() == 1)
                }) {
                    self.crash(device, 100 * MS);
                }
            }
            Item::Pg(pg, event) => self.step(device, pg, event)?,
            Item::Map(pg, told) => self.configure(device, pg, told)?,
            Item::Sample(pg, effect) => {
                let event = self.sample(device, pg, effect);
                self.step(device, pg, event)?;
            }
            Item::Flush(pg, ticket) => {
                let node = self.nodes.get_mut(&device).expect("known node");
                let durable = node.stores.get_mut(&pg).and_then(|store| store.flush(ticket));
                if let Some(through) = durable {
                    self.step(device, pg, Event::Durable { through })?;
                }
            }
            // A message for a new PG, from a primary that has done the PG split before this node.
            Item::Message(message) if self.is_early(device, message.pg) => {
                let node = self.nodes.get_mut(&device).expect("known node");
                let core = Pg::new(message.pg, node.member(), Recovered::default(), &node.leases);
                node.pgs.insert(message.pg, core);
                self.step(device, message.pg, Event::Message(message))?;
            }
            // A message for a PG of which this simulated device has no replica.
            Item::Message(message) if !self.nodes[&device].pgs.contains_key(&message.pg) => {}
            Item::Message(message) => self.step(device, message.pg, Event::Message(message))?,
            Item::Connected(peer, life) => {
                let peer = super::mdm::member(peer, life);
                self.nodes.get_mut(&device).expect("known node").connected.push(peer);
                self.everywhere(device, &Event::PeerConnected(peer))?;
            }
            Item::Disconnected(peer, life) => {
                let peer = super::mdm::member(peer, life);
                self.nodes.get_mut(&device).expect("known node").connected.retain(|known| *known != peer);
                self.everywhere(device, &Event::PeerDisconnected(peer))?;
            }
            Item::RenewLeases => {
                let again = self.rng.between(900, 1100) * MS;
                self.node_after(again, device, Item::RenewLeases);
                self.request_leases(device);
            }
            Item::Ended(other, life) => {
                self.nodes.get_mut(&device).expect("known node").leases.mark_dead(other, life);
                self.everywhere(device, &Event::Tick { jitter: 0 })?;
            }
            Item::Trees(revision) => self.deliver_trees(device, revision)?,
            Item::MayMerge(permission) => self.nodes.get_mut(&device).expect("known node").may_merge = permission,
            Item::LeaseRequest(request) => self.grant_lease(device, &request),
            Item::LeaseGrant(grant) => {
                let node = self.nodes.get_mut(&device).expect("known node");
                let clock = node.clock(self.now);
                node.leases.on_grant(clock, grant);
            }
            Item::Request(request) => self.serve(device, request)?,
            Item::Released(pg, chunk, stripes) => self.report_released(device, pg, chunk, stripes)?,
        }
        Ok(())
    }

    fn is_early(&self, device: DeviceId, pg: PgId) -> bool {
        let node = &self.nodes[&device];
        self.layout.is_child(pg) && !node.is_split && !node.pgs.contains_key(&pg)
    }

    pub(super) fn everywhere(&mut self, device: DeviceId, event: &Event<Data>) -> Result<(), String> {
        for pg in self.nodes[&device].pgs.keys().copied().collect::<Vec<_>>() {
            self.step(device, pg, event.clone())?;
        }
        Ok(())
    }

    pub(super) fn step(&mut self, device: DeviceId, pg: PgId, event: Event<Data>) -> Result<(), String> {
        if matches!(event, Event::SyncPermit) && self.coded.as_ref().is_some_and(|pool| pool.pauses_resyncs) {
            return Ok(());
        }
        if let Event::DeltaRead { round, chunk, .. } = &event {
            self.check_divergence(device, pg, *round, *chunk)?;
        }
        let quiet = matches!(event, Event::Tick { .. } | Event::Durable { .. });
        let told = (self.trace && !quiet).then(|| format!("{event:?}"));
        let effects = self.nodes.get_mut(&device).expect("known node").handle(self.now, pg, event);
        if let Some(told) = told {
            trace::note(format!("{:>12} pg {pg} device {device} <- {told}", self.now / 1000));
        }
        let mut failed = None;
        for effect in effects {
            if self.trace {
                trace::note(format!("{:>12} pg {pg} device {device} -> {effect:?}", self.now / 1000));
            }
            failed = failed.or(self.execute(device, pg, effect)?);
        }
        if let Some(failed) = failed {
            return self.step(device, pg, failed);
        }
        // Grant the resync permit at once only sometimes; otherwise the next tick grants it.
        if self.nodes[&device].pgs[&pg].resync_demand().wants_permit && self.decay.percent(50) {
            self.node_after(MS, device, Item::Pg(pg, Event::SyncPermit));
        }
        self.after_coded_step(device, pg, quiet);
        self.oracle.check_watermark(&self.nodes, device, pg)
    }

    pub(super) fn next_fault_after(&mut self, delay: u64) {
        self.after(delay, SimEvent::Fault);
    }

    pub(super) fn crash_after(&mut self, delay: u64, device: DeviceId, back_after: u64) {
        self.after(delay, SimEvent::Crash(device, back_after));
    }

    pub(super) fn crash(&mut self, device: DeviceId, back_after: u64) {
        if !self.nodes[&device].up {
            return;
        }
        for pair in self.pairs() {
            if pair.0 == device || pair.1 == device {
                self.disconnect(pair);
            }
        }
        self.nodes.get_mut(&device).expect("known node").crash(&mut self.rng);
        self.crash_holder(device);
        self.waiting.remove(&device);
        self.prove_dead(device, 400);
        self.after(back_after, SimEvent::Restart(device));
    }

    /// Tells each other node, within `within` milliseconds or never, that this incarnation is dead (safety rule S8).
    pub(super) fn prove_dead(&mut self, device: DeviceId, within: u64) {
        let incarnation = self.nodes[&device].incarnation;
        for other in self.nodes.keys().copied().filter(|other| *other != device).collect::<Vec<_>>() {
            if self.nodes[&other].up && self.rng.percent(80) {
                let delay = self.rng.below(within * MS);
                self.node_after(delay, other, Item::Ended(device, incarnation));
            }
        }
    }

    fn restart(&mut self, device: DeviceId) {
        let now = self.now;
        let node = self.nodes.get_mut(&device).expect("known node");
        if node.up {
            return;
        }
        node.open(now);
        let incarnation = node.incarnation;
        self.give_trees(device);
        self.sent_configs.retain(|(told, _), _| *told != device);
        // The old PG configuration may arrive before the restarted device registers; it must be ignored (safety rule
        // S2).
        let slow = if self.faulty && self.rng.percent(40) { self.rng.below(2500 * MS) } else { 0 };
        let delay = self.mdm_delay(device) + slow;
        self.after(delay, SimEvent::Register(device, incarnation));
        self.node_after(MS, device, Item::Tick);
        self.node_after(MS, device, Item::RenewLeases);
        for pair in self.pairs() {
            if incarnation == Incarnation(1) && pair.0 == device {
                self.after(MS, SimEvent::Reconnect(pair));
            }
        }
    }

    pub(super) fn pairs(&self) -> Vec<Pair> {
        let devices: Vec<DeviceId> = self.nodes.keys().copied().collect();
        let pairs = devices.iter().flat_map(|a| devices.iter().map(move |b| (*a, *b)));
        pairs.filter(|(a, b)| a < b).collect()
    }

    pub(super) fn check_history(&self) -> Result<(), String> {
        self.history.check()
    }
}
