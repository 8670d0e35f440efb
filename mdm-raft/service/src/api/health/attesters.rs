//! The finding about servers that could not ask each other for the grace (safety rule S41).

use std::{collections::BTreeSet, time::Duration};

use pflex_mdm_core::{
    health::{Code, Finding, Noun, Object},
    state::{State, listed},
};

use crate::liveness::Reports;

/// Three report intervals. A server that has been silent for longer has another finding.
const MAX_AGE: Duration = Duration::from_secs(30);

pub(super) fn finding(state: &State, reports: &Reports) -> Option<Finding> {
    let mut askers = BTreeSet::new();
    let mut attesters = BTreeSet::new();
    for pair in reports.unreached_attesters(MAX_AGE) {
        if let [Some(asker), Some(attester)] = pair.map(|id| state.sds(id).filter(|sds| sds.alive)) {
            askers.insert(asker.name.clone());
            attesters.insert(attester.name.clone());
        }
    }
    if askers.is_empty() {
        return None;
    }
    let related = askers.union(&attesters).map(|name| Noun::Sds.named(name)).collect();
    let [askers, attesters] = [askers, attesters].map(|names| listed(&Vec::from_iter(names)));
    let cause = format!(
        "{askers} cannot reach the control port of {attesters}, so without a quorum IO may stop within a minute"
    );
    let finding = Finding::warning(Code::GraceAtRisk, Object::CLUSTER, cause).with_remedy(Code::GraceAtRisk.remedy());
    Some(Finding { related, ..finding })
}
