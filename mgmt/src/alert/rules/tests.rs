//! Tests of the alert rules. A poll without `has_codes` is that of an MDM of release 0.4.0.

use pflex_proto::pb::{ClusterMember, PoolFullness, PoolRow, PoolScrub, RebuildRow, Sdc, SdcRow, Sds, SdsRow};

use super::{legacy::STUCK_MS, *};
use crate::alert::{AlertChange, AlertTracker};

fn pool(used: u64) -> PoolRow {
    let pool = pflex_proto::pb::Pool { name: "a".into(), id: 1, copies: 2, pg_count: 64, ..Default::default() };
    PoolRow { pool: Some(pool), capacity_bytes: 100, used_bytes: used, writable_bytes: Some(9), ..Default::default() }
}

fn sds(alive: bool) -> SdsRow {
    let sds = Sds { name: "s1".into(), alive, ..Default::default() };
    SdsRow { sds: Some(sds), status: "ACTIVE".into(), ..Default::default() }
}

fn found(poll: &ClusterPoll) -> Vec<(Rule, Severity)> {
    findings(poll, |_, _| false).into_iter().map(|finding| (finding.rule, finding.severity)).collect()
}

fn with_pool(pool: PoolRow) -> ClusterPoll {
    ClusterPoll { pools: vec![pool], ..ClusterPoll::default() }
}

#[test]
fn test_component_monitoring() {
    assert_eq!(found(&ClusterPoll { servers: vec![sds(true)], ..ClusterPoll::default() }), []);
    let lost = ClusterPoll { servers: vec![sds(false)], ..ClusterPoll::default() };
    assert_eq!(found(&lost), [(Rule::Server, Severity::Warning)]);
    assert!(findings(&lost, |_, _| false)[0].text.starts_with("server is down: "));
    let mut maintained = sds(false);
    maintained.sds.as_mut().unwrap().maintenance_since_ms = Some(1);
    assert_eq!(found(&ClusterPoll { servers: vec![maintained], ..ClusterPoll::default() }), [], "that was announced");
    let client = |volumes| {
        let sdc = Some(Sdc { name: "c1".into(), ..Default::default() });
        let row = SdcRow { sdc, status: "DOWN".into(), volumes, ..Default::default() };
        ClusterPoll { clients: vec![row], ..ClusterPoll::default() }
    };
    assert_eq!(found(&client(0)), []);
    assert_eq!(found(&client(2)), [(Rule::Client, Severity::Warning)]);
}

#[test]
fn test_auto_resolve_on_recovery() {
    let mut tracker = AlertTracker::new(Vec::new(), 1);
    let mut settle = |alive, now| {
        let poll = ClusterPoll { servers: vec![sds(alive)], ..ClusterPoll::default() };
        let found = findings(&poll, |rule, object| tracker.is_open(rule, object));
        tracker.apply_findings(found, now)
    };
    assert!(matches!(&settle(false, 1)[..], [AlertChange::Raised(_)]));
    assert!(matches!(&settle(true, 2)[..], [AlertChange::Resolved(_)]));
}

#[test]
fn a_pool_alert_reports_its_worst_redundancy() {
    let degraded = PoolRow { pgs_degraded: 3, ..pool(0) };
    assert_eq!(found(&with_pool(degraded.clone())), [(Rule::Degraded, Severity::Warning)]);
    let single = ClusterPoll { single_replica_pgs: [(1, 2)].into(), ..with_pool(degraded.clone()) };
    assert_eq!(found(&single), [(Rule::Redundancy, Severity::Critical)]);
    let waiting = PoolRow { pgs_below_min_in_sync: 1, ..degraded.clone() };
    assert_eq!(found(&with_pool(waiting)), [(Rule::Unavailable, Severity::Critical)]);
    let gone = PoolRow { pgs_unavailable: 1, ..degraded };
    assert_eq!(found(&with_pool(gone)), [(Rule::Unavailable, Severity::Critical)]);
}

#[test]
fn capacity_alerts_at_80_and_90_percent_do_not_flap() {
    assert_eq!(found(&with_pool(pool(79))), []);
    assert_eq!(found(&with_pool(pool(80))), [(Rule::Capacity, Severity::Warning)]);
    assert_eq!(found(&with_pool(pool(90))), [(Rule::Capacity, Severity::Critical)]);
    assert_eq!(findings(&with_pool(pool(78)), |_, _| true).len(), 1);
    assert_eq!(findings(&with_pool(pool(77)), |_, _| true).len(), 0);
    let full = PoolRow { writable_bytes: Some(0), ..pool(95) };
    assert_eq!(found(&with_pool(full)), [(Rule::NoRoom, Severity::Critical)]);
}

#[test]
fn the_capacity_alert_follows_the_stage_that_the_cluster_reports() {
    let with = |used, full, stage: PoolFullness| {
        with_pool(PoolRow { full_percent: Some(full), fullness: stage.into(), ..pool(used) })
    };
    let one_device_is_nearly_full = with(50, 94, PoolFullness::NearlyFull);
    assert_eq!(found(&one_device_is_nearly_full), [(Rule::Capacity, Severity::Critical)]);
    assert!(findings(&one_device_is_nearly_full, |_, _| false)[0].text.contains("94 % full"));
    assert_eq!(found(&with(60, 60, PoolFullness::Filling)), [(Rule::Capacity, Severity::Warning)]);
    assert_eq!(found(&with(85, 85, PoolFullness::Ok)), [], "the operator has raised the threshold");
    assert_eq!(found(&with(50, 100, PoolFullness::Full)), [(Rule::NoRoom, Severity::Critical)]);
}

