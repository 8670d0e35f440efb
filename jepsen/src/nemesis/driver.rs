//! Executes a fault schedule on a cluster. Runs on the thread that owns the cluster.

use std::{
    thread,
    time::{Duration, Instant},
};

use super::{
    links_to_break::{Link, NetworkFault},
    schedule::{Edge, Fault, Round, Target},
};
use crate::{
    cluster::{Cluster, ClusterError, Process, Role},
    history::Recorder,
};

/// Timeout for the cluster to become healthy after a round of faults. Generous, because a slow machine or a long resync
/// is not a violation; only a cluster that never heals is.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(240);
const TICK: Duration = Duration::from_millis(50);

/// Injects faults (kills, pauses, network partitions) into the cluster during one Jepsen test run.
pub struct Nemesis<'a> {
    cluster: &'a mut Cluster,
    recorder: &'a Recorder,
    stop: &'a dyn Fn() -> bool,
    rough: bool,
    /// Product failures that the recorded reads and writes do not show: processes that exited unexpectedly.
    failures: Vec<String>,
}

impl<'a> Nemesis<'a> {
    /// Creates a fault injector. `stop` cuts waits short, but injected faults are still healed.
    pub fn new(cluster: &'a mut Cluster, recorder: &'a Recorder, rough: bool, stop: &'a dyn Fn() -> bool) -> Self {
        Self { cluster, recorder, stop, rough, failures: Vec::new() }
    }

    /// Runs one round: the quiet gap, the faults, and, unless `rough` is set, the wait until the cluster is healthy.
    ///
    /// # Errors
    /// If a fault cannot be injected or healed, or the cluster does not recover.
    pub fn round(&mut self, round: &Round) -> Result<(), ClusterError> {
        self.sleep_until(Instant::now() + Duration::from_millis(round.gap_ms));
        let started = Instant::now();
        // Remember the process that each fault hit: the MDM leader at the end of a fault differs from the one at its
        // start.
        let mut victims: Vec<Option<Process>> = vec![None; round.faults.len()];
        // The network links broken by each injected fault. Overlapping faults break the union of their links.
        let mut broken = vec![Vec::new(); round.faults.len()];
        for (at_ms, edge) in round.timeline() {
            self.sleep_until(started + Duration::from_millis(at_ms));
            let (Edge::Begin(index) | Edge::End(index)) = edge;
            let scheduled = &round.faults[index];
            if let Fault::Network(network_fault) = scheduled.fault {
                broken[index] = match edge {
                    Edge::Begin(_) => self.links(&network_fault, scheduled.target),
                    Edge::End(_) => Vec::new(),
                };
                let word = if matches!(edge, Edge::Begin(_)) { "begins" } else { "is over" };
                self.cluster.set_broken(&broken.concat())?;
                self.recorder.fault(format!("{scheduled}: {word}"));
                continue;
            }
            match (edge, scheduled.target) {
                (Edge::Begin(_), Target::All) => {
                    self.recorder.fault(scheduled.to_string());
                    self.cluster.kill_all()?;
                }
                (Edge::End(_), Target::All) => self.heal()?,
                (Edge::Begin(_), Target::Leader | Target::Sds(_) | Target::Sdc(_)) => {
                    // Skip this fault if another fault of the same round already targets the same process.
                    victims[index] = self.victim(scheduled.target).filter(|victim| !victims.contains(&Some(*victim)));
                    if let Some(victim) = victims[index] {
                        self.begin(scheduled.fault, victim)?;
                    }
                }
                (Edge::End(_), Target::Leader | Target::Sds(_) | Target::Sdc(_)) => {
                    if let Some(victim) = victims[index] {
                        self.end(scheduled.fault, victim)?;
                    }
                }
            }
        }
        self.record_crashes();
        if !self.rough {
            self.wait_until_healthy()?;
        }
        Ok(())
    }

