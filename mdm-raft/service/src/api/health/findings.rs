//! Collects the observations for [`health::assess`], and renders its findings for `pflex why`.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Instant,
};

use pflex_common::clock::wall_ms;
use pflex_mdm_core::{
    health::{self, Code, Finding, Object, Observations},
    quorum::Quorum,
    state::{Explanation, State},
};
use pflex_proto::pb;

use super::{device_problems, insight::cause_message, limits, links::Links, telemetry};
use crate::api::{
    Mdm,
    alerts::AlertsService,
    auth::grace::Grace,
    device_conversion::Devices,
    nvme::gateways_service::GatewaysService,
    recovery::{former_mdms::FormerMdms, rollback_detection::RollbackDetector},
    replication::ReplicationService,
    snapshot::{barrier::Barriers, schedules::Schedules},
    volume::keys::VolumeKeysService,
    volume_backup::BackupService,
};

/// Gathers the findings of all features, and detects stalls.
#[derive(Clone)]
pub(crate) struct Health {
    pub(in crate::api) mdm: Mdm,
    pub(in crate::api) volume_keys: VolumeKeysService,
    pub(in crate::api) schedules: Schedules,
    pub(in crate::api) backups: BackupService,
    pub(in crate::api) rollback: RollbackDetector,
    pub(in crate::api) grace: Grace,
    pub(in crate::api) former_mdms: FormerMdms,
    pub(in crate::api) replication: ReplicationService,
    pub(in crate::api) gateways: GatewaysService,
    pub(in crate::api) devices: Devices,
    pub(in crate::api) alerts: AlertsService,
    pub(in crate::api) links: Links,
    pub(in crate::api) barriers: Barriers,
    pub(in crate::api) first_seen: Arc<FirstSeen>,
}

/// When this MDM first saw each current finding, for those that the observations do not date.
#[derive(Default)]
pub(in crate::api) struct FirstSeen(Mutex<BTreeMap<(Code, Object), Instant>>);

impl FirstSeen {
    fn date(&self, findings: &mut [Finding], now: Instant) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::take(&mut *known);
        for finding in findings.iter_mut().filter(|finding| finding.age.is_none()) {
            let key = (finding.code, finding.object.clone());
            let since = before.get(&key).copied().unwrap_or(now);
            finding.age = Some(now - since);
            known.insert(key, since);
        }
    }
}

impl Health {
    pub(super) fn findings(&self, quorum: &Quorum) -> Vec<Finding> {
        self.assess(quorum, |_| ()).0
    }

    /// Returns the findings, and what `read` takes from the same state.
    pub(super) fn assess<T>(&self, quorum: &Quorum, read: impl FnOnce(&State) -> T) -> (Vec<Finding>, T) {
        let mut reported = self.mdm.reports().stalls();
        // The sample may be a second old, and a command that has just changed a key expects to see that.
        reported.retain(|finding| finding.code != Code::VolumeKeyMissing);
        reported.extend(
            [self.volume_keys.missing_keys(), self.schedules.failing_schedules(), self.backups.backup_findings()]
                .concat(),
        );
        reported.extend(
            self.rollback
                .missing_history()
                .map(|cause| Finding::critical(Code::HistoryMissing, Object::CLUSTER, cause)),
        );
        reported.extend(self.grace.isolation_finding());
        reported.extend(self.former_mdms.findings().iter().cloned());
        reported.extend(self.mdm.shares().findings(Instant::now()));
        let scrubs = self.mdm.liveness().faults().into_iter();
        let unreadable_chunks = scrubs.map(|(id, (_, scrub))| (id, scrub.found.unreadable_chunks)).collect();
        let devices = &self.mdm.device_reports();
        let now = self.mdm.log_time();
        let (mut findings, value) = self.mdm.read_local_copy(|state| {
            reported.extend(
                [
                    self.replication.replication_findings(state),
                    self.gateways.nvme_findings(state),
                    limits::findings(state),
                ]
                .concat(),
            );
            reported.extend(telemetry::finding(state, self.mdm.reports()));
            reported.extend(self.devices.conversion_finding(state));
            reported.extend(self.devices.coded_layout_findings(state));
            reported.extend(self.devices.disk_findings(state));
            reported.extend(self.alerts.alert_findings());
            reported.extend(self.links.link_findings(state));
            reported.extend(self.grace.findings(state));
            reported.extend(super::attesters::finding(state, self.mdm.reports()));
            reported.extend(super::paths::findings(state, self.mdm.reports()));
            let (problems, unreadable_examples) = device_problems::collect(state, self.mdm.reports());
            reported.extend(problems);
            let seen = Observations { state, now, quorum, devices, unreadable_chunks, unreadable_examples, reported };
            (health::assess(seen), read(state))
        });
        self.first_seen.date(&mut findings, Instant::now());
        (findings, value)
    }

    /// Renders an explanation, with the findings about its object at the top.
    pub(super) fn explain_findings(&self, findings: &[Finding], mut explanation: Explanation) -> pb::Explanation {
        self.mdm.read_local(|state| {
            let own = health::judge(&mut explanation, findings, state);
            let Explanation { object, state: judged, causes } = explanation;
            let cause = |finding: &Finding| {
                let cause = cause_message(state, finding.as_cause_of(&object));
                if cause.revision == 0 { pb::Cause { at_ms: finding.since_ms(wall_ms()), ..cause } } else { cause }
            };
            let history = causes.into_iter().map(|cause| cause_message(state, cause));
            let mut causes: Vec<_> = own.into_iter().map(cause).chain(history).collect();
            if object == Object::CLUSTER && findings.is_empty() {
                let what = "all MDMs and registered servers are active, and all replicas are in sync".to_owned();
                causes.push(pb::Cause { what, ..pb::Cause::default() });
            }
            pb::Explanation { object: object.into(), state: judged.as_str().to_owned(), causes }
        })
    }
}
