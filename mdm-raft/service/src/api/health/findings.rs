//! Collects the observations for [`health::assess`], and renders its findings for `pflex why`.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
    time::Instant,
};

use pflex_common::clock::wall_ms;
use pflex_mdm_core::{
    health::{self, Code, Finding, Object, Observations},
    quorum::Quorum,
    state::{Explanation, State},
};
use pflex_proto::pb;

use super::{device_problems, insight::cause_message, limits, telemetry};
use crate::api::Api;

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

impl Api {
    pub(super) fn findings(&self, quorum: &Quorum) -> Vec<Finding> {
        self.assess(quorum, |_| ()).0
    }

    /// Returns the findings, and what `read` takes from the same state.
    pub(super) fn assess<T>(&self, quorum: &Quorum, read: impl FnOnce(&State) -> T) -> (Vec<Finding>, T) {
        let mut reported = self.reports().stalls();
        // The sample may be a second old, and a command that has just changed a key expects to see that.
        reported.retain(|finding| finding.code != Code::VolumeKeyMissing);
        reported.extend([self.missing_keys(), self.failing_schedules(), self.backup_findings()].concat());
        reported.extend(
            self.missing_history().map(|cause| Finding::critical(Code::HistoryMissing, Object::CLUSTER, cause)),
        );
        reported.extend(crate::api::auth::grace::isolation_finding(self));
        reported.extend(self.former_mdms().findings().iter().cloned());
        reported.extend(self.shares().findings(Instant::now()));
        let scrubs = self.liveness().faults().into_iter();
        let unreadable_chunks = scrubs.map(|(id, (_, scrub))| (id, scrub.found.unreadable_chunks)).collect();
        let devices = &self.device_reports();
        let now = self.log_time();
        let (mut findings, value) = self.read_local_copy(|state| {
            reported.extend(
                [self.replication_findings(state), self.nvme_findings(state), limits::findings(state)].concat(),
            );
            reported.extend(telemetry::finding(state, self.reports()));
            reported.extend(self.conversion_finding(state));
            reported.extend(self.coded_layout_findings(state));
            reported.extend(self.disk_findings(state));
            reported.extend(crate::api::alerts::findings(self));
            reported.extend(self.link_findings(state));
            reported.extend(self.grace().findings(state));
            reported.extend(super::witnesses::finding(state, self.reports()));
            reported.extend(super::paths::findings(state, self.reports()));
            let (problems, unreadable_examples) = device_problems::collect(state, self.reports());
            reported.extend(problems);
            let seen = Observations { state, now, quorum, devices, unreadable_chunks, unreadable_examples, reported };
            (health::assess(seen), read(state))
        });
        self.first_seen().date(&mut findings, Instant::now());
        (findings, value)
    }

    /// Renders an explanation, with the findings about its object at the top.
    pub(super) fn explain_findings(&self, findings: &[Finding], mut explanation: Explanation) -> pb::Explanation {
        self.read_local(|state| {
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
