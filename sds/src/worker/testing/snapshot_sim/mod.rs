//! Simulates three real data threads without their event loops, sockets and clocks, driven by a model of the MDM leader
//! ([`mdm_leader`]) and by clients that check what they read ([`clients`]). Gates, heads, replication cores, stores,
//! merging and moves are the real code.
//!
//! A seed generates writes, trims and reads; multi-volume snapshots, clones, deletions, restores, shrinks, growth and
//! moves; and faults: late maps, late and duplicate orders, lost replies, primary changes, PG splits and power losses.
//! [`absences`] adds evictions and resyncs, and [`replicas`] compares each replica alone with the model.
//!
//! `PFLEX_SEED` runs one seed, and `LAYERS_SEEDS` sets how many to run. Hash table order differs between runs, so a
//! seed reproduces a failure often but not always.

mod absences;
mod clients;
mod extents;
mod mdm_leader;
mod network;
mod nodes;
mod placement;
mod ranged_queries;
mod replicas;
mod requests;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use pflex_checksum::testing::ShortChecksums;
use pflex_proto::frame::FrameKind;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use self::{
    absences::Absences,
    clients::Clients,
    extents::Extents,
    mdm_leader::Leader,
    nodes::{NODES, Node, Nodes},
};
use crate::{
    io_authorization::ConnectionId,
    replication::testing::bugs::{self, PLANTED},
};

const STEPS: u64 = 4_000;
/// The simulation steps, after fault injection stops, within which all work must finish.
const CALM_STEPS: u64 = 20_000;
/// Seeds are not exactly reproducible, so a test that needs some event tries seeds until it occurs, up to this many.
const MAX_SEEDS: u64 = 1_000;

/// A network frame that a data thread would have sent, captured by the simulator instead.
#[derive(Clone, Debug)]
pub(crate) struct SentFrame {
    pub(crate) connection: ConnectionId,
    pub(crate) kind: FrameKind,
    pub(crate) request_id: u64,
    pub(crate) body: Vec<u8>,
    pub(crate) payload: Bytes,
}

/// A deliberate violation of one snapshot rule, which the simulator must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    /// L1: each device resumes IO right after pausing it for a snapshot, without waiting for the others.
    NoGate,
    /// Injected bug: a device whose cluster map lacks the snapshot attempt counts as having paused IO (layer rule L2).
    NoPrepare,
    /// Injected bug: a snapshot's IO pause that timed out counts as having lasted (layer rule L3).
    ExpiredGateCounts,
    /// Injected bug: a snapshot attempt continues although a PG's primary has changed (layer rule L4).
    NeverVoid,
    /// Injected bug: after a change of primary, devices write to the volume's old snapshot layer again (layer rule L5).
    HeadMovesBack,
    /// L6: writes that are not yet ordered when a snapshot is taken still go into the snapshot's layer.
    NoRecall,
    /// Injected bug: a snapshot completes before its writes are durable on the secondaries (layer rule L7).
    NoSettle,
    /// Injected bug: IO goes on while a volume is restored from a snapshot or shrunk (layer rule L15).
    NoHold,
    /// Injected bug: a volume move's copy round ends as soon as one device has copied its part (layer rule L16).
    RoundEndsEarly,
    /// L17: a volume move does not transfer the ids of executed writes, so a resent write runs twice.
    OperationsNotMoved,
    /// S13: the reply to a ranged query is taken to cover PGs whose reads the device may not answer.
    QueryCoversAllPgs,
}

/// The kind of event that a seed favours. Uniform choices would seldom reach the schedules that break a rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Focus {
    Nothing,
    LateOrders,
    Failovers,
    Reshaping,
    Moves,
}

impl Focus {
    const fn of(seed: u64) -> Self {
        [Self::Nothing, Self::LateOrders, Self::Failovers, Self::Reshaping, Self::Moves][(seed % 5) as usize]
    }
}

/// The conditions of one run.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
struct Scenario {
    seed: u64,
    bug: Option<Bug>,
    has_absences: bool,
    copies: usize,
    writeback: bool,
    content_checks: bool,
    short_checksums: bool,
}

impl Scenario {
    const fn of(seed: u64) -> Self {
        Self {
            seed,
            bug: None,
            has_absences: false,
            copies: 2,
            writeback: seed % 3 == 2,
            content_checks: seed % 7 < 4,
            short_checksums: seed.is_multiple_of(2),
        }
    }

    const fn with_absences(seed: u64) -> Self {
        Self { has_absences: true, copies: if seed % 11 % 3 == 1 { 3 } else { 2 }, ..Self::of(seed) }
    }
}

/// How often each thing happened that a test must reach.
type Events = BTreeMap<String, usize>;

