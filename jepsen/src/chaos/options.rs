//! The configuration of a chaos run.

use std::{path::PathBuf, time::Duration};

use super::{
    nemeses::NemesisKind,
    workloads::{SATURATION, WorkloadKind},
};
use crate::cluster::Features;

/// The configuration of a chaos run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The `pflex` binary to test.
    pub pflex: PathBuf,
    /// A new or empty directory for the cluster and the report.
    pub dir: PathBuf,
    /// Determines all random choices, but not the timing.
    pub seed: u64,
    /// No round begins after this time, unless a nemesis has not had its first turn.
    pub time: Duration,
    /// The number of MDMs.
    pub mdms: u32,
    /// The workloads, which all run at once.
    pub workloads: Vec<WorkloadKind>,
    /// The nemeses, which take turns in random order. If there are none, the workloads run for `time` without faults.
    pub nemeses: Vec<NemesisKind>,
    /// The product's optional features that the cluster uses.
    pub features: Features,
    /// The OTLP endpoint to which the daemons send their telemetry, if any.
    pub otlp: Option<String>,
    /// Environment variables for all `pflex` processes.
    pub environment: Vec<(String, String)>,
    /// What the presets vary.
    pub parameters: Parameters,
}

impl Options {
    pub(super) fn saturation(&self) -> Option<&WorkloadKind> {
        self.workloads.iter().find(|kind| kind.name == SATURATION)
    }
}

/// The sizes, limits and final checks of a run.
#[derive(Clone, Copy, Debug)]
pub struct Parameters {
    /// Four by default, so that the replicas of a lost server are rebuilt on more than one other.
    pub servers: u32,
    /// Two by default, so that they can compete for a volume.
    pub sdcs: u32,
    /// Small by default: a journal grows with its device, and the disk nemeses copy it.
    pub device_gib: u64,
    /// Gives each process its own host, even if no nemesis needs that.
    pub hosts: bool,
    /// The number of clients of `registers`.
    pub clients: u32,
    /// Their blocks. By default 24 chunks, so that each of four servers is almost certainly the primary of some.
    pub blocks: u64,
    /// Their longest pause. The default gives about 200 operations per second from all clients.
    pub max_think_time: Duration,
    /// The longest IO that a partition scenario allows for one failover.
    pub stall_limit: Duration,
    /// How long the load of an acceptance check runs before its fault.
    pub fault_at: Duration,
    /// The size of each workload's cold data. A round of faults uses two chunks.
    pub cold_chunks: u64,
    /// Whether everything is finally read from each replica alone.
    pub audit: bool,
    /// Whether the liveness checks run.
    pub liveness: bool,
}

impl Default for Parameters {
    fn default() -> Self {
        Self {
            servers: 4,
            sdcs: 2,
            device_gib: 4,
            hosts: false,
            clients: 8,
            blocks: 48,
            max_think_time: Duration::from_millis(75),
            stall_limit: Duration::from_secs(4),
            fault_at: Duration::from_secs(20),
            cold_chunks: 8,
            audit: true,
            liveness: true,
        }
    }
}
