//! Names of objects in audit events.

use std::collections::BTreeSet;

use pflex_proto::ids::{DeviceId, LogTime, SdcId, SdsId};

use super::MAX_LISTED;
use crate::{
    command::proto,
    state::{feature, why::time_left},
};

impl feature::Audit {
    pub(in crate::state::apply) fn pg_label(&self, pool: &str, index: u32) -> String {
        self.pool_by_name(pool).map_or_else(|| format!("pg {pool}.{index}"), |pool| format!("pg {}.{index}", pool.id))
    }

    pub(in crate::state::apply) fn device_labels(&self, devices: &BTreeSet<DeviceId>) -> String {
        let mut phrases: Vec<String> = devices.iter().take(MAX_LISTED).map(|id| self.device_phrase(*id)).collect();
        if devices.len() > MAX_LISTED {
            phrases.push(format!("{} more", devices.len() - MAX_LISTED));
        }
        phrases.join(", ")
    }

    pub(in crate::state) fn device_phrase(&self, id: DeviceId) -> String {
        let server = self.device(id).map(|device| format!(" on {}", self.server_phrase(device.sds)));
        format!("device {id}{}", server.unwrap_or_default())
    }

    pub(in crate::state) fn server_phrase(&self, id: SdsId) -> String {
        self.sds(id).map_or_else(|| format!("server #{id}"), |sds| format!("server {}", sds.name))
    }

    /// Names a device as the object of an audit event. Stored events are looked up by this text.
    pub(in crate::state::apply) fn device_label(&self, id: DeviceId) -> String {
        let sds = self.device(id).map(|device| format!(" of {}", self.sds_label(device.sds)));
        format!("device {id}{}", sds.unwrap_or_default())
    }

    /// Names a server as the object of an audit event. Stored events are looked up by this text.
    pub(in crate::state) fn sds_label(&self, id: SdsId) -> String {
        self.sds(id).map_or_else(|| format!("sds #{id}"), |sds| format!("sds {}", sds.name))
    }

    pub(in crate::state::apply) fn component_name(&self, kind: proto::Kind, id: u32) -> String {
        let name = match kind {
            proto::Kind::Sds => self.sds(SdsId(id)).map(|sds| sds.name.clone()),
            proto::Kind::Sdc => self.sdc(SdcId(id)).map(|sdc| sdc.name.clone()),
            _ => self.control_daemons().find(|daemon| daemon.component.id == id).map(|daemon| daemon.name.clone()),
        };
        name.unwrap_or_else(|| format!("#{id}"))
    }

    /// Returns a sentence suffix with the readmission delay of a flapping SDS, or an empty string if there is no delay.
    pub(in crate::state::apply) fn describe_sds_readmission_delay(&self, id: SdsId) -> String {
        let now = self.log_time();
        let failures = self.causes().sds_failure_counts(id)[1];
        self.health()
            .sds_readmission_time(id, now)
            .map_or_else(String::new, |until| describe_readmission_delay(failures, now, until))
    }
}

pub(in crate::state::apply) fn counted_replicas(copies: u32) -> String {
    if copies == 1 { "1 replica".to_owned() } else { format!("{copies} replicas") }
}

/// Formats a count with its noun: `1 device`, `2 devices`.
pub(in crate::state::apply) fn counted(n: usize, noun: &str) -> String {
    if n == 1 { format!("1 {noun}") } else { format!("{n} {noun}s") }
}

pub(in crate::state::apply) const fn kind_label(kind: proto::Kind) -> &'static str {
    match kind {
        proto::Kind::Mdm => "mdm",
        proto::Kind::Sds => "sds",
        proto::Kind::Sdc => "sdc",
        proto::Kind::Mgmt => "mgmt",
        proto::Kind::Unspecified => "component",
    }
}

pub(in crate::state::apply) fn describe_readmission_delay(failures: u32, now: LogTime, until: LogTime) -> String {
    let wait = time_left(now, until);
    format!("; it failed {failures} times within an hour, so its readmission is delayed by {wait}")
}
