//! The workloads of a chaos run. Each has its own clients, its own volumes and its own checker.
//!
//! A workload names its volumes with its own name as a prefix, and leaves other volumes alone. It keeps cold data, which
//! is written during a fault and never again, and it leaves its volumes for the audit.

mod backup;
pub mod cold;
mod filesystem;
mod lifecycle;
mod metadata;
mod nvme;
pub mod registers;
mod replication;
mod revocation;
mod saturation;
pub mod snapshots;
pub(super) mod support;

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
};

pub use saturation::NAME as SATURATION;
use serde::{Deserialize, Serialize};

use super::{Faults, MetadataGate, Parameters, journal::Journal};
use crate::cluster::Access;

/// All workloads of a default run.
pub const ALL: [WorkloadKind; 9] = [
    saturation::KIND,
    metadata::KIND,
    registers::KIND,
    lifecycle::KIND,
    revocation::KIND,
    filesystem::KIND,
    nvme::KIND,
    backup::KIND,
    replication::KIND,
];

/// The workloads that run only if they are named, or in the case of `cold` if the pool is coded.
pub const OPTIONAL: [WorkloadKind; 2] = [snapshots::KIND, cold::KIND];

/// A workload that a run can select.
#[derive(Clone, Copy, Debug)]
pub struct WorkloadKind {
    /// The name for `--workload`.
    pub name: &'static str,
    /// What the workload checks, in one line.
    pub description: &'static str,
    /// Returns why this machine or user cannot run the workload, if so.
    pub unavailable: fn() -> Option<String>,
    /// Creates the workload's volumes on the healthy cluster, and starts its clients.
    pub start: fn(&Context) -> Result<Box<dyn Workload>, String>,
}

/// What a workload is given.
#[derive(Clone, Debug)]
pub struct Context {
    /// Access to the cluster, which has at least two SDCs unless only `registers` and `snapshots` run.
    pub access: Access,
    /// The run's journal, which must get every operation.
    pub journal: Arc<Journal>,
    /// Must be held during each change of metadata.
    pub gate: MetadataGate,
    /// Whether a fault is in progress.
    pub faults: Arc<Faults>,
    /// Determines the workload's random choices.
    pub seed: u64,
    /// The run's directory, for the workload's own files.
    pub dir: PathBuf,
    /// The binary under test.
    pub pflex: PathBuf,
    /// The size of the load.
    pub parameters: Parameters,
    /// Set by the `registers` workload, through which the run and the scenarios observe block IO.
    pub(super) registers: Arc<OnceLock<Arc<registers::Registers>>>,
}

/// A workload whose clients are running.
pub trait Workload: Send {
    /// Stops the clients, reads the final state, and checks the history. Afterwards nothing is attached or open.
    ///
    /// Called when the faults are over. If the cluster did not recover or the run was interrupted, all processes have
    /// been killed and `healthy` is false: the workload then only checks the history that it has.
    fn finish(self: Box<Self>, healthy: bool) -> Checked;
}

/// The result of a workload's checker.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct Checked {
    /// The number of operations checked. A workload that checked none fails the run.
    pub operations: u64,
    /// The broken guarantees, each with enough detail to find it in the journal.
    pub violations: Vec<String>,
    /// What could not be checked, such as a history beyond the checker's bound. This also fails the run.
    pub inconclusive: Vec<String>,
}
