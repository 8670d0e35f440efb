//! Bounded history of heartbeat statistics and cluster-wide metrics. All other reported data stays in the leader's
//! memory.

use std::collections::BTreeMap;

use pflex_proto::ids::{LogTime, Revision};

use crate::state::model::Component;

/// Heartbeat statistics of one component between two samples.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Heartbeats {
    /// The component.
    pub component: Component,
    /// Number of health reports received.
    pub reports: u32,
    /// The longest interval between two reports.
    pub longest_gap_ms: u64,
    /// Time since the last report.
    pub silent_ms: u64,
}

/// One sample of the heartbeat statistics of all components.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeartbeatLog {
    /// Revision of the command that recorded the sample.
    pub revision: Revision,
    /// Log time of the sample.
    pub at: LogTime,
    /// The leader's wall clock time, for display.
    pub at_wall_ms: u64,
    /// One entry per component.
    pub samples: Vec<Heartbeats>,
}

/// One sample of cluster-wide metrics, recorded by the same command as a [`HeartbeatLog`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterMetrics {
    /// Revision of the command that recorded the sample.
    pub revision: Revision,
    /// Log time of the sample.
    pub at: LogTime,
    /// The leader's wall clock time, for display.
    pub at_wall_ms: u64,
    /// Values by metric name. They are integers so that states compare exactly.
    pub values: BTreeMap<String, u64>,
}
