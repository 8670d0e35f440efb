//! The part of `pflex why` that judges: the findings about an object, and its state by them. `state::why` adds the
//! object's history.

use super::{Code, Finding, Noun, ObjectState, Severity};
use crate::state::{Explanation, State};

/// Findings that concern every object.
const GLOBAL: [Code; 6] =
    [Code::NoQuorum, Code::NoLeader, Code::IoStopping, Code::IoStopped, Code::IoUnknown, Code::NotAMember];

/// Returns the findings that concern the object, and judges its state by them.
pub fn judge<'a>(explanation: &mut Explanation, findings: &'a [Finding], state: &State) -> Vec<&'a Finding> {
    let object = &explanation.object;
    if object.noun == Noun::Cluster {
        explanation.state = cluster_state(findings, state.is_recovering());
        return findings.iter().collect();
    }
    // A finding about a pool concerns all its volumes, unless the finding names some.
    let volume = state.volume_by_name(&object.name).filter(|_| object.noun == Noun::Volume);
    let pool = volume.and_then(|volume| state.pool(volume.pool)).map(|pool| Noun::Pool.named(&pool.name));
    let is_inherited = |it: &Finding| Some(&it.object) == pool.as_ref() && it.related.is_empty();
    let is_own = |it: &Finding| it.object == *object || it.related.contains(object) || GLOBAL.contains(&it.code);
    let own: Vec<_> = findings.iter().filter(|it| is_own(it) || is_inherited(it)).collect();
    if matches!(object.noun, Noun::Volume | Noun::Pool) {
        explanation.state = data_state(&own, object.noun);
    } else if object.noun != Noun::Node && own.iter().any(|it| matches!(it.code, Code::MdmDown | Code::MdmStalled)) {
        if explanation.state != ObjectState::ComponentDown {
            // The log does not have the failure yet, or cannot without a quorum.
            explanation.state = ObjectState::ComponentDown;
            explanation.causes = Vec::new();
        }
    } else if own.iter().any(|finding| finding.severity > Severity::Info)
        && matches!(explanation.state, ObjectState::Ok | ObjectState::Alive | ObjectState::ComponentActive)
    {
        explanation.state = ObjectState::Degraded;
    }
    own
}

/// Returns the cluster's state for `pflex why`.
pub fn cluster_state(findings: &[Finding], is_recovering: bool) -> ObjectState {
    match data_state(&Vec::from_iter(findings), Noun::Cluster) {
        ObjectState::Ok => ObjectState::Ok,
        _ if is_recovering => ObjectState::Recovering,
        _ if findings.iter().any(|finding| finding.code == Code::NoQuorum) => ObjectState::Unavailable,
        state => state,
    }
}

/// Returns the state of a volume, a pool or the cluster by the findings that concern it.
fn data_state(findings: &[&Finding], noun: Noun) -> ObjectState {
    let faults = || findings.iter().filter(|finding| finding.severity > Severity::Info);
    let has = |code| faults().any(|finding| finding.code == code);
    if faults().next().is_none() {
        ObjectState::Ok
    } else if faults().any(|finding| finding.stops_reads()) {
        ObjectState::Unavailable
    } else if has(Code::PgsUnassigned) {
        ObjectState::Unplaced
    } else if has(Code::PoolFull) {
        ObjectState::Full
    } else if noun == Noun::Volume && has(Code::ServerUnreachable) {
        ObjectState::Waiting
    } else if faults().all(|finding| finding.code == Code::PoolNearlyFull) {
        ObjectState::NearlyFull
    } else {
        ObjectState::Degraded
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
            judge(&mut explanation, &[finding], &State::default());
            explanation.state.as_str()
        };
        assert_eq!(judged(Noun::Volume, ObjectState::Ok, Code::DataUnreadable), "unavailable");
        assert_eq!(judged(Noun::Pool, ObjectState::Degraded, Code::DataUnreadable), "unavailable");
        assert_eq!(judged(Noun::Device, ObjectState::InService, Code::DataUnreadable), "in service");
        assert_eq!(judged(Noun::Volume, ObjectState::Ok, Code::IoStopped), "unavailable");
        assert_eq!(judged(Noun::Volume, ObjectState::Ok, Code::WritersSlowed), "degraded");
    }
}
