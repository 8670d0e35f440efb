//! Component status, flap counters and periodic health samples.
//!
//! A flapping server or device is readmitted with exponential backoff (safety rule S23), because each failure costs its
//! placement groups a resync and its clients a pause. There is no delay if it has the only replica of a placement
//! group: waiting would then keep data unavailable.

pub(super) mod client_reachability;
mod disk_faults;
pub(super) mod failure_detection;
mod losses;
mod mass_failure;
pub(super) mod pool_alerts;
pub(super) mod scrub;

use std::collections::BTreeMap;

use pflex_proto::ids::{DeviceId, LogTime, SdsId};

use super::{
    CommandRejection, Context, Effect,
    audit::{AuditEvent, object_names::kind_label},
    done, validate,
};
use crate::{
    command::{ErrorCode, proto},
    state::{
        feature,
        limits::{MAX_BATCH, MAX_HEARTBEAT_SAMPLES, MAX_METRIC_SAMPLES, MAX_METRICS_PER_SAMPLE},
        model::{
            ClusterMetrics, Component, Device, FailureHistory, Health, HeartbeatLog, Heartbeats, Kind, Pg, Setting,
            Severity, Status, describe_clock_skew,
        },
    },
};

const CLOCK_KIND: &str = "component.clock";

impl feature::Health {
    /// Records a component's change of status (active, stale or down). Rejects an unregistered component.
    pub(super) fn set_status(&mut self, context: Context, command: &proto::SetComponentStatus) -> Effect {
        let (component, status, why) = parse_status(command)?;
        if !self.is_registered(component) {
            let object = format!("{} {}", component.kind, component.id);
            return Err(CommandRejection::new(ErrorCode::NotFound, object, "it is not registered"));
        }
        self.record_status(context, component, status, why);
        done(component.id)
    }

    pub(super) fn set_status_event(&self, set: &proto::SetComponentStatus) -> AuditEvent {
        let object = format!("{} {}", kind_label(set.kind()), self.audit().component_name(set.kind(), set.id));
        let severity = if set.status() == proto::Status::Active { Severity::Info } else { Severity::Warning };
        let status = set.status().as_str_name().trim_start_matches("STATUS_").to_lowercase();
        AuditEvent::new("component.status", object, format!("is {status}: {}", set.why)).with_severity(severity)
    }

    /// Records the components' status changes (active, stale, down) from one health scan of the MDM leader.
    pub(super) fn set_statuses(&mut self, context: Context, command: &proto::SetStatuses) -> Effect {
        if command.entries.len() > MAX_BATCH {
            return Err(validate::limit("components", MAX_BATCH, "health transitions in one command"));
        }
        let entries = command.entries.iter().map(parse_status).collect::<Result<Vec<_>, _>>()?;
        for (component, status, why) in entries {
            let lost = component.kind == Kind::Sds && self.sds.get(component.id.into()).is_some_and(|sds| !sds.alive);
            if self.is_registered(component) && !lost {
                self.record_status(context, component, status, why);
            }
        }
        done(0_u64)
    }

    /// Builds one audit event for all components whose status changed in one scan.
    pub(super) fn set_statuses_event(&self, set: &proto::SetStatuses) -> AuditEvent {
        let label = |entry: &proto::SetComponentStatus| {
            format!("{} {}", kind_label(entry.kind()), self.audit().component_name(entry.kind(), entry.id))
        };
        let says = |entry: &proto::SetComponentStatus| {
            format!("is {}: {}", entry.status().as_str_name().trim_start_matches("STATUS_").to_lowercase(), entry.why)
        };
        // List only the components whose status this command changed.
        let changed: Vec<_> = set
            .entries
            .iter()
            .filter(|entry| {
                let component = validate::kind(entry.kind).map(|kind| Component { kind, id: entry.id });
                self.health.changes().any(|(key, ..)| component.as_ref().is_ok_and(|component| *component == key))
            })
            .collect();
        let audit_event = |entry: &&proto::SetComponentStatus| {
            let severity = if entry.status() == proto::Status::Active { Severity::Info } else { Severity::Warning };
            AuditEvent::new("component.status", label(entry), says(entry)).with_severity(severity)
        };
        let mut audit_events: Vec<AuditEvent> = changed.iter().map(audit_event).collect();
        match audit_events.len() {
            1 => audit_events.remove(0),
            // Thousands of parts would make a large row, and each component's health row has the reason.
            _ => AuditEvent { keeps_all_parts: false, ..AuditEvent::merged("component.status", audit_events) },
        }
    }

