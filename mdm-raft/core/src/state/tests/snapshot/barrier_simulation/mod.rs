//! Simulates snapshot barriers with lagging maps, primary transfers, server restarts and leader changes. It uses the
//! real state machine and leader logic, with a model of the data threads. Each snapshot must be consistent: if it
//! contains a write, it contains all writes acknowledged before that one was issued. It contains everything
//! acknowledged before the command and nothing issued after it returned.
//!
//! A failure prints its seed; `PFLEX_SEED` runs it again. Each of the rules L1 to L4 is shown to be needed.

mod data_thread_model;

use std::{collections::BTreeMap, rc::Rc};

use data_thread_model::{Map, Message, Thread};
use pflex_proto::ids::{ByteOffset, DeviceId, LogTime, PgId, PgIndex, Revision, VolumeId};
use rand::{RngExt as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;

use super::barrier::begin;
use crate::{
    command::{Answer, Body, proto},
    planner::barrier::{AttemptId, AttemptInput, BarrierCoordinator, Order},
    state::{
        model::BarrierId,
        tests::{
            pg::primary_transfer::transfer_primaries,
            testing::world::{GIB, POOL, World, create_volume, register_sds},
        },
    },
    test_seeds::{Seeds, rng},
};

const SERVERS: u8 = 3;
const CLIENTS: usize = 4;
const MS: u64 = 1_000;
/// The simulation starts no writes or snapshots after this time. Those in flight may finish.
const UNTIL: u64 = 900 * MS;
const END: u64 = 3_000 * MS;

/// Bugs injected into the simulation, each disabling one rule of the snapshot barrier protocol.
#[derive(Clone, Copy, PartialEq, Debug)]
enum InjectedBug {
    Nothing,
    /// Injected bug (layer rule L1): a snapshot barrier does not pause writes, which enter the new layer at once.
    NoGate,
    /// Injected bug (layer rule L2): servers take part in a snapshot barrier with an outdated map.
    OldMaps,
    /// Injected bug (layer rule L3): a write pause that timed out is not reported.
    UnreportedGateTimeout,
    /// Injected bug (layer rule L4): a primary change does not void the snapshot barrier attempt.
    AnyPrimary,
}

/// A simulated client's write, to a block that no other write touches.
struct Write {
    volume: VolumeId,
    pg: PgId,
    issued: u64,
    acknowledged: Option<u64>,
}

enum Event {
    /// A simulated device applies a new cluster map.
    Map(DeviceId, Rc<Map>),
    /// The MDM leader's message about a snapshot barrier attempt.
    Order(AttemptId, Order),
    /// A message about a snapshot barrier attempt to the current MDM leader.
    Answer(AttemptId, AttemptInput),
    /// A client sends its write, and retries until it is acknowledged.
    Send(usize, usize),
    Thread(DeviceId, Message),
    Scan,
    Fault,
    /// An operator takes a snapshot.
    Snapshot,
}

struct Simulation {
    random: ChaCha8Rng,
    injected: InjectedBug,
    now: u64,
    /// The simulation's pending events, ordered by time and sequence number.
    events: BTreeMap<(u64, u64), Event>,
    happened: u64,
    world: World,
    threads: BTreeMap<DeviceId, Thread>,
    newest: Rc<Map>,
    barriers: BarrierCoordinator,
    leader_since: Revision,
    writes: Vec<Write>,
    /// When each snapshot barrier was requested, and when it committed.
    taken: BTreeMap<BarrierId, (u64, Option<u64>)>,
    process: u8,
}

impl Simulation {
    fn new(seed: u64, injected: InjectedBug) -> Self {
        let mut world = World::with_sds(SERVERS);
        ["v", "w"].into_iter().for_each(|name| drop(world.ok(create_volume(name, GIB))));
        let newest = Rc::new(Map::of(&world.state));
        let threads = (1..=u32::from(SERVERS)).map(DeviceId);
        let mut simulation = Self {
            random: rng(seed),
            injected,
            now: 0,
            events: BTreeMap::new(),
            happened: 0,
            threads: threads.map(|device| (device, Thread::new(device, injected == InjectedBug::NoGate))).collect(),
            newest,
            barriers: BarrierCoordinator::default(),
            leader_since: world.state.revision().next(),
            writes: Vec::new(),
            taken: BTreeMap::new(),
            process: 100,
            world,
        };
        simulation.send_map(0);
        simulation.after(0, Event::Scan);
        (0..CLIENTS).for_each(|client| simulation.next_write(client));
        for _ in 0..4 {
            let at = simulation.random.random_range(20 * MS..UNTIL);
            simulation.after(at, Event::Snapshot);
        }
        simulation
    }

    fn after(&mut self, delay: u64, event: Event) {
        self.happened += 1;
        self.events.insert((self.now + delay, self.happened), event);
    }

    /// Returns a network delay: usually under a millisecond, occasionally longer than the write pause timeout.
    fn delay(&mut self) -> u64 {
        match self.random.random_range(0..100) {
            0 => self.random.random_range(20 * MS..90 * MS),
            1..10 => self.random.random_range(MS..10 * MS),
            _ => self.random.random_range(50..MS),
        }
    }

    fn send_map(&mut self, slowest: u64) {
        for device in self.threads.keys().copied().collect::<Vec<_>>() {
            let delay = self.random.random_range(0..=slowest);
            self.after(delay, Event::Map(device, Rc::clone(&self.newest)));
        }
    }

    /// Applies a command and sends the new map to the servers.
    fn execute(&mut self, body: Body) -> Result<Answer, String> {
        self.world.now = self.world.now.max(1_000 + self.now / MS);
        let outcome = self.world.apply(body);
        let answer = outcome.error().map_or(Ok(()), |error| Err(error.to_string()));
        if answer.is_ok() {
            self.world.activate_all();
        }
        if self.injected == InjectedBug::AnyPrimary {
            let void: Vec<BarrierId> = self.world.state.barriers.keys().collect();
            void.into_iter().for_each(|id| self.world.state.barriers.update(id, |barrier| barrier.void = None));
            self.world.state.barriers.drain(&mut Vec::new());
        }
        self.newest = Rc::new(Map::of(&self.world.state));
        self.send_map(60 * MS);
        answer.map(|()| outcome.result.expect("an outcome has a result"))
    }

    /// Schedules a client's next write, once its previous one is acknowledged.
    fn next_write(&mut self, client: usize) {
        if self.now >= UNTIL {
            return;
        }
        let volume = VolumeId(self.random.random_range(1..=2));
        let pg = PgId { pool: POOL, index: PgIndex(self.random.random_range(0..8)) };
        let wait = self.random.random_range(0..2 * MS);
        self.writes.push(Write { volume, pg, issued: self.now + wait, acknowledged: None });
        self.after(wait, Event::Send(client, self.writes.len() - 1));
    }

    fn run(mut self) -> Result<usize, String> {
        while let Some(((at, _), event)) = self.events.pop_first() {
            if at > END {
                break;
            }
            self.now = at;
            self.handle(event);
        }
        self.check_snapshots()
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Map(device, map) => self.at(device, |thread| thread.apply_map(map)),
            Event::Order(id, Order::Prepare(sds, since)) => {
                let device = DeviceId(sds.get());
                if self.injected == InjectedBug::OldMaps {
                    self.after(100, Event::Answer(id, AttemptInput::Prepared(sds)));
                } else {
                    self.at(device, |thread| thread.prepare(id, since));
                }
            }
            Event::Order(id, Order::Close(member)) => {
                let any_map = self.injected == InjectedBug::OldMaps;
                self.at(member.device, |thread| thread.close(id, member, any_map));
            }
            Event::Order(id, Order::Open(member)) => {
                let lies = self.injected == InjectedBug::UnreportedGateTimeout || self.injected == InjectedBug::OldMaps;
                self.at(member.device, |thread| thread.open(id, member, lies));
            }
            Event::Answer(id, heard) => {
                let orders = self.barriers.handle_reply(id, heard);
                self.order(orders);
            }
            Event::Send(client, write) => self.send(client, write),
            Event::Thread(device, message) => self.at(device, |thread| thread.receive(message)),
            Event::Scan => {
                self.scan();
                self.after(5 * MS, Event::Scan);
            }
            Event::Fault => self.fault(),
            Event::Snapshot => {
                let volumes: &[_] = if self.random.random_bool(0.8) { &["v", "w"] } else { &["w"] };
                let name = format!("s{}", self.now);
                let targets: Vec<_> = volumes.iter().map(|volume| (*volume, name.as_str())).collect();
                let asked = self.now;
                if let Ok(Answer::Created(barrier)) = self.execute(begin(&targets)) {
                    self.taken.insert(BarrierId(barrier.id), (asked, None));
                    // Inject faults while the snapshot is being taken.
                    for _ in 0..self.random.random_range(0..4) {
                        let delay = self.random.random_range(0..100 * MS);
                        self.after(delay, Event::Fault);
                    }
                }
            }
        }
    }

    fn at(&mut self, device: DeviceId, what: impl FnOnce(&mut Thread)) {
        let Some(thread) = self.threads.get_mut(&device) else { return };
        what(thread);
        let out = std::mem::take(&mut thread.out);
        for (to, message) in out.messages {
            let delay = self.delay();
            self.after(delay, Event::Thread(to, message));
        }
        for (id, heard) in out.answers {
            let delay = self.delay();
            self.after(delay, Event::Answer(id, heard));
        }
        for (id, delay) in out.timers {
            self.after(delay, Event::Thread(device, Message::Expired(id)));
        }
        for (client, write) in out.acknowledged {
            if self.writes[write].acknowledged.is_none() {
                self.writes[write].acknowledged = Some(self.now);
                self.next_write(client);
            }
        }
    }

    fn send(&mut self, client: usize, write: usize) {
        let Write { volume, pg, acknowledged, .. } = self.writes[write];
        if acknowledged.is_some() {
            return;
        }
        if let Some(primary) = self.newest.pgs[&pg].primary {
            let delay = self.delay();
            self.after(delay, Event::Thread(primary.device, Message::Write { client, write, volume, pg }));
        }
        self.after(25 * MS, Event::Send(client, write));
    }

    fn order(&mut self, orders: Vec<(AttemptId, Order)>) {
        for (id, order) in orders {
            let delay = self.delay();
            self.after(delay, Event::Order(id, order));
        }
    }

    fn scan(&mut self) {
        let todo = self.barriers.poll(&self.world.state, self.leader_since, LogTime(1_000 + self.now / MS));
        self.order(todo.orders);
        for body in todo.commands {
            let ends = match &body {
                Body::EndCut(end) => Some(AttemptId { barrier: BarrierId(end.cut_id), attempt: end.attempt }),
                _ => None,
            };
            match (self.execute(body), ends) {
                (Ok(_), Some(id)) => self.taken.entry(id.barrier).or_default().1 = Some(self.now),
                (Err(why), Some(id)) => self.barriers.handle_rejection(id, why, LogTime(1_000 + self.now / MS)),
                (_, None) => {}
            }
        }
    }

    fn fault(&mut self) {
        match self.random.random_range(0..10) {
            // A new MDM leader, which has none of the servers' earlier replies.
            0..2 => {
                self.barriers = BarrierCoordinator::default();
                self.leader_since = self.world.state.revision().next();
            }
            // A server restarts and loses its in-memory state.
            2..4 => {
                let n = self.random.random_range(1..=SERVERS);
                self.process += 1;
                let device = DeviceId(n.into());
                let incarnation = self.world.state.device(device).map_or(1, |device| device.incarnation.get());
                drop(self.execute(register_sds(n, self.process, incarnation + 1)));
                let map = Rc::clone(&self.newest);
                self.at(device, |thread| thread.restart(map));
            }
            // Injected fault: PG primary roles move while the snapshot is being taken.
            _ => {
                let pgs: Vec<_> = self.world.state.all_pgs().cloned().collect();
                let moves = (0..3).filter_map(|_| {
                    let pg = pgs.choose(&mut self.random)?;
                    let to = pg.config.in_sync.choose(&mut self.random)?.device.get();
                    let index = pg.id.index.get();
                    let expected_epoch = pg.config.epoch.get();
                    Some(proto::LeadMove { index, expected_epoch, to_device_id: to })
                });
                let moves = transfer_primaries(moves.collect());
                drop(self.execute(moves));
            }
        }
    }

    /// Checks the consistency of every snapshot taken, and returns their number.
    fn check_snapshots(&self) -> Result<usize, String> {
        let state = &self.world.state;
        let mut snapshots = 0;
        for (barrier, (asked, there)) in &self.taken {
            let Some(there) = there else { continue };
            let made: BTreeMap<_, _> = state
                .all_volumes()
                .filter(|one| one.created_by_barrier == Some(*barrier))
                .filter_map(|one| Some((one.snapshot_of?, one)))
                .collect();
            snapshots += made.len();
            let barrier_writes = self.writes.iter().enumerate().filter(|(_, write)| made.contains_key(&write.volume));
            let mut all = Vec::new();
            for (number, write) in barrier_writes {
                let snapshot = made[&write.volume];
                let view = state.snapshots().tree(snapshot.vtree).expect("it has layers").layers.view(snapshot.head);
                let pg = state.pg(write.pg).expect("it is placed");
                let copies = pg.config.in_sync.iter().map(|member| self.threads[&member.device].has(write.pg, number));
                let layers: Vec<_> = copies.collect();
                if write.acknowledged.is_some() && layers.iter().any(|layer| layer.is_none() || *layer != layers[0]) {
                    return Err(format!("the model lost write {number}: {layers:?}"));
                }
                let is_in = layers[0].is_some_and(|layer| view.sees(layer, ByteOffset(0)));
                all.push((number, write, is_in));
            }
            // Find the last-issued write in the snapshot. Every write acknowledged before it must be included too.
            let last = all.iter().filter(|(.., is_in)| *is_in).map(|(_, write, _)| write.issued).max().unwrap_or(0);
            for (number, write, is_in) in all {
                let before = write.acknowledged.is_some_and(|at| at < last.max(*asked));
                if before && !is_in {
                    return Err(format!(
                        "barrier {barrier:?} lacks write {number}, acknowledged before one that it includes"
                    ));
                }
                if is_in && write.issued > *there {
                    return Err(format!("barrier {barrier:?} has write {number}, issued after it returned"));
                }
            }
        }
        Ok(snapshots)
    }
}

#[test]
fn every_snapshot_is_consistent_under_faults() {
    let mut runs = 0;
    let mut snapshots = 0;
    for seed in Seeds::half_fixed(60) {
        let taken = Simulation::new(seed, InjectedBug::Nothing).run();
        snapshots += taken.unwrap_or_else(|why| panic!("seed {seed}: {why}"));
        runs += 1;
    }
    println!("{snapshots} snapshots in {runs} runs");
    assert!(snapshots > runs || runs < 10, "too few snapshots were taken");
}

#[test]
fn disabling_any_rule_makes_a_snapshot_inconsistent() {
    for injected in
        [InjectedBug::NoGate, InjectedBug::OldMaps, InjectedBug::UnreportedGateTimeout, InjectedBug::AnyPrimary]
    {
        let found = (0..400).find_map(|seed| Some((seed, Simulation::new(seed, injected).run().err()?)));
        let (seed, why) = found.unwrap_or_else(|| panic!("{injected:?} was not detected"));
        println!("{injected:?} at seed {seed}: {why}");
        assert!(why.starts_with("barrier"), "{injected:?}: {why}");
    }
}
