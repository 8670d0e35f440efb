//! Explains the state of a server, client, MDM or console.

use pflex_proto::ids::{LogTime, Revision, SdsId};

use super::{Cause, Explanation, cause, cause_at, time_left};
use crate::health::{Noun, ObjectState};
use crate::state::{
    feature,
    model::{Component, Kind, Sdc, Sds, Status},
};

impl feature::Causes {
    pub(super) fn why_sds(&self, sds: &Sds, now: LogTime) -> Explanation {
        let state = match (&sds.registration, sds.alive) {
            _ if sds.maintenance.is_some() => ObjectState::InMaintenance,
            _ if sds.is_preparing_maintenance() => ObjectState::PreparingMaintenance,
            (Some(_), true) if self.rebuild().is_sds_draining(sds.id) => {
                match self.devices_of(sds.id).any(|d| self.rebuild().replicas_on(d.id) > 0) {
                    true => ObjectState::BeingDrained,
                    false => ObjectState::Drained,
                }
            }
            (None, _) => ObjectState::NeverSeen,
            (Some(_), true) => ObjectState::Alive,
            (Some(_), false) => ObjectState::Lost,
        };
        // A server that is down has a finding, which says why.
        let mut causes = Vec::from_iter((sds.alive || sds.registration.is_none()).then(|| self.sds_cause(sds)));
        causes.extend(sds.protected.filter(|_| sds.is_preparing_maintenance()).map(|since| {
            let what = "it is draining for protected maintenance, which begins once all its replicas have moved; \
                        cancel with `pflex sds maintenance exit`";
            cause_at(what, since.revision)
        }));
        causes.extend(sds.maintenance.map(|since| {
            let what = "it is in maintenance: it receives no primaries or replicas, and its replicas are not rebuilt \
                        while it is down; end that with `pflex sds maintenance exit`";
            cause_at(what, since.revision)
        }));
        causes.extend(self.devices_of(sds.id).flat_map(|device| self.drain_causes(device, now)));
        causes.extend(self.flapping_causes(Component { kind: Kind::Sds, id: sds.id.get() }));
        if self.recovery().awaited_sds().contains(&sds.id) && !self.recovery().has_returned(sds.id) {
            causes.insert(
                0,
                cause(format!(
                    "{} not reported since the cluster was restored from a backup",
                    self.recovery().describe_awaited_sds(sds.id)
                )),
            );
        }
        causes.extend(self.devices_of(sds.id).map(|device| self.device_cause(device)));
        causes.extend(self.last_change(&format!("sds {}", sds.name)));
        Explanation { object: Noun::Sds.named(&sds.name), state, causes }
    }

    pub(super) fn sds_cause(&self, sds: &Sds) -> Cause {
        let name = &sds.name;
        let Some(registration) = &sds.registration else {
            return cause(format!("server {name} has never registered; check that it is running under this name"));
        };
        let component = Component { kind: Kind::Sds, id: sds.id.get() };
        let health = self.health_of(component).map(|health| health.why.clone()).unwrap_or_default();
        let last = self.last_event(&format!("sds {name}"), &["sds.lost", "sds.return", "component.register"]);
        let revision = last.map_or(Revision(0), |event| event.revision);
        if sds.alive {
            cause_at(format!("server {name} is active (process {}): {health}", registration.process), revision)
        } else {
            let planned = sds.maintenance.map_or("", |_| "in maintenance and ");
            let why = self.sds_down_cause(component).unwrap_or_default();
            cause_at(format!("server {name} is {planned}down: {why}"), revision)
        }
    }

    pub(super) fn why_sdc(&self, sdc: &Sdc) -> Explanation {
        let component = Component { kind: Kind::Sdc, id: sdc.id.get() };
        let mut explanation = self.why_component(component, &sdc.name);
        if sdc.nvme_host.is_some() {
            explanation.state = ObjectState::NvmeHost;
            explanation.causes.insert(0, cause(format!("`pflex host show {}` has its paths", sdc.name)));
        } else if sdc.registration.is_none() {
            explanation.state = ObjectState::NeverSeen;
            explanation.causes.insert(0, cause("it has never registered; check that it is running under this name"));
        }
        let volumes = self.mapped_volume_count(sdc.id);
        explanation.causes.push(cause(format!("mapped volumes: {volumes}")));
        explanation
    }

    pub(super) fn why_component(&self, component: Component, name: &str) -> Explanation {
        let object = Noun::from(component.kind).named(name);
        let health = self.health_of(component);
        let mut causes: Vec<Cause> = health
            .map(|h| cause_at(format!("it is {}: {}", h.status.label(), h.why), h.revision))
            .into_iter()
            .collect();
        causes.extend(self.flapping_causes(component));
        causes.extend(self.last_change(&object.to_string()));
        let state = health.map_or(ObjectState::Unknown, |health| match health.status {
            Status::Active => ObjectState::ComponentActive,
            Status::Stale => ObjectState::ComponentStale,
            Status::Down => ObjectState::ComponentDown,
        });
        Explanation { object, state, causes }
    }

    /// Returns how often an SDS went down in the last minute, hour and day of log time.
    pub fn sds_failure_counts(&self, sds: SdsId) -> [u32; 3] {
        self.failure_counts(Component { kind: Kind::Sds, id: sds.get() }, self.log_time())
    }

    /// Explains a component's repeated failures, and any readmission delay that results.
    fn flapping_causes(&self, component: Component) -> Vec<Cause> {
        let now = self.log_time();
        let [minute, hour, day] = self.failure_counts(component, now);
        let mut causes = Vec::new();
        if day > 1 {
            let what = format!(
                "it went stale or down {minute} times in the last minute, {hour} in the last hour, {day} in the \
                 last day"
            );
            causes.push(cause(what));
        }
        let sds = self.sds(component.id.into()).filter(|sds| component.kind == Kind::Sds && !sds.alive);
        if let Some(until) = sds.and_then(|sds| self.health().sds_readmission_time(sds.id, now)) {
            let wait = time_left(now, until);
            let what = format!(
                "it has failed so often that its readmission is delayed by another {wait}, even if it is running \
                 (limited by readmission.most_ms)"
            );
            causes.push(cause(what));
        }
        causes
    }
}