    /// Records a component's status transition. Does nothing if the status is unchanged.
    pub(super) fn record_status(&mut self, context: Context, component: Component, status: Status, why: String) {
        // A server in maintenance is not flapping.
        let planned = component.kind == Kind::Sds && self.topology().is_in_maintenance(component.id.into());
        self.record_transition(context, component, (status, why), planned);
    }

    /// Records a component's planned shutdown, which does not count as a failure.
    pub(super) fn record_planned_stop(&mut self, context: Context, component: Component, why: String) {
        self.record_transition(context, component, (Status::Down, why), true);
    }

    fn record_transition(
        &mut self,
        context: Context,
        component: Component,
        (status, why): (Status, String),
        planned: bool,
    ) {
        let before = self.health.get(component);
        if before.is_some_and(|health| health.status == status) {
            return;
        }
        let was_active = before.is_none_or(|health| health.status == Status::Active);
        let mut failures = before.map(|health| health.failures.clone()).unwrap_or_default();
        if was_active && status != Status::Active && !planned {
            failures.record(context.log_time);
        }
        let before = before.cloned().unwrap_or_else(|| Health::active(component, context.log_time, context.revision));
        let since = context.log_time;
        let revision = context.revision;
        self.put(Health { status, since, why, revision, failures, ..before });
    }

    pub(super) fn forget_component(&mut self, component: Component) {
        self.remove::<Health>(component);
    }

    /// Records the components whose wall clock is skewed against the MDM leader's, or back in tolerance. Skips
    /// components that were removed in the meantime.
    pub(super) fn record_clock_skew(&mut self, context: Context, report: &proto::JudgeClock) -> Effect {
        if report.verdicts.len() > MAX_BATCH {
            return Err(validate::limit("components", MAX_BATCH, "clock skew reports in one command"));
        }
        let verdict = |v: &proto::ClockVerdict| Ok((Component { kind: validate::kind(v.kind)?, id: v.id }, v.ahead_ms));
        let verdicts = report.verdicts.iter().map(verdict).collect::<Result<Vec<_>, CommandRejection>>()?;
        for (component, ahead) in verdicts {
            let ahead = Some(ahead).filter(|ahead| *ahead != 0);
            let known = self.health.get(component);
            if !self.is_registered(component) || known.and_then(|health| health.clock_ahead_ms) == ahead {
                continue;
            }
            let health =
                known.cloned().unwrap_or_else(|| Health::active(component, context.log_time, context.revision));
            self.put(Health { clock_ahead_ms: ahead, ..health });
        }
        done(0_u64)
    }

    /// Builds one audit event for all changes in clock skew, or `None` if there were none.
    pub(super) fn clock_skew_event(&self) -> Option<AuditEvent> {
        let audit_event = |(component, before, now): (Component, Option<&Health>, Option<&Health>)| {
            let before = before.and_then(|health| health.clock_ahead_ms);
            let now = now?.clock_ahead_ms;
            let object = self.component_label(component)?;
            let (what, severity) = match now {
                Some(ahead) => (describe_clock_skew(ahead), Severity::Warning),
                None => ("its clock agrees with the MDM leader's again".to_owned(), Severity::Info),
            };
            (before != now).then(|| AuditEvent::new(CLOCK_KIND, object, what).with_severity(severity))
        };
        let mut audit_events: Vec<AuditEvent> = self.health.changes().filter_map(audit_event).collect();
        if audit_events.len() > 1 {
            Some(AuditEvent { keeps_all_parts: false, ..AuditEvent::merged(CLOCK_KIND, audit_events) })
        } else {
            audit_events.pop()
        }
    }

    /// Records a failure of a single device while its SDS stayed up.
    pub(super) fn record_device_failure(&mut self, context: Context, device: DeviceId) {
        self.update::<Device>(device, |device| device.failures.record(context.log_time));
    }

    /// Returns the end of an SDS's readmission delay, or `None` if it may be readmitted now.
    pub fn sds_readmission_time(&self, id: SdsId, now: LogTime) -> Option<LogTime> {
        let health = self.health.get(Component { kind: Kind::Sds, id: id.get() })?;
        let until = self.readmission_time(&health.failures, now)?;
        let is_needed = self.any_pg_lacks_live_replica(|pg| pg.complete_replicas().iter().any(|it| it.sds == id))
            || self.erasure().has_needed_holder(|device| self.topology().sds_of(device) == Some(id));
        (!is_needed).then_some(until)
    }

