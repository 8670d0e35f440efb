//! Collects the observations for [`health::assess`], and renders its findings for `pflex why`.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
    time::Instant,
};

use pflex_common::monotonic_and_log_time::wall_ms;
use pflex_mdm_core::{
    health::{self, Code, Finding, Observations, Severity},
    quorum::Quorum,
    state::{Cause, State},
};
use pflex_proto::pb;

use super::{device_problems, insight::cause_message, limits, telemetry};
use crate::api::Api;

/// The object states in `pflex why` that mean healthy.
const HEALTHY_STATES: [&str; 3] = ["ok", "alive", "ACTIVE"];
/// Findings that concern every object.
const GLOBAL: [Code; 6] =
    [Code::NoQuorum, Code::NoLeader, Code::IoStopping, Code::IoStopped, Code::IoUnknown, Code::NotAMember];
/// Findings that `state::why` explains in more detail for their own object.
const DETAILED: [Code; 17] = [
    Code::ServerNeverSeen,
    Code::ServerDown,
    Code::ServerStale,
    Code::ServerMaintenance,
    Code::ServerUnreachable,
    Code::ClientDown,
    Code::PgsUnavailable,
    Code::WritesBlocked,
    Code::PgsLastReplica,
    Code::PgsDegraded,
    Code::PgsUnassigned,
    Code::PgFrozen,
    Code::MinimumUnenforced,
    Code::PlacementBlocked,
    Code::PoolFilling,
    Code::PoolNearlyFull,
    Code::PoolFull,
];

/// When this MDM first saw each current finding, for those that the observations do not date.
#[derive(Default)]
pub(in crate::api) struct FirstSeen(Mutex<BTreeMap<(Code, String), Instant>>);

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
        reported.extend(self.missing_history().map(|cause| Finding::critical(Code::HistoryMissing, "cluster", cause)));
        reported.extend(self.former_mdms().findings().iter().cloned());
        reported.extend(self.shares().findings(Instant::now()));
        let scrubs = self.liveness().faults().into_iter();
        let unreadable_chunks = scrubs.map(|(id, (_, scrub))| (id, scrub.found.unreadable_chunks)).collect();
        let (devices, now) = (&self.device_reports(), self.log_time());
        let (mut findings, value) = self.read_local_copy(|state| {
            reported.extend(
                [self.replication_findings(state), self.nvme_findings(state), limits::findings(state)].concat(),
            );
            reported.extend(telemetry::finding(state, self.reports()));
            reported.extend(self.conversion_finding(state));
            reported.extend(self.coded_layout_findings(state));
            reported.extend(self.disk_findings(state));
            reported.extend(self.link_findings(state));
            let (problems, unreadable_examples) = device_problems::collect(state, self.reports());
            reported.extend(problems);
            let seen = Observations { state, now, quorum, devices, unreadable_chunks, unreadable_examples, reported };
            (health::assess(seen), read(state))
        });
        self.first_seen().date(&mut findings, Instant::now());
        (findings, value)
    }

    /// Puts the findings about an object at the top of its explanation, and corrects its state by them.
    pub(super) fn explain_findings(&self, findings: &[Finding], explanation: &mut pb::Explanation) {
        let (object, is_cluster) = (&explanation.object.clone(), explanation.object == "cluster");
        let concerns = |it: &&Finding| {
            is_cluster || it.object == *object || it.related.contains(object) || GLOBAL.contains(&it.code)
        };
        let own = || findings.iter().filter(concerns);
        if is_cluster {
            explanation.state = health::cluster_state(findings, self.read_local(State::is_recovering)).to_owned();
        } else {
            correct_state(explanation, &own().collect::<Vec<_>>());
        }
        let cause = |finding: &Finding| {
            let what = if finding.object == *object {
                finding.text()
            } else {
                format!("{}: {}", finding.object, finding.text())
            };
            let cause = self.read_local(|state| cause_message(state, Cause { what, revision: finding.revision }));
            if cause.revision == 0 { pb::Cause { at_ms: finding.since_ms(wall_ms()), ..cause } } else { cause }
        };
        explanation.causes.splice(0..0, own().filter(|it| is_cluster || !DETAILED.contains(&it.code)).map(cause));
        if is_cluster && findings.is_empty() {
            let what = "all MDMs and registered servers are active, and all replicas are in sync".to_owned();
            explanation.causes.push(pb::Cause { what, ..pb::Cause::default() });
        }
    }
}

/// Corrects a state that follows from the replicated state alone, by the findings that concern its object.
fn correct_state(explanation: &mut pb::Explanation, findings: &[&Finding]) {
    let has_data = matches!(explanation.object.split_once(' '), Some(("volume" | "pool", _)));
    if has_data && findings.iter().any(|finding| finding.stops_reads()) {
        explanation.state = "unavailable".to_owned();
    } else if findings.iter().any(|finding| matches!(finding.code, Code::MdmDown | Code::MdmStalled)) {
        if explanation.state != "DOWN" {
            // The log does not have it yet, or cannot without a quorum.
            (explanation.state, explanation.causes) = ("DOWN".to_owned(), Vec::new());
        }
    } else if findings.iter().any(|finding| finding.severity > Severity::Info)
        && HEALTHY_STATES.contains(&explanation.state.as_str())
    {
        explanation.state = "degraded".to_owned();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_or_pool_with_unreadable_data_is_unavailable() {
        let corrected = |object: &str, state: &str, code| {
            let mut explanation = pb::Explanation { object: object.into(), state: state.into(), causes: Vec::new() };
            correct_state(&mut explanation, &[&Finding::critical(code, "device 1 of sds s1", "")]);
            explanation.state
        };
        assert_eq!(corrected("volume v", "ok", Code::DataUnreadable), "unavailable");
        assert_eq!(corrected("pool p", "degraded", Code::DataUnreadable), "unavailable");
        assert_eq!(corrected("device 1", "in service", Code::DataUnreadable), "in service");
        assert_eq!(corrected("volume v", "ok", Code::IoStopped), "unavailable");
        assert_eq!(corrected("volume v", "ok", Code::WritersSlowed), "degraded");
    }
}
