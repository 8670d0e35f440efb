//! The building blocks of a partition scenario: selecting processes, breaking links, and asserting on the cluster and
//! its IO.

use std::{
    collections::BTreeSet,
    fmt, thread,
    time::{Duration, Instant},
};

use super::Scenario;
use crate::{
    cluster::{Cluster, ClusterError, Process, Role},
    history::{Block, ProcessId, Recorder, stall},
    nemesis::{Nemesis, NetworkFault, Peers, Side},
    workload::{Load, read},
};

/// Timeout for an expected state to be reached. Generous, so that a slow machine does not fail a scenario.
const STATE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The client id under which a partition scenario records its own reads; no workload client uses it.
const SCENARIO_READER: ProcessId = ProcessId(u32::MAX - 1);

/// The result of running one network partition scenario.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The network partition scenario that this result is for.
    pub scenario: Scenario,
    /// The assertions that failed in the network partition scenario; empty if it passed.
    pub failures: Vec<String>,
    /// The highest IO latency during the network partition, if the scenario measured it.
    pub stall: Option<Duration>,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = if self.failures.is_empty() { "PASS" } else { "FAIL" };
        write!(f, "{word} {}: {}", self.scenario.name, self.scenario.description)?;
        if let Some(stall) = self.stall {
            write!(f, "; the longest IO took {} ms", stall.as_millis())?;
        }
        self.failures.iter().try_for_each(|failures| write!(f, "\n     {failures}"))
    }
}

/// The context in which one scenario runs: the cluster, the workload and the results so far.
pub struct ScenarioContext<'a, 'b> {
    nemesis: &'a mut Nemesis<'b>,
    recorder: &'a Recorder,
    load: &'a Load,
    stop: &'a dyn Fn() -> bool,
    stall_limit: Duration,
    broken_since_us: u64,
    outcome: Outcome,
}

impl<'a, 'b> ScenarioContext<'a, 'b> {
    /// Runs a scenario, then heals the network and waits until the cluster is healthy.
    ///
    /// # Errors
    /// If a cluster operation fails, or the cluster does not recover.
    pub fn run(
        scenario: Scenario,
        nemesis: &'a mut Nemesis<'b>,
        recorder: &'a Recorder,
        load: &'a Load,
        stop: &'a dyn Fn() -> bool,
        stall_limit: Duration,
    ) -> Result<Outcome, ClusterError> {
        recorder.fault(format!("check {}", scenario.name));
        let outcome = Outcome { scenario, failures: Vec::new(), stall: None };
        let broken_since_us = recorder.now_us();
        let mut context = Self { nemesis, recorder, load, stop, stall_limit, broken_since_us, outcome };
        let result = (scenario.run)(&mut context);
        context.recorder.fault("heal");
        context.cluster().heal()?;
        result?;
        let Self { nemesis, outcome, .. } = context;
        nemesis.wait_until_healthy()?;
        Ok(outcome)
    }

    fn cluster(&self) -> &Cluster {
        self.nemesis.cluster()
    }

    pub(super) fn leader(&self) -> Result<Process, ClusterError> {
        self.cluster().leader()
    }

    pub(super) fn server(&self, index: u32) -> Process {
        Process { role: Role::Sds, index }
    }

    pub(super) fn client(&self) -> Process {
        Process { role: Role::Sdc, index: 0 }
    }

    /// Returns the workload blocks of which `server` has an in-sync replica.
    pub(super) fn blocks_of(&self, server: Process) -> Result<BTreeSet<Block>, ClusterError> {
        let chunks = self.cluster().chunks_of(crate::run::VOLUME, server)?;
        // Covers the maximum block count; `expect_readable` skips the blocks that this workload does not have.
        let blocks = (0..1 << 12).map(Block);
        Ok(blocks.filter(|block| chunks.contains(&Load::chunk(*block))).collect())
    }

