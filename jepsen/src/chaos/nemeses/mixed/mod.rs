//! `mixed` and `rough`: kills, pauses and, on separate hosts, network faults, on a random [`Schedule`].
//!
//! `mixed` hits one server and one other process at a time, or kills everything. `rough` overlaps faults of servers,
//! and never lets the cluster recover: IO may stall indefinitely, but no write may be lost and no read may be stale.

mod schedule;

use std::time::{Duration, Instant};

use rand::RngExt as _;
use schedule::Edge;
pub use schedule::{Fault, Plan, Schedule, ScheduledFault, Target};

use super::{
    NemesisKind, Round,
    outages::network,
    steps::{self, kind},
};
use crate::cluster::{ClusterError, Process, Role};

pub(super) const KINDS: &[NemesisKind] = &[
    kind!("mixed", mixed, needs_hosts: false, "kills or freezes a server and the leader or a client, at random times"),
    kind!("rough", rough, needs_hosts: false, "the same with two servers, and no recovery until the time is over"),
];

impl Plan {
    /// Injects and undoes the faults, each at its time.
    ///
    /// # Errors
    /// If a fault cannot be injected or undone.
    pub fn execute(&self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        let started = Instant::now();
        // The leader at the end of a fault differs from the one at its start.
        let mut victims = vec![None; self.faults.len()];
        for (at_ms, edge) in self.timeline() {
            round.hold(Duration::from_millis(at_ms).saturating_sub(started.elapsed()));
            let (Edge::Begin(index) | Edge::End(index)) = edge;
            if edge == Edge::Begin(index) {
                victims[index] = victim(round, self.faults[index].target)?;
            }
            match (edge, self.faults[index].fault, victims[index]) {
                (Edge::Begin(_), Fault::Network(fault), victim) => network::inject(round, &fault, victim, 0..1),
                (Edge::End(_), Fault::Network(_), _) => network::heal(round),
                (Edge::Begin(_), Fault::Kill, Some(victim)) => steps::kill(round, victim),
                (Edge::End(_), Fault::Kill, Some(victim)) => steps::start(round, victim),
                (Edge::Begin(_), Fault::Pause, Some(victim)) => steps::pause(round, victim),
                (Edge::End(_), Fault::Pause, Some(victim)) => steps::resume(round, victim),
                (Edge::Begin(_), _, None) => steps::kill_all(round),
                (Edge::End(_), _, None) => round.cluster.up(),
            }?;
        }
        Ok(())
    }
}

pub(super) fn schedule(round: &mut Round<'_>, rough: bool) -> Schedule {
    let parameters = &round.options.parameters;
    let schedule = Schedule::new(round.random.random(), parameters.servers, parameters.sdcs, rough);
    if round.context.access.has_hosts() { schedule.on_hosts() } else { schedule }
}

/// Returns the process that a fault hits now; `None` for all of them.
pub(super) fn victim(round: &Round<'_>, target: Target) -> Result<Option<Process>, ClusterError> {
    Ok(match target {
        Target::Leader => Some(steps::leader(round.cluster)?),
        Target::Sds(index) => Some(steps::server(index)),
        Target::Sdc(index) => Some(Process { role: Role::Sdc, index }),
        Target::All => None,
    })
}

fn mixed(round: &mut Round<'_>) -> Result<(), ClusterError> {
    schedule(round, false).next().expect("a schedule is endless").execute(round)
}

fn rough(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let started = Instant::now();
    for plan in schedule(round, true) {
        plan.execute(round)?;
        if round.is_last() || started.elapsed() > round.options.time {
            break;
        }
        // The next plan may kill everything, which would hide a crash.
        if let Some((process, log)) = round.cluster.take_crashed().pop() {
            return Err(ClusterError::Unexpected(format!("{process} exited unexpectedly; the end of its log:\n{log}")));
        }
        steps::hold_ms(round, 500..4_000);
    }
    Ok(())
}