    fn links(&self, network_fault: &NetworkFault, target: Target) -> Vec<Link> {
        let all = self.cluster.processes();
        let victims: Vec<_> = match target {
            Target::All => all.clone(),
            Target::Leader | Target::Sds(_) | Target::Sdc(_) => self.victim(target).into_iter().collect(),
        };
        if let (Target::Leader, Some(leader)) = (target, victims.first()) {
            self.recorder.fault(format!("the leader is {leader}"));
        }
        network_fault.links(&victims, &all)
    }

    fn victim(&self, target: Target) -> Option<Process> {
        match target {
            Target::Leader => self.cluster.leader().ok(),
            Target::Sds(index) => Some(Process { role: Role::Sds, index }),
            Target::Sdc(index) => Some(Process { role: Role::Sdc, index }),
            Target::All => None,
        }
    }

    fn begin(&mut self, fault: Fault, victim: Process) -> Result<(), ClusterError> {
        let (word, done) = match fault {
            Fault::Kill => {
                self.recorder.fault(format!("kill {victim}"));
                ("killed", self.cluster.kill(victim))
            }
            Fault::Pause => {
                self.recorder.fault(format!("pause {victim}"));
                ("paused", self.cluster.pause(victim))
            }
            Fault::Network(_) => return Ok(()),
        };
        match done {
            // The process that the fault targets had already exited; `record_crashes` reports that.
            Err(ClusterError::NotRunning(_)) => Ok(()),
            done => {
                self.recorder.fault(format!("{victim} is {word}"));
                done
            }
        }
    }

    fn end(&mut self, fault: Fault, victim: Process) -> Result<(), ClusterError> {
        match fault {
            Fault::Kill => {
                self.recorder.fault(format!("start {victim}"));
                self.cluster.start_one(victim)
            }
            Fault::Pause => {
                self.recorder.fault(format!("resume {victim}"));
                match self.cluster.resume(victim) {
                    Err(ClusterError::NotRunning(_)) => Ok(()),
                    done => done,
                }
            }
            Fault::Network(_) => Ok(()),
        }
    }

    /// Heals the network, starts all stopped processes and waits until the cluster is healthy.
    ///
    /// # Errors
    /// If the cluster does not recover.
    pub fn heal(&mut self) -> Result<(), ClusterError> {
        self.record_crashes();
        self.cluster.heal()?;
        self.recorder.fault("up");
        self.cluster.up()?;
        self.wait_until_healthy()
    }

    /// Waits until the cluster is healthy, restarting processes that exit meanwhile.
    pub(crate) fn wait_until_healthy(&mut self) -> Result<(), ClusterError> {
        // Wait in short steps: if a process exits during the wait, the cluster never heals without a restart.
        let started = Instant::now();
        loop {
            match self.cluster.wait_until_healthy(TICK * 20, self.stop) {
                Ok(()) => break,
                Err(error) if started.elapsed() > RECOVERY_TIMEOUT => return Err(error),
                Err(_) if (self.stop)() => return Ok(()),
                Err(_) => {
                    if self.record_crashes() {
                        self.cluster.up()?;
                    }
                }
            }
        }
        self.recorder.fault("healthy");
        Ok(())
    }

    /// Records the processes that exited unexpectedly, and returns whether there were any.
    fn record_crashes(&mut self) -> bool {
        let crashed = self.cluster.take_crashed();
        for (process, log_tail) in &crashed {
            self.recorder.fault(format!("{process} exited unexpectedly"));
            self.failures.push(format!("{process} exited unexpectedly; the end of its log:\n{log_tail}"));
        }
        !crashed.is_empty()
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        self.cluster
    }

    /// Returns the product failures that the recorded reads and writes do not show, such as crashes.
    pub fn into_failures(self) -> Vec<String> {
        self.failures
    }

    fn sleep_until(&self, at: Instant) {
        while Instant::now() < at && !(self.stop)() {
            thread::sleep(TICK.min(at.saturating_duration_since(Instant::now())));
        }
    }
}