#[test]
fn a_quorum_without_a_member_to_spare_is_at_risk() {
    let poll = |up: usize, all: usize| {
        let member =
            |n| ClusterMember { state: if n < up { "up" } else { "unreachable" }.into(), ..Default::default() };
        let mut poll = ClusterPoll::default();
        poll.status.members = (0..all).map(member).collect();
        poll
    };
    assert_eq!([(1, 1), (3, 3), (4, 5)].map(|(up, all)| found(&poll(up, all)).len()), [0, 0, 0]);
    assert_eq!([(2, 3), (3, 5)].map(|(up, all)| found(&poll(up, all)).len()), [1, 1]);
}

#[test]
fn errors_of_scrubs_waiting_rebuilds_and_a_changed_audit_are_found() {
    let scrub = PoolScrub { bad_blocks: 1, ..Default::default() };
    assert_eq!(found(&with_pool(PoolRow { scrub: Some(scrub), ..pool(0) })), [(Rule::Scrub, Severity::Warning)]);
    let waiting = |kind: &str, state_ms| {
        let (state, pool, duration_ms) = ("waiting".into(), "a".into(), 10 * STUCK_MS);
        let row = RebuildRow { kind: kind.into(), state, pool, duration_ms, state_ms, ..Default::default() };
        ClusterPoll { rebuilds: vec![row], ..ClusterPoll::default() }
    };
    assert_eq!(found(&waiting("rebuild", 1_000)), [], "it ran until a second ago");
    assert_eq!(found(&waiting("drain", STUCK_MS + 1)), []);
    assert_eq!(found(&waiting("rebuild", STUCK_MS + 1)), [(Rule::Rebuild, Severity::Warning)]);
    let audit = ClusterPoll { audit_broken_at: 5, ..ClusterPoll::default() };
    assert_eq!(found(&audit), [(Rule::Audit, Severity::Critical)]);
}

#[test]
fn health_reasons_without_a_rule_become_alerts() {
    let mut poll = ClusterPoll { servers: vec![sds(false)], ..ClusterPoll::default() };
    let reason = |object: &str, severity: &str| Reason {
        object: object.into(),
        severity: severity.into(),
        why: "x".into(),
        ..Reason::default()
    };
    poll.status.reasons = vec![reason("sds s1", "warning"), reason("device 3", "critical"), reason("mdm 1", "info")];
    assert_eq!(found(&poll), [(Rule::Server, Severity::Warning), (Rule::Reason, Severity::Critical)]);
    poll.status.reasons.push(reason("sds s1", "warning"));
    let all_findings = findings(&poll, |_, _| false);
    assert!(
        all_findings[0].text.ends_with("The cluster also reports: x; x"),
        "a second reason is not lost: {}",
        all_findings[0].text
    );
    poll.servers[0].sds.as_mut().unwrap().maintenance_since_ms = Some(1);
    assert_eq!(found(&poll), [(Rule::Reason, Severity::Critical)], "what was announced is no alert");
}

#[test]
fn a_schedule_that_cannot_run_is_one_alert_with_its_cause() {
    let mut poll = ClusterPoll::default();
    let why = "the limit of 126 snapshots is reached";
    poll.status.reasons =
        vec![Reason { object: "schedule s".into(), severity: "warning".into(), why: why.into(), ..Reason::default() }];
    assert_eq!(found(&poll), [(Rule::Schedule, Severity::Warning)]);
    assert_eq!(findings(&poll, |_, _| false)[0].text, why);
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
    let raised = tracker.apply_findings(findings(&poll, |_, _| false), 1);
    assert!(raised.len() == 4 && raised.iter().all(|change| matches!(change, AlertChange::Raised(_))));
    let resolved = tracker.apply_findings(findings(&ClusterPoll::default(), |_, _| true), 2);
    assert!(resolved.len() == 4 && resolved.iter().all(|change| matches!(change, AlertChange::Resolved(_))));
}

#[test]
fn clock_skew_has_its_own_alert() {
    let mut poll = ClusterPoll { servers: vec![sds(false)], ..ClusterPoll::default() };
    let reason = |why: &str| Reason {
        object: "sds s1".into(),
        severity: "warning".into(),
        why: why.into(),
        ..Reason::default()
    };
    poll.status.reasons = vec![reason("it is lost"), reason("its clock is 3.0 s ahead of the leader's")];
    assert_eq!(found(&poll), [(Rule::Server, Severity::Warning), (Rule::Clock, Severity::Warning)]);
    assert!(!findings(&poll, |_, _| false)[0].text.contains("clock"), "each is said once");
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
    let found = findings(&poll, |_, _| false);
    let found: Vec<_> = found.iter().map(|it| (it.rule.word(), it.object.as_str(), it.severity.as_str())).collect();
    assert_eq!(
        found,
        [
            ("quorum-at-risk", "cluster", "critical"),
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
