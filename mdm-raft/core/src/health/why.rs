//! Completes the explanations of `pflex why` with the findings, which also know what the replicated state does not.

use super::{Code, Finding, Noun, ObjectState, Severity};
use crate::state::Explanation;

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

/// Judges the object's state by the findings that concern it. Returns those that its causes do not tell already.
pub fn judge<'a>(explanation: &mut Explanation, findings: &'a [Finding], is_recovering: bool) -> Vec<&'a Finding> {
    let object = &explanation.object;
    if object.noun == Noun::Cluster {
        explanation.state = cluster_state(findings, is_recovering);
        return findings.iter().collect();
    }
    let concerns = |it: &&Finding| it.object == *object || it.related.contains(object) || GLOBAL.contains(&it.code);
    let mut own: Vec<_> = findings.iter().filter(concerns).collect();
    if matches!(object.noun, Noun::Volume | Noun::Pool) && own.iter().any(|finding| finding.stops_reads()) {
        explanation.state = ObjectState::Unavailable;
    } else if own.iter().any(|finding| matches!(finding.code, Code::MdmDown | Code::MdmStalled)) {
        if explanation.state != ObjectState::ComponentDown {
            // The log does not have the failure yet, or cannot without a quorum.
            (explanation.state, explanation.causes) = (ObjectState::ComponentDown, Vec::new());
        }
    } else if own.iter().any(|finding| finding.severity > Severity::Info)
        && matches!(explanation.state, ObjectState::Ok | ObjectState::Alive | ObjectState::ComponentActive)
    {
        explanation.state = ObjectState::Degraded;
    }
    own.retain(|finding| !DETAILED.contains(&finding.code));
    own
}

/// Returns the cluster's state for `pflex why`.
pub fn cluster_state(findings: &[Finding], is_recovering: bool) -> ObjectState {
    let has = |code| findings.iter().any(|finding| finding.code == code);
    let mut faults = findings.iter().filter(|finding| finding.severity > Severity::Info).peekable();
    match faults.peek() {
        None => ObjectState::Ok,
        Some(_) if is_recovering => ObjectState::Recovering,
        Some(_) if has(Code::NoQuorum) || findings.iter().any(Finding::stops_reads) => ObjectState::Unavailable,
        Some(_) if has(Code::PgsUnassigned) => ObjectState::Unplaced,
        Some(_) if has(Code::PoolFull) => ObjectState::Full,
        Some(_) => {
            if faults.all(|finding| finding.code == Code::PoolNearlyFull) {
                ObjectState::NearlyFull
            } else {
                ObjectState::Degraded
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_or_pool_with_unreadable_data_is_unavailable() {
        let judged = |noun: Noun, state, code| {
            let mut explanation = Explanation { object: noun.named("x"), state, causes: Vec::new() };
            let finding = Finding::critical(code, Noun::Device.named("1 of sds s1"), "").related_to(noun.named("x"));
            judge(&mut explanation, &[finding], false);
            explanation.state.as_str()
        };
        assert_eq!(judged(Noun::Volume, ObjectState::Ok, Code::DataUnreadable), "unavailable");
        assert_eq!(judged(Noun::Pool, ObjectState::Degraded, Code::DataUnreadable), "unavailable");
        assert_eq!(judged(Noun::Device, ObjectState::InService, Code::DataUnreadable), "in service");
        assert_eq!(judged(Noun::Volume, ObjectState::Ok, Code::IoStopped), "unavailable");
        assert_eq!(judged(Noun::Volume, ObjectState::Ok, Code::WritersSlowed), "degraded");
    }
}
