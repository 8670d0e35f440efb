//! Makes one alert of a node's failure. The MDM says which findings are part of one, and never a critical one.
//!
//! The alert has the rule and the object of the daemon that stands for the node, as a rule its server. It lasts until
//! all its parts have ended, so that the resync after a return is no new alert.

use std::collections::BTreeMap;

use pflex_proto::{health::Code, pb::Reason};

use super::{Alert, Finding, Rule, Severity, from_reasons};

/// The daemons or consequences that an alert spells out.
const MAX_LISTED: usize = 8;

/// Turns the MDM's findings into alerts, given those that are `open`.
pub(super) fn alerts(reasons: &[Reason], open: &[Alert]) -> Vec<Finding> {
    let is_open = |rule, object: &str| open.iter().any(|it| it.finding.rule == rule && it.finding.object == object);
    let mut by_node = BTreeMap::<&str, Vec<&Reason>>::new();
    for reason in reasons {
        by_node.entry(&reason.part_of).or_default().push(reason);
    }
    let mut separate = by_node.remove("").unwrap_or_default();
    let mut nodes = Vec::new();
    for (object, mut parts) in by_node {
        let own = parts.iter().position(|it| it.object == object && is_daemon_down(it) && !alert_of(it).is_empty());
        if let Some(finding) = own.and_then(|at| alert_of(parts.remove(at)).pop()) {
            nodes.push(with_parts(finding, &parts));
        } else if is_open(Rule::Server, object) {
            let text = "server is back, but its node has not recovered yet".to_owned();
            let finding = Finding { rule: Rule::Server, object: object.to_owned(), severity: Severity::Warning, text };
            nodes.extend(parts.iter().any(|it| !alert_of(it).is_empty()).then(|| with_parts(finding, &parts)));
        } else {
            separate.extend(parts);
        }
    }
    separate.retain(|reason| !reason.settling || alert_of(reason).iter().any(|it| is_open(it.rule, &it.object)));
    let mut found = from_reasons(separate);
    for node in nodes {
        match found.iter_mut().find(|it| it.rule == node.rule && it.object == node.object) {
            Some(other) => other.text = format!("{}; {}", other.text, node.text),
            None => found.push(node),
        }
    }
    found
}

/// Returns the alert that a finding would be by itself, if any.
fn alert_of(reason: &Reason) -> Vec<Finding> {
    from_reasons([reason])
}

fn is_daemon_down(reason: &Reason) -> bool {
    matches!(
        reason.known_code(),
        Some(Code::ServerDown | Code::MdmDown | Code::ClientDown | Code::ConsoleDown | Code::GatewayDown)
    )
}

fn with_parts(mut finding: Finding, parts: &[&Reason]) -> Finding {
    let (daemons, consequences): (Vec<&Reason>, Vec<&Reason>) = parts.iter().partition(|it| is_daemon_down(it));
    let describe = |reason: &Reason| match reason.known_code() {
        Some(Code::QuorumAtRisk) => reason.cause.clone(),
        Some(Code::PgsLastReplica) => {
            format!("{}: {}: another disk failure would lose data", reason.object, reason.cause)
        }
        _ => format!("{}: {}", reason.object, reason.cause),
    };
    finding.text += &listed("Also down", daemons.iter().map(|it| it.object.clone()).collect(), ", ");
    finding.text += &listed("Consequences", consequences.into_iter().map(describe).collect(), "; ");
    finding
}

fn listed(heading: &str, mut items: Vec<String>, separator: &str) -> String {
    if let more @ 1.. = items.len().saturating_sub(MAX_LISTED) {
        items.truncate(MAX_LISTED);
        items.push(format!("and {more} more"));
    }
    if items.is_empty() { String::new() } else { format!(". {heading}: {}", items.join(separator)) }
}

#[cfg(test)]
mod tests {
    use pflex_proto::health;

    use super::*;
    use crate::alert::{AlertChange, AlertTracker};

    fn part(code: Code, object: &str) -> Reason {
        let reason = Reason::new(code, health::Severity::Warning, object.into(), "why".into());
        Reason { part_of: "sds h1".into(), settling: true, ..reason }
    }

    fn dead_node() -> Vec<Reason> {
        vec![
            part(Code::MdmDown, "mdm 1"),
            part(Code::QuorumAtRisk, "mdm"),
            part(Code::ServerDown, "sds h1"),
            part(Code::ClientDown, "sdc h1"),
            part(Code::PgsLastReplica, "pool p"),
        ]
    }

    #[test]
    fn a_dead_node_is_one_alert_from_its_first_symptom_to_the_end_of_its_resync() {
        let all = dead_node();
        let mut tracker = AlertTracker::new(Vec::new(), 1);
        let mut poll = |reasons: &[Reason]| tracker.apply_findings(alerts(reasons, &tracker.open_alerts()), 1);
        assert_eq!(poll(&all[..2]), [], "the MDM is found first");
        let raised = poll(&all);
        let [AlertChange::Raised(Alert { finding, .. })] = &raised[..] else { panic!("{raised:?}") };
        assert_eq!((finding.rule, finding.object.as_str()), (Rule::Server, "sds h1"));
        assert!(finding.text.contains("Also down: mdm 1, sdc h1. Consequences: why; pool p: why"), "{finding:?}");
        assert!(matches!(&poll(&all[3..])[..], [AlertChange::Updated(_)]), "the server is back first");
        assert!(matches!(&poll(&[])[..], [AlertChange::Resolved(_)]));
    }

    #[test]
    fn a_fault_that_stays_alone_has_its_own_alert_also_when_a_new_leader_finds_it_anew() {
        let new = part(Code::QuorumAtRisk, "mdm");
        let mut tracker = AlertTracker::new(Vec::new(), 1);
        tracker.apply_findings(alerts(&[Reason { settling: false, ..new.clone() }], &[]), 1);
        assert!(matches!(&alerts(&[new], &tracker.open_alerts())[..], [only] if only.rule == Rule::Quorum));
    }

    #[test]
    fn a_critical_finding_has_its_own_alert_and_a_planned_one_has_none() {
        let critical = Reason::new(Code::PgsUnavailable, health::Severity::Critical, "pool q".into(), "why".into());
        let rules = |mut reasons: Vec<Reason>| {
            reasons.push(critical.clone());
            Vec::from_iter(alerts(&reasons, &[]).iter().map(|it| (it.rule, it.severity)))
        };
        let unavailable = (Rule::Unavailable, Severity::Critical);
        assert_eq!(rules(dead_node()), [unavailable, (Rule::Server, Severity::Warning)]);
        let planned = |reason| Reason { planned: true, part_of: String::new(), settling: false, ..reason };
        assert_eq!(rules(dead_node().into_iter().map(planned).collect()), [unavailable]);
    }
}
