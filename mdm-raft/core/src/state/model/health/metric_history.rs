//! Bounded history of heartbeat statistics and cluster-wide metrics. All other reported data stays in the leader's
//! memory.

use std::collections::BTreeMap;

use pflex_proto::ids::{LogTime, Revision};

use crate::state::model::Component;

/// Heartbeat statistics of one component between two samples.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Heartbeats {
    /// The cluster component that these heartbeat statistics describe.
    pub component: Component,
    /// Number of health reports received from the component since the previous sample.
    pub reports: u32,
    /// The longest interval between two of the component's health reports in this sample.
    pub longest_gap_ms: u64,
    /// Time since the component's last health report, when the sample was taken.
    pub silent_ms: u64,
}

/// One sample of the heartbeat statistics of all components.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeartbeatLog {
    /// Revision of the command that recorded this sample of heartbeat statistics.
    pub revision: Revision,
    /// Log time of this sample of heartbeat statistics.
    pub at: LogTime,
    /// When the heartbeat statistics were sampled, by the MDM leader's wall clock, for display.
    pub at_wall_ms: u64,
    /// The sampled heartbeat statistics, one entry per component.
    pub samples: Vec<Heartbeats>,
}

/// One sample of cluster-wide metrics, recorded by the same command as a [`HeartbeatLog`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterMetrics {
    /// Revision of the command that recorded this sample of cluster-wide metrics.
    pub revision: Revision,
    /// Log time of this sample of cluster-wide metrics.
    pub at: LogTime,
    /// When the cluster-wide metrics were sampled, by the MDM leader's wall clock, for display.
    pub at_wall_ms: u64,
    /// The sampled cluster-wide metrics by name. They are integers so that MDM states compare exactly.
    pub values: BTreeMap<String, u64>,
}
