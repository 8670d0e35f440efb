//! Row encodings for component health, host metadata and samples.

use pflex_proto::ids::{LogTime, Revision, SdsId, VolumeId};

use super::{
    Row, RowError,
    control_daemons::kind_of,
    decode_value, encode_value, invalid_field,
    key_encoding::{keyed, parse_key},
    proto,
};
use crate::state::model::{
    ClusterMetrics, Component, FailureHistory, Health, HeartbeatLog, Heartbeats, NodeMetadata, Status,
    UnreachableServer,
};

pub(super) fn failures_message(failures: &FailureHistory) -> Vec<u64> {
    failures.times().iter().map(|at| at.get()).collect()
}

pub(super) fn failures(row: Vec<u64>) -> FailureHistory {
    row.into_iter().map(LogTime).collect::<Vec<_>>().into()
}

impl Row for Health {
    keyed!(ComponentHealth, Component, |row| row.component);

    fn encode(&self) -> Vec<u8> {
        let status = match self.status {
            Status::Active => 1,
            Status::Stale => 2,
            Status::Down => 3,
        };
        encode_value(&proto::Health {
            status,
            since_log_ms: self.since.get(),
            why: self.why.clone(),
            revision: self.revision.get(),
            losses_log_ms: failures_message(&self.failures),
            clock_ahead_ms: self.clock_ahead_ms.unwrap_or(0),
            unreached: self.unreachable.iter().map(unreachable_message).collect(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Health = decode_value(value)?;
        let status = match row.status {
            1 => Status::Active,
            2 => Status::Stale,
            3 => Status::Down,
            other => return Err(invalid_field("status", other)),
        };
        Ok(Self {
            component: parse_key(key)?,
            status,
            since: LogTime(row.since_log_ms),
            why: row.why,
            revision: Revision(row.revision),
            failures: failures(row.losses_log_ms),
            clock_ahead_ms: Some(row.clock_ahead_ms).filter(|ahead| *ahead != 0),
            unreachable: row.unreached.into_iter().map(unreachable_server).collect(),
        })
    }
}

fn unreachable_message(unreachable: &UnreachableServer) -> proto::Unreached {
    proto::Unreached {
        sds: unreachable.sds.get(),
        since_log_ms: unreachable.since.get(),
        why: unreachable.why.clone(),
        volumes: unreachable.volumes.iter().map(|volume| volume.get()).collect(),
    }
}

fn unreachable_server(row: proto::Unreached) -> UnreachableServer {
    UnreachableServer {
        sds: SdsId(row.sds),
        since: LogTime(row.since_log_ms),
        why: row.why,
        volumes: row.volumes.into_iter().map(VolumeId).collect(),
    }
}

impl Row for NodeMetadata {
    keyed!(NodeMetadata, Component, |row| row.component);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::NodeMetadata {
            host_name: self.host_name.clone(),
            os: self.os.clone(),
            kernel: self.kernel.clone(),
            architecture: self.architecture.clone(),
            booted_at_ms: self.booted_at_ms,
            cores: self.cores,
            memory_bytes: self.memory_bytes,
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::NodeMetadata = decode_value(value)?;
        Ok(Self {
            component: parse_key(key)?,
            host_name: row.host_name,
            os: row.os,
            kernel: row.kernel,
            architecture: row.architecture,
            booted_at_ms: row.booted_at_ms,
            cores: row.cores,
            memory_bytes: row.memory_bytes,
        })
    }
}

impl Row for HeartbeatLog {
    keyed!(HeartbeatLog, Revision, |row| row.revision);

    fn encode(&self) -> Vec<u8> {
        let sample = |sample: &Heartbeats| proto::HeartbeatSample {
            kind: sample.component.kind.code(),
            id: sample.component.id,
            reports: sample.reports,
            longest_gap_ms: sample.longest_gap_ms,
            silent_ms: sample.silent_ms,
        };
        encode_value(&proto::HeartbeatLog {
            log_time_ms: self.at.get(),
            at_wall_ms: self.at_wall_ms,
            samples: self.samples.iter().map(sample).collect(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::HeartbeatLog = decode_value(value)?;
        let sample = |sample: proto::HeartbeatSample| {
            Ok(Heartbeats {
                component: Component { kind: kind_of(sample.kind)?, id: sample.id },
                reports: sample.reports,
                longest_gap_ms: sample.longest_gap_ms,
                silent_ms: sample.silent_ms,
            })
        };
        Ok(Self {
            revision: parse_key(key)?,
            at: LogTime(row.log_time_ms),
            at_wall_ms: row.at_wall_ms,
            samples: row.samples.into_iter().map(sample).collect::<Result<_, RowError>>()?,
        })
    }
}

impl Row for ClusterMetrics {
    keyed!(ClusterMetrics, Revision, |row| row.revision);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::ClusterMetrics {
            log_time_ms: self.at.get(),
            at_wall_ms: self.at_wall_ms,
            values: self.values.clone(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::ClusterMetrics = decode_value(value)?;
        Ok(Self {
            revision: parse_key(key)?,
            at: LogTime(row.log_time_ms),
            at_wall_ms: row.at_wall_ms,
            values: row.values,
        })
    }
}
