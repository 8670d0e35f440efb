//! Tests of the alert rules.

use pflex_proto::pb::ClusterMember;

use super::*;
use crate::alert::{AlertChange, AlertTracker};

fn findings(poll: &ClusterPoll) -> Vec<Finding> {
    super::findings(poll, &[])
}

fn found(poll: &ClusterPoll) -> Vec<(Rule, Severity)> {
    findings(poll).into_iter().map(|finding| (finding.rule, finding.severity)).collect()
}

fn with_reason(code: Code, object: &str) -> ClusterPoll {
    let mut poll = ClusterPoll::default();
    poll.status.reasons = vec![Reason::new(code, health::Severity::Warning, object.into(), "why".into())];
    poll
}

#[test]
fn test_component_monitoring() {
    assert_eq!(found(&ClusterPoll::default()), []);
    assert_eq!(found(&with_reason(Code::ServerDown, "sds s1")), [(Rule::Server, Severity::Warning)]);
    assert_eq!(found(&with_reason(Code::ClientDown, "sdc c1")), [(Rule::Client, Severity::Warning)]);
}

#[test]
fn test_auto_resolve_on_recovery() {
    let mut tracker = AlertTracker::new(Vec::new(), 1);
    let raised = tracker.apply_findings(findings(&with_reason(Code::ServerDown, "sds s1")), 1);
    assert!(matches!(&raised[..], [AlertChange::Raised(_)]));
    let resolved = tracker.apply_findings(findings(&ClusterPoll::default()), 2);
    assert!(matches!(&resolved[..], [AlertChange::Resolved(_)]));
}

#[test]
fn each_finding_raises_the_alert_of_its_code() {
    for (code, rule, severity) in [
        (Code::PgsDegraded, Rule::Degraded, Severity::Warning),
        (Code::PgsLastReplica, Rule::Redundancy, Severity::Warning),
        (Code::WritesBlocked, Rule::Unavailable, Severity::Critical),
        (Code::PoolNearlyFull, Rule::Capacity, Severity::Critical),
        (Code::PoolFull, Rule::NoRoom, Severity::Critical),
        (Code::RebuildStuck, Rule::Rebuild, Severity::Warning),
        (Code::ScrubBadBlocks, Rule::Scrub, Severity::Warning),
        (Code::ClockSkew, Rule::Clock, Severity::Warning),
        (Code::ScheduleFailing, Rule::Schedule, Severity::Warning),
    ] {
        assert_eq!(found(&with_reason(code, "pool p")), [(rule, severity)]);
    }
}

#[test]
fn a_changed_audit_log_is_critical() {
    let audit = ClusterPoll { audit_broken_at: 5, ..ClusterPoll::default() };
    assert_eq!(found(&audit), [(Rule::Audit, Severity::Critical)]);
}

#[test]
fn a_leader_whose_findings_have_no_codes_is_an_alert() {
    let mut poll = ClusterPoll::default();
    poll.status.members = vec![ClusterMember::default()];
    assert!(matches!(&findings(&poll)[..], [only] if only.text.ends_with("upgrade the MDMs")));
    poll.status.has_codes = true;
    assert_eq!(found(&poll), []);
}

#[test]
fn backup_and_replication_problems_are_alerts_while_they_last() {
    let mut poll = ClusterPoll::default();
    let reason = |object: &str| Reason {
        object: object.into(),
        severity: "warning".into(),
        why: "x".into(),
        ..Reason::default()
    };
    poll.status.reasons = ["replication db", "peer west", "backup target s3", "backup schedule s"].map(reason).into();
    let mut tracker = AlertTracker::new(Vec::new(), 1);
    let raised = tracker.apply_findings(findings(&poll), 1);
    assert!(raised.len() == 4 && raised.iter().all(|change| matches!(change, AlertChange::Raised(_))));
    let resolved = tracker.apply_findings(findings(&ClusterPoll::default()), 2);
    assert!(resolved.len() == 4 && resolved.iter().all(|change| matches!(change, AlertChange::Resolved(_))));
}

#[test]
fn certificate_expiry_warning_scales_with_the_lifetime() {
    let day_ms = 24 * HOUR_MS;
    let severity = |days: u64, left_ms: u64| {
        let one = Certificate { object: "sds s1".into(), from_ms: 0, until_ms: days * day_ms };
        check_certificate(&one, days * day_ms - left_ms).map(|finding| finding.severity)
    };
    assert_eq!(
        [22, 21, 5].map(|left| severity(3_650, left * day_ms)),
        [None, Some(Severity::Warning), Some(Severity::Critical)]
    );
    assert_eq!(
        [25, 24, 6].map(|left| severity(5, left * HOUR_MS)),
        [None, Some(Severity::Warning), Some(Severity::Critical)]
    );
    assert_eq!(severity(5, 0), Some(Severity::Critical));
}

#[test]
fn a_stored_rule_is_read_again() {
    for rule in [Rule::Silent, Rule::Capacity, Rule::Reason] {
        assert_eq!(Rule::of(rule.word()), Some(rule));
    }
    assert_eq!(Rule::of("of a later version"), None);
}

#[test]
fn alerts_follow_the_codes_and_not_the_words() {
    let reason = |code, severity, object: &str| Reason::new(code, severity, object.into(), "its clock is fine".into());
    let mut poll = ClusterPoll::default();
    poll.status.has_codes = true;
    poll.status.reasons = vec![
        reason(Code::QuorumAtRisk, health::Severity::Warning, "mdm"),
        reason(Code::SingleCopy, health::Severity::Info, "pool p"),
        reason(Code::PoolFilling, health::Severity::Info, "pool p"),
        reason(Code::MapLagging, health::Severity::Warning, "sds s1"),
        Reason { code: "of-a-later-release".into(), ..reason(Code::MapLagging, health::Severity::Critical, "sds s1") },
    ];
    let found = findings(&poll);
    let found: Vec<_> = found.iter().map(|it| (it.rule.word(), it.object.as_str(), it.severity.as_str())).collect();
    assert_eq!(
        found,
        [
            ("quorum-at-risk", "cluster", "warning"),
            ("capacity", "pool p", "warning"),
            ("cluster-reason", "sds s1", "critical")
        ]
    );
}

#[test]
fn the_findings_of_coded_pools_have_their_rules() {
    let alerts = |code, severity| {
        let found = from_reasons(&[Reason::new(code, severity, "pool ec".into(), "why".into())]);
        found.iter().map(|it| (it.rule, it.severity)).collect::<Vec<_>>()
    };
    assert_eq!(alerts(Code::ShardsUnavailable, health::Severity::Critical), [(Rule::Unavailable, Severity::Critical)]);
    assert_eq!(alerts(Code::WritersSlowed, health::Severity::Warning), [(Rule::Sealing, Severity::Warning)]);
    assert_eq!(alerts(Code::SealingBlocked, health::Severity::Critical), [(Rule::Sealing, Severity::Critical)]);
    assert_eq!(alerts(Code::CannotHeal, health::Severity::Info), []);
}