    /// Returns the end of a device's readmission delay, or `None` if it may be readmitted now.
    pub fn device_readmission_time(&self, id: DeviceId, now: LogTime) -> Option<LogTime> {
        let until = self.readmission_time(&self.devices.get(id)?.failures, now)?;
        let is_needed = self.any_pg_lacks_live_replica(|pg| pg.is_complete_on(id))
            || self.erasure().has_needed_holder(|device| device == id);
        (!is_needed).then_some(until)
    }

    fn readmission_time(&self, failures: &FailureHistory, now: LogTime) -> Option<LogTime> {
        // The recovery after a restore from backup needs every server, so there is no readmission delay.
        if self.is_recovering() {
            return None;
        }
        failures.readmission_time(self.settings().get(Setting::ReadmissionMost)).filter(|until| now < *until)
    }

    /// Returns whether any placement group matching `wanted` has no live in-sync replica.
    fn any_pg_lacks_live_replica(&self, wanted: impl Fn(&Pg) -> bool) -> bool {
        let lost = |pg: &Pg| !pg.config.in_sync.iter().any(|member| self.is_alive(member));
        self.pgs.values().any(|pg| wanted(pg) && lost(pg))
    }

    /// Stores a sample of heartbeat statistics and cluster metrics, and drops the oldest. Creates no audit event.
    pub(super) fn record_sample(&mut self, context: Context, command: &proto::RecordSample) -> Effect {
        if command.heartbeats.len() > MAX_BATCH {
            return Err(validate::limit("sample", MAX_BATCH, "components in one sample"));
        }
        if command.metrics.len() > MAX_METRICS_PER_SAMPLE {
            return Err(validate::limit("sample", MAX_METRICS_PER_SAMPLE, "metrics in one sample"));
        }
        let mut samples = Vec::with_capacity(command.heartbeats.len());
        for row in &command.heartbeats {
            samples.push(Heartbeats {
                component: Component { kind: validate::kind(row.kind)?, id: row.id },
                reports: row.reports,
                longest_gap_ms: row.longest_gap_ms,
                silent_ms: row.silent_ms,
            });
        }
        let mut values = BTreeMap::new();
        for metric in &command.metrics {
            values.insert(validate::text("sample", "metric name", &metric.name)?, metric.value);
        }
        if command.journals.len() > MAX_BATCH {
            return Err(validate::limit("sample", MAX_BATCH, "devices in one sample"));
        }
        for journal in &command.journals {
            let id = DeviceId(journal.device_id);
            // Ignore a device's journal position if it is from an earlier incarnation, such as one from before a
            // reinitialisation.
            let is_newer = |device: &Device| {
                device.incarnation.get() == journal.incarnation && device.journal_groups < journal.groups
            };
            if self.devices.get(id).is_some_and(is_newer) {
                self.update::<Device>(id, |device| device.journal_groups = journal.groups);
            }
        }
        let revision = context.revision;
        let at = context.log_time;
        let at_wall_ms = context.wall_time_ms;
        self.put(HeartbeatLog { revision, at, at_wall_ms, samples });
        self.put(ClusterMetrics { revision, at, at_wall_ms, values });
        while self.heartbeats.len() > MAX_HEARTBEAT_SAMPLES {
            let Some(oldest) = self.heartbeats.values().next().map(|sample| sample.revision) else { break };
            self.remove::<HeartbeatLog>(oldest);
        }
        while self.metrics.len() > MAX_METRIC_SAMPLES {
            let Some(oldest) = self.metrics.values().next().map(|sample| sample.revision) else { break };
            self.remove::<ClusterMetrics>(oldest);
        }
        done(0_u64)
    }
}

fn parse_status(command: &proto::SetComponentStatus) -> Result<(Component, Status, String), CommandRejection> {
    let component = Component { kind: validate::kind(command.kind)?, id: command.id };
    let object = format!("{} {}", component.kind, component.id);
    let status = match proto::Status::try_from(command.status) {
        Ok(proto::Status::Active) => Status::Active,
        Ok(proto::Status::Stale) => Status::Stale,
        Ok(proto::Status::Down) => Status::Down,
        Ok(proto::Status::Unspecified) | Err(_) => {
            return Err(validate::invalid(object, format!("unknown health status {}", command.status)));
        }
    };
    Ok((component, status, validate::text(&object, "reason", &command.why)?))
}