/// The result of a simulator check of client IO or stored data; the error describes the violation.
type CheckResult = Result<(), String>;

struct World {
    random: ChaCha8Rng,
    bug: Option<Bug>,
    focus: Focus,
    step: u64,
    has_faults: bool,
    nodes: Nodes,
    leader: Leader,
    clients: Clients,
    extents: Extents,
    absences: Option<Absences>,
    /// A node has been absent ever since the leader's command began.
    is_command_in_absence: bool,
    /// The node that the simulator currently schedules only rarely, to make it slow.
    slow: Option<usize>,
    events: Events,
}

impl World {
    async fn run_scenario(&mut self) -> CheckResult {
        self.leader.publish(&self.nodes, self.bug);
        while self.step < if self.absences.is_some() { absences::STEPS } else { STEPS } {
            self.inject_fault();
            self.step_absences();
            self.advance().await?;
        }
        if self.bug.is_some() {
            // An injected bug must be detected while the clients are active.
            return Ok(());
        }
        self.slow = None;
        self.has_faults = false;
        self.end_absence();
        self.nodes.end_grace();
        self.run_until("the extents are written", |world| world.extents.is_idle()).await?;
        self.run_until("the command ends", |world| world.leader.is_idle()).await?;
        self.grow_all();
        self.run_until("the clients are answered", |world| world.clients.is_idle()).await?;
        self.run_until("all replicas are in sync", Self::is_in_sync).await?;
        self.read_everything();
        self.run_until("everything is read", |world| world.clients.is_idle()).await?;
        self.run_until("all is merged and counted", Self::is_merged_and_counted).await?;
        self.run_until("the map is confirmed", Self::is_drained_and_confirmed).await?;
        self.check_all_replicas()?;
        self.check_differences()?;
        if self.absences.is_some() && !self.leader.writeback {
            (0..NODES).for_each(|node| self.cut_power(node));
            self.check_all_replicas()?;
        }
        Ok(())
    }

    fn note(&mut self, event: &str) {
        *self.events.entry(event.to_owned()).or_default() += 1;
    }

    /// S20: a request that is never answered would keep its device from confirming any map after a revocation.
    fn is_drained_and_confirmed(&self) -> bool {
        let mut workers = self.nodes.all.iter().map(|node| &node.worker);
        workers.all(|worker| {
            worker.requests.pending().ids().len() == 0 && worker.env.counters.confirmed() == self.leader.map.revision
        })
    }

    fn inject_fault(&mut self) {
        match self.random.random_range(0..2_000) {
            0..800 => self.begin_io(),
            800..980 => self.begin_command(),
            980..1_010 => self.slow = Some(self.random.random_range(0..2 * NODES)).filter(|node| *node < NODES),
            1_010..1_014 => self.move_random_primary(),
            1_100..1_170 if self.focus == Focus::Failovers && self.leader.has_closed() => self.move_random_primary(),
            1_020..1_030 => self.nodes.advance_time(Duration::from_millis(41)),
            1_030 if !self.leader.writeback => {
                let node = self.random.random_range(0..NODES);
                self.cut_power(node);
            }
            1_031 => self.split_pgs(),
            _ => {}
        }
    }

    fn move_random_primary(&mut self) {
        let pg_index = self.random.random_range(0..self.leader.pgs.len());
        self.move_primary(pg_index);
    }

    /// Runs one step: a random node does some of its work, then the clients and the leader react.
    async fn advance(&mut self) -> CheckResult {
        self.step += 1;
        self.nodes.advance_time(Duration::from_micros(200));
        let node = self.random.random_range(0..NODES);
        if self.slow != Some(node) || self.random.random_ratio(1, 12) {
            self.run_node(node).await?;
        }
        self.send_io();
        self.send_extents();
        self.route_frames()?;
        // The other injected bugs must be detected by their own checks.
        if self.step.is_multiple_of(7) && matches!(self.bug, None | Some(Bug::QueryCoversAllPgs)) {
            self.check_ranged_queries(node)?;
        }
        self.step_leader()?;
        for command in std::mem::take(&mut self.leader.finished) {
            self.note(command);
            if self.is_command_in_absence {
                self.note(&format!("{command} in an absence"));
            } else if self.nodes.absent.is_none() && !self.is_in_sync() {
                self.note(&format!("{command} in a resync"));
            }
        }
        Ok(())
    }

    async fn run_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) -> CheckResult {
        for _ in 0..CALM_STEPS {
            if is_done(self) {
                return Ok(());
            }
            self.nodes.advance_time(Duration::from_micros(500));
            if self.step.is_multiple_of(200) {
                self.nodes.all.iter_mut().for_each(Node::keep_house);
            }
            self.advance().await?;
        }
        // Wrong data is the worse finding, and may be the cause.
        self.check_all_replicas()?;
        let Self { leader, clients, extents: Extents { writes, .. }, .. } = &*self;
        let nodes = self.nodes.all.iter().map(Node::describe).collect::<Vec<_>>().join("\n");
        Err(format!("not reached without faults: {what}\n{nodes}\n{leader:?}\n{clients:?}\n{writes:?}"))
    }
}