    /// Breaks the network links that `fault` names for the processes `victims`, and heals all others.
    pub(super) fn partition(&mut self, victims: &[Process], fault: &NetworkFault) -> Result<(), ClusterError> {
        let names: Vec<_> = victims.iter().map(ToString::to_string).collect();
        self.recorder.fault(fault.describe(&names.join("+")));
        self.broken_since_us = self.recorder.now_us();
        self.cluster().set_broken(&fault.links(victims, &self.cluster().processes()))
    }

    pub(super) fn partition_in_two(&mut self, side: Side) -> Result<(), ClusterError> {
        self.partition(&self.cluster().processes(), &NetworkFault::from(Peers::Across(side)))
    }

    /// Asserts that `condition` becomes true within the timeout.
    pub(super) fn expect_eventually(&mut self, what: &str, condition: impl Fn(&Cluster) -> bool) {
        let started = Instant::now();
        while !condition(self.cluster()) {
            if started.elapsed() > STATE_TIMEOUT || (self.stop)() {
                return self
                    .outcome
                    .failures
                    .push(format!("still not true after {} s: {what}", started.elapsed().as_secs()));
            }
            thread::sleep(POLL_INTERVAL);
        }
        self.recorder.fault(format!("{what} after {} ms", started.elapsed().as_millis()));
    }

    /// Asserts that `condition` stays true for `time`. Keeps waiting after a failure, because the consequences are
    /// informative.
    pub(super) fn expect_throughout(&mut self, time: Duration, what: &str, condition: impl Fn(&Cluster) -> bool) {
        let started = Instant::now();
        let mut still_true = true;
        while started.elapsed() < time && !(self.stop)() {
            // Check the condition twice, because a single query can fail during an MDM leader election.
            if still_true && !condition(self.cluster()) && !condition(self.cluster()) {
                still_true = false;
                let after = started.elapsed().as_millis();
                self.recorder.fault(format!("no longer true after {after} ms: {what}"));
                self.outcome.failures.push(format!("no longer true after {after} ms: {what}"));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Keeps the injected network partition in place for `time`.
    pub(super) fn hold_for(&self, time: Duration) {
        let started = Instant::now();
        while started.elapsed() < time && !(self.stop)() {
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Asserts that no IO has failed or exceeded the latency limit since the network partition began.
    pub(super) fn expect_io_continues(&mut self) {
        self.expect_io_continues_after(1);
    }

    /// Like [`Self::expect_io_continues`], but allows `pauses` times the stall limit: one for each consecutive
    /// failover.
    pub(super) fn expect_io_continues_after(&mut self, pauses: u32) {
        let longest = self.measure_stall();
        let limit = self.stall_limit * pauses;
        if longest > limit {
            let (took, limit) = (longest.as_millis(), limit.as_millis());
            self.outcome.failures.push(format!("IO stalled for {took} ms; the limit is {limit} ms"));
        }
    }

    /// Asserts that each of these blocks can be read within the latency limit despite the network partition.
    pub(super) fn expect_readable(&mut self, blocks: &BTreeSet<Block>) {
        let load = Load { timeout: self.stall_limit, ..self.load.clone() };
        let blocks: Vec<_> = blocks.iter().copied().filter(|block| block.0 < load.blocks).collect();
        if blocks.is_empty() {
            self.outcome.failures.push("no block to read: give more --blocks".to_owned());
        }
        for block in blocks {
            if let Err(error) = read(&load, &load.servers[0], [block], SCENARIO_READER, self.recorder) {
                self.outcome.failures.push(format!("block {} cannot be read: {error}", block.0));
            }
        }
    }

    /// Asserts that no IO has failed. IO may stall for as long as the network partition lasts.
    pub(super) fn expect_no_io_errors(&mut self) {
        self.measure_stall();
    }

    fn measure_stall(&mut self) -> Duration {
        let found = match self.recorder.events() {
            Ok(events) => stall(&events, self.broken_since_us, self.recorder.now_us()),
            Err(error) => {
                self.outcome.failures.push(format!("the history cannot be written: {error}"));
                return Duration::ZERO;
            }
        };
        self.outcome
            .failures
            .extend(found.errors.first().map(|why| format!("{} IOs failed: {why}", found.errors.len())));
        self.outcome.stall = Some(found.longest);
        found.longest
    }
}
