//! The nemeses of a chaos run. Each injects one kind of fault, and undoes it.
//!
//! The cluster is healthy when a round begins, and a round stays within what the product promises to survive without
//! losing data. So every violation is a bug.

pub mod acceptance;
mod application;
pub(super) mod audit;
mod cluster_changes;
pub(super) mod coded;
mod disk;
mod links;
pub mod mixed;
mod outages;
pub mod scenarios;
pub(super) mod steps;

use std::{
    sync::atomic::Ordering,
    thread,
    time::{Duration, Instant},
};

pub use outages::hosts_unavailable;
use rand_chacha::ChaCha8Rng;

use super::{MetadataGate, Options, journal::Journal, truth::Truth, workloads::Context};
use crate::{
    cluster::{Cluster, ClusterError, Process},
    command_line::LAST_ROUND,
};

const TICK: Duration = Duration::from_millis(50);

/// Returns all nemeses of a default run.
pub fn all() -> Vec<NemesisKind> {
    [outages::KINDS, cluster_changes::KINDS, disk::KINDS].concat()
}

/// Returns the nemeses that need a coded pool. They are part of its default run.
pub fn for_coded_pools() -> Vec<NemesisKind> {
    coded::KINDS.to_vec()
}

/// Returns the nemeses that need simulated raw disks.
pub fn for_raw_disks() -> Vec<NemesisKind> {
    disk::raw::KINDS.to_vec()
}

/// Returns the nemeses that run only if they are named.
pub fn optional() -> Vec<NemesisKind> {
    let single = [links::KIND, links::outage::KIND, links::half_outage::KIND, outages::UNPLUG];
    [&single, mixed::KINDS, scenarios::KINDS, acceptance::KINDS].concat()
}

/// A nemesis that a run can select.
#[derive(Clone, Copy, Debug)]
pub struct NemesisKind {
    /// The name for `--nemesis`.
    pub name: &'static str,
    /// What the nemesis does, in one line.
    pub description: &'static str,
    /// Whether each process needs its own host (a network namespace).
    pub needs_hosts: bool,
    /// Returns why this machine or user cannot run the nemesis, if so.
    pub unavailable: fn() -> Option<String>,
    /// Prepares the cluster, before any workload starts. May restart processes.
    pub create: fn(&mut Cluster) -> Result<Box<dyn Nemesis>, ClusterError>,
}

/// A prepared nemesis. It is dropped after the cluster's processes were killed, and before their files are removed.
pub trait Nemesis {
    /// Injects a fault, waits, and undoes the fault. The caller then waits until the cluster is healthy.
    ///
    /// # Errors
    /// If the fault cannot be injected or undone, or the product misbehaves. This ends and fails the run.
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError>;

    /// Ends the nemesis's own IO, in a healthy cluster. The audit needs volumes that no longer change.
    fn end_io(&mut self) {}
}

/// What a nemesis is given for one round.
pub struct Round<'a> {
    /// The healthy cluster.
    pub cluster: &'a mut Cluster,
    /// Determines the victims and the durations.
    pub random: &'a mut ChaCha8Rng,
    /// Gets a note for each step.
    pub journal: &'a Journal,
    /// Lets the nemesis suspend all changes of metadata.
    pub gate: &'a MetadataGate,
    /// Whether the run was interrupted. Waits end early or fail then, and the clean-up ends any remaining fault.
    pub stop: &'a dyn Fn() -> bool,
    /// The run's configuration.
    pub options: &'a Options,
    pub(super) context: &'a Context,
    pub(super) truth: &'a Truth,
    pub(super) expectations: Vec<(String, bool)>,
}

impl Round<'_> {
    /// Waits until every view of the cluster shows that exactly these processes are down.
    ///
    /// # Errors
    /// If a view misses a fault or raises a false alarm.
    pub fn check_truth(&self, down: &[Process]) -> Result<(), ClusterError> {
        self.truth.check(self.cluster, down).map_err(ClusterError::Unexpected)?;
        let names: Vec<_> = down.iter().map(ToString::to_string).collect();
        self.journal.note(format!(
            "all views agree; down: {}",
            if down.is_empty() { "nothing".to_owned() } else { names.join(", ") }
        ));
        Ok(())
    }

    /// Records whether the product met an expectation. If not, the run fails, but continues.
    fn expect(&mut self, is_met: bool, text: impl Into<String>) {
        let text = text.into();
        self.journal.note(format!("{}: {text}", if is_met { "ok" } else { "FAILED" }));
        self.expectations.push((text, is_met));
    }

    /// Whether a signal forbids further faults.
    pub(super) fn is_last(&self) -> bool {
        (self.stop)() || LAST_ROUND.load(Ordering::Relaxed)
    }

    /// Waits for `duration`, or until the run is interrupted.
    pub fn hold(&self, duration: Duration) {
        let until = Instant::now() + duration;
        while Instant::now() < until && !(self.stop)() {
            thread::sleep(TICK.min(until.saturating_duration_since(Instant::now())));
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_nemesis_has_a_name_of_its_own() {
        let mut names = std::collections::BTreeSet::new();
        assert!(
            [super::all(), super::for_coded_pools(), super::for_raw_disks(), super::optional()]
                .concat()
                .iter()
                .all(|kind| names.insert(kind.name))
        );
    }
}