/// Runs the simulation for one seed. Returns how often each event occurred.
fn run(scenario: Scenario) -> Result<Events, String> {
    let Scenario { seed, bug, .. } = scenario;
    println!("PFLEX_SEED={seed}");
    let _short = scenario.short_checksums.then(ShortChecksums::begin);
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let mut world = World {
            random: ChaCha8Rng::seed_from_u64(seed),
            bug,
            focus: Focus::of(seed),
            step: 0,
            has_faults: true,
            nodes: Nodes::new(scenario),
            leader: Leader::new(scenario),
            clients: Clients::default(),
            extents: Extents::default(),
            absences: scenario.has_absences.then(Absences::default),
            is_command_in_absence: false,
            slow: None,
            events: Events::new(),
        };
        let result = world.run_scenario().await.map_err(|why| format!("PFLEX_SEED={seed}, step {}: {why}", world.step));
        result.map(|()| world.events)
    })
}

/// Runs the seeds that the environment asks for, or the first `least`, and then more until all `wanted` events occurred.
fn run_seeds(scenario: fn(u64) -> Scenario, least: u64, wanted: &[&str]) {
    let passed = |result: Result<Events, String>| result.unwrap_or_else(|why| panic!("{why}"));
    let least = std::env::var("LAYERS_SEEDS").map_or(least, |value| value.parse().unwrap());
    if let Some(seed) = pflex_proto::test_seed::seed_from_env() {
        println!("{:?}", passed(run(scenario(seed))));
        return;
    }
    let mut events = Events::new();
    for seed in 0..least.max(MAX_SEEDS) {
        for (event, count) in passed(run(scenario(seed))) {
            *events.entry(event).or_default() += count;
        }
        if seed + 1 >= least && wanted.iter().all(|event| events.contains_key(*event)) {
            return println!("{events:#?}");
        }
    }
    panic!("not all of {wanted:?} occurred: {events:?}");
}

#[test]
fn volumes_match_their_model_under_all_faults() {
    run_seeds(Scenario::of, 15, &["snapshot", "clone", "delete", "restore", "shrink", "refused shrink", "move"]);
}

#[test]
fn each_resynced_replica_matches_the_model() {
    let wanted = [
        "snapshot in an absence",
        "clone in an absence",
        "delete in an absence",
        "restore in an absence",
        "shrink in an absence",
        "snapshot in a resync",
        "delete in a resync",
        "power loss of a joiner",
        "power loss of a source",
        "power loss of both",
        "replacement",
        "resync",
        "next page of chunks",
        "full page of layers",
        "version beyond 2^32",
    ];
    run_seeds(Scenario::with_absences, 5, &wanted);
}

/// The checksums have all their bits, so the data alone must expose the bug.
#[test]
fn a_resync_that_compares_crc32c_is_detected() {
    PLANTED.set(Some(bugs::Bug::ChecksumAsDigest));
    let found =
        (0..20).find_map(|seed| run(Scenario { short_checksums: false, ..Scenario::with_absences(seed) }).err());
    PLANTED.set(None);
    let found = found.expect("a seed exposes the bug");
    assert!(found.contains("replica"), "{found}");
}

#[test]
fn each_injected_bug_is_detected() {
    let bugs = [
        (Bug::NoGate, Focus::LateOrders),
        (Bug::NoPrepare, Focus::LateOrders),
        (Bug::ExpiredGateCounts, Focus::LateOrders),
        (Bug::NeverVoid, Focus::Failovers),
        (Bug::HeadMovesBack, Focus::Failovers),
        (Bug::NoRecall, Focus::Nothing),
        (Bug::NoSettle, Focus::Nothing),
        (Bug::NoHold, Focus::Reshaping),
        (Bug::RoundEndsEarly, Focus::Moves),
        (Bug::OperationsNotMoved, Focus::Moves),
        (Bug::QueryCoversAllPgs, Focus::Failovers),
    ];
    let is_missed = |(bug, focus): &(Bug, Focus)| {
        let found = (0..MAX_SEEDS)
            .filter(|seed| Focus::of(*seed) == *focus)
            .find_map(|seed| run(Scenario { bug: Some(*bug), ..Scenario::of(seed) }).err());
        println!("{bug:?}: {found:?}");
        found.is_none()
    };
    assert_eq!(bugs.into_iter().filter(is_missed).collect::<Vec<_>>(), []);
}
