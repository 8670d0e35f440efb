//! Alert rules, evaluated on one poll of the cluster.
//!
//! Each rule detects one kind of fault. [`Rule::Reason`] reports the cluster's health reasons for objects that no other
//! rule covers, so that none is lost.

use std::collections::BTreeMap;

use pflex_common::display::{safety_warnings::writes_wait, state_label};
use pflex_proto::pb::{PoolFullness, PoolRow, Reason, SdcRow, SdsRow};

use super::{Finding, Severity};
use crate::{
    cluster::{Certificate, ClusterPoll},
    formatting::{duration, percent},
};

macro_rules! rules {
    ($($(#[$doc:meta])* $name:ident = $word:literal,)*) => {
        /// The kind of fault that an alert reports.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub(crate) enum Rule { $($(#[$doc])* $name,)* }

        impl Rule {
            /// Returns the rule's stored and displayed name.
            pub(crate) const fn word(self) -> &'static str {
                match self { $(Self::$name => $word),* }
            }

            pub(crate) fn of(word: &str) -> Option<Self> {
                match word { $($word => Some(Self::$name),)* _ => None }
            }
        }
    };
}

rules! {
    /// No MDM answers the console.
    Silent = "cluster-silent",
    /// Losing one more MDM would lose quorum.
    Quorum = "quorum-at-risk",
    /// A server sends no heartbeats, or its process has exited.
    Server = "server-down",
    /// A client with mapped volumes is unresponsive.
    Client = "client-down",
    /// Some data can be neither read nor written.
    Unavailable = "unavailable",
    /// Losing one more disk would lose data.
    Redundancy = "no-redundancy",
    Degraded = "degraded",
    Capacity = "capacity",
    /// Writes that need new space are refused.
    NoRoom = "no-room",
    /// Replicas are missing and the rebuild makes no progress.
    Rebuild = "rebuild-stuck",
    Scrub = "scrub-errors",
    Audit = "audit-chain-broken",
    /// A component's clock differs from the MDM leader's.
    Clock = "clock-off",
    /// A certificate expires soon; peers will then reject its holder.
    Certificate = "certificate-ends",
    /// A snapshot that is due cannot be taken.
    Schedule = "schedule-failing",
    /// Any other health reason reported by the cluster.
    Reason = "cluster-reason",
}

/// Pool usage, in percent, that raises a capacity warning. Used only with an MDM of release 0.3.0; later MDMs report
/// the pool's fullness level themselves.
const FULL_WARNING: u64 = 80;
const FULL_CRITICAL: u64 = 90;
/// Hysteresis: an open capacity alert resolves only this many percentage points below its threshold.
const FULL_HYSTERESIS: u64 = 2;
/// A rebuild that waits this long is stuck: the cluster waits only ten minutes for a server to return.
const STUCK_MS: u64 = 15 * 60_000;
const HOUR_MS: u64 = 3_600_000;
/// How long before a certificate expires an alert is raised: the time needed to get one from an external CA.
const CERTIFICATE_WARNING_MS: u64 = 21 * 24 * HOUR_MS;

/// Evaluates all alert rules on one cluster poll. `was_open` tells whether an alert is already open, for hysteresis.
pub(crate) fn findings(poll: &ClusterPoll, was_open: impl Fn(Rule, &str) -> bool) -> Vec<Finding> {
    let mut found: Vec<Finding> = Vec::new();
    found.extend(check_quorum(poll));
    found.extend(poll.servers.iter().filter_map(check_server));
    found.extend(poll.clients.iter().filter_map(check_client));
    for pool in &poll.pools {
        found.extend(check_redundancy(poll, pool));
        found.extend(check_capacity(pool, &was_open));
        found.extend(check_scrub(pool));
    }
    found.extend(check_rebuilds(poll));
    found.extend(check_audit_log(poll));
    found.extend(check_schedules(poll));
    add_reasons(poll, &mut found);
    // Clock and certificate findings are added last, so that they do not hide other health reasons of the same object.
    found.extend(check_clocks(poll));
    found.extend(poll.certificates.known.iter().filter_map(|one| check_certificate(one, poll.taken_at_ms)));
    found
}

fn check_schedules(poll: &ClusterPoll) -> impl Iterator<Item = Finding> {
    let reasons = poll.status.reasons.iter().filter(|reason| reason.object.starts_with("schedule "));
    reasons.map(|reason| finding(Rule::Schedule, &reason.object, Severity::Warning, &reason.why))
}

/// Detects clock skew by the text of the MDM's health reason. If that text changes, the alert falls back to
/// [`Rule::Reason`].
fn is_clock_skew(reason: &Reason) -> bool {
    reason.why.starts_with("its clock is ")
}

fn check_clocks(poll: &ClusterPoll) -> impl Iterator<Item = Finding> {
    let reasons = poll.status.reasons.iter().filter(|reason| is_clock_skew(reason));
    reasons.map(|reason| finding(Rule::Clock, &reason.object, Severity::Warning, &reason.why))
}

/// Warns in the last fifth of a certificate's lifetime (days to years), which timely renewal never reaches, but at most
/// [`CERTIFICATE_WARNING_MS`] before expiry.
fn check_certificate(one: &Certificate, now_ms: u64) -> Option<Finding> {
    let (whole_ms, left_ms) = (one.until_ms.saturating_sub(one.from_ms), one.until_ms.saturating_sub(now_ms));
    let soon_ms = (whole_ms / 5).min(CERTIFICATE_WARNING_MS);
    (left_ms <= soon_ms).then(|| {
        let severity = if left_ms <= soon_ms / 4 { Severity::Critical } else { Severity::Warning };
        let text = match left_ms {
            0 => "TLS certificate has expired, so peers reject it; issue a new one with `pflex cluster certify` or \
                 your own CA"
                .to_owned(),
            _ => {
                // Rounded to hours, so that the alert's text does not change at each poll.
                let left = match left_ms / HOUR_MS {
                    0 => "less than an hour".to_owned(),
                    hours => duration(hours * HOUR_MS),
                };
                format!("TLS certificate expires in {left}; renew it with `pflex cluster certify` or your own CA")
            }
        };
        finding(Rule::Certificate, &one.object, severity, text)
    })
}

/// Turns the MDM's health reasons into alert findings. If an object already has a finding, that covers one reason; if
/// the object has more reasons, such as remedies, they are all appended to the finding's text.
fn add_reasons(poll: &ClusterPoll, found: &mut Vec<Finding>) {
    let planned = |object: &str| {
        let servers = poll.servers.iter().filter_map(|row| row.sds.as_ref());
        let mut planned = servers.filter(|sds| sds.maintenance_since_ms.is_some());
        planned.any(|sds| object.strip_prefix("sds ") == Some(&sds.name))
    };
    let mut of_objects: BTreeMap<&str, Vec<&Reason>> = BTreeMap::new();
    for reason in poll.status.reasons.iter().filter(|reason| reason.severity != "info" && !is_clock_skew(reason)) {
        if !planned(&reason.object) {
            of_objects.entry(&reason.object).or_default().push(reason);
        }
    }
    for (object, reasons) in of_objects {
        let text = reasons.iter().map(|reason| reason.why.as_str()).collect::<Vec<_>>().join("; ");
        let existing = found.iter().filter(|finding| finding.object == object).count();
        match found.iter_mut().find(|finding| finding.object == object) {
            Some(finding) if reasons.len() > existing => {
                finding.text = format!("{}. The cluster also reports: {text}", finding.text)
            }
            Some(_) => {}
            None => {
                let severity = reasons.iter().map(|reason| Severity::parse(&reason.severity)).max();
                found.push(finding(Rule::Reason, object, severity.unwrap_or(Severity::Warning), text));
            }
        }
    }
}

fn finding(rule: Rule, object: impl Into<String>, severity: Severity, text: impl Into<String>) -> Finding {
    Finding { rule, object: object.into(), severity, text: text.into() }
}

fn check_quorum(poll: &ClusterPoll) -> Option<Finding> {
    let voters: Vec<_> = poll.status.members.iter().filter(|member| member.role != "learner").collect();
    let up = voters.iter().filter(|member| member.state == "up").count();
    let majority = voters.len() / 2 + 1;
    // A single-MDM cluster is deliberate and raises no alert.
    (up < voters.len() && up <= majority).then(|| {
        let text = format!(
            "quorum is at risk: {up} of {} MDMs are active and {majority} are needed; start the others",
            voters.len()
        );
        finding(Rule::Quorum, "cluster", Severity::Critical, text)
    })
}

fn check_server(row: &SdsRow) -> Option<Finding> {
    let sds = row.sds.as_ref()?;
    let lost = !sds.alive || row.status == "DOWN" || row.status == "STALE";
    if !lost || sds.maintenance_since_ms.is_some() || row.status == "NEVER-SEEN" {
        return None;
    }
    let state = if sds.alive && row.status == "STALE" { "stale" } else { "down" };
    let why = row.component.as_ref().map(|component| component.why.as_str()).filter(|why| !why.is_empty());
    // If a server sends heartbeats but is kept out of service, the MDM's `why` text describes no fault, so it is not
    // used as the alert's cause.
    let cause = why.filter(|_| row.status != "ACTIVE").unwrap_or("the MDM leader does not have it in service");
    let text = format!("server is {state}: {cause}; check its process, host and network");
    Some(finding(Rule::Server, format!("sds {}", sds.name), Severity::Warning, text))
}

fn check_client(row: &SdcRow) -> Option<Finding> {
    let sdc = row.sdc.as_ref()?;
    let is_unresponsive = row.status == "DOWN" || row.status == "STALE";
    (is_unresponsive && row.volumes > 0).then(|| {
        let (state, volumes) = (state_label(&row.status), row.volumes);
        let text = format!("client is {state} and has {volumes} mapped volumes; check its process, host and network");
        finding(Rule::Client, format!("sdc {}", sdc.name), Severity::Warning, text)
    })
}

fn check_redundancy(poll: &ClusterPoll, row: &PoolRow) -> Option<Finding> {
    let pool = row.pool.as_ref()?;
    let object = format!("pool {}", pool.name);
    let all = pool.pg_count;
    let single = poll.single_replica_pgs.get(&pool.id).copied().unwrap_or(0);
    if row.pgs_unavailable > 0 {
        let text = format!(
            "{} of {all} placement groups are unavailable: no in-sync replica is in service, so their IO is \
             blocked; bring back the servers or devices that are down",
            row.pgs_unavailable
        );
        Some(finding(Rule::Unavailable, object, Severity::Critical, text))
    } else if row.pgs_below_min_in_sync > 0 {
        let fewest = if single > 0 { 1 } else { pool.min_in_sync.saturating_sub(1) };
        let text = writes_wait(&pool.name, row.pgs_below_min_in_sync, pool.min_in_sync, fewest);
        Some(finding(Rule::Unavailable, object, Severity::Critical, text))
    } else if single > 0 && pool.copies > 1 {
        let text = format!(
            "{single} of {all} placement groups have only one in-sync replica: another disk failure would lose \
             data; see `pflex why {object}`"
        );
        Some(finding(Rule::Redundancy, object, Severity::Critical, text))
    } else if row.pgs_degraded > 0 {
        let text = format!(
            "{} of {all} placement groups are degraded (fewer than {} replicas in sync)",
            row.pgs_degraded, pool.copies
        );
        Some(finding(Rule::Degraded, object, Severity::Warning, text))
    } else {
        None
    }
}

fn check_capacity(row: &PoolRow, was_open: impl Fn(Rule, &str) -> bool) -> Option<Finding> {
    let pool = row.pool.as_ref()?;
    let object = format!("pool {}", pool.name);
    let full = row.full_percent.map_or_else(|| percent(row.used_bytes, row.capacity_bytes), u64::from);
    let stage = match row.fullness() {
        PoolFullness::Unspecified if row.writable_bytes == Some(0) && row.capacity_bytes > 0 => PoolFullness::Full,
        PoolFullness::Unspecified => match full + if was_open(Rule::Capacity, &object) { FULL_HYSTERESIS } else { 0 } {
            FULL_CRITICAL.. => PoolFullness::NearlyFull,
            FULL_WARNING.. => PoolFullness::Filling,
            _ => PoolFullness::Ok,
        },
        stage => stage,
    };
    let severity = match stage {
        PoolFullness::Unspecified | PoolFullness::Ok => return None,
        PoolFullness::Filling => Severity::Warning,
        PoolFullness::NearlyFull => Severity::Critical,
        PoolFullness::Full => {
            let text = "a device is full, so writes that need new space fail; add devices or delete volumes";
            return Some(finding(Rule::NoRoom, object, Severity::Critical, text));
        }
    };
    Some(finding(Rule::Capacity, object, severity, format!("pool is {full} % full; add devices or delete volumes")))
}

fn check_scrub(row: &PoolRow) -> Option<Finding> {
    let (pool, scrub) = (row.pool.as_ref()?, row.scrub.as_ref()?);
    let bad = scrub.bad_blocks + scrub.mismatches + scrub.unreadable_chunks;
    (bad > 0).then(|| {
        let text = format!(
            "the last scrub found {} unreadable blocks, {} replica mismatches and {} chunks that no replica can read",
            scrub.bad_blocks, scrub.mismatches, scrub.unreadable_chunks
        );
        let lost = scrub.mismatches + scrub.unreadable_chunks > 0;
        let severity = if lost { Severity::Critical } else { Severity::Warning };
        finding(Rule::Scrub, format!("pool {}", pool.name), severity, text)
    })
}

fn check_rebuilds(poll: &ClusterPoll) -> impl Iterator<Item = Finding> {
    // Only rebuilds can raise a "stuck" alert: drains and rebalances are requested by an operator and may legitimately
    // wait.
    let rebuilds = poll.rebuilds.iter().filter(|job| job.kind == "rebuild" && job.state == "waiting");
    let stuck = rebuilds.filter(|rebuild| rebuild.state_ms > STUCK_MS);
    stuck.map(|rebuild| {
        let waits_for =
            if rebuild.waits_for.is_empty() { "an unknown cause".into() } else { rebuild.waits_for.join(", ") };
        // Rounded to minutes, so that the alert's text does not change at each poll.
        let waited = duration(rebuild.state_ms / 60_000 * 60_000);
        let text = format!("rebuild has been stuck for {waited}: {waits_for}");
        finding(Rule::Rebuild, format!("pool {}", rebuild.pool), Severity::Warning, text)
    })
}

fn check_audit_log(poll: &ClusterPoll) -> Option<Finding> {
    (poll.audit_broken_at > 0).then(|| {
        let text = format!(
            "the IO token audit log was altered: its hash chain breaks at record {}; see `pflex token audit`",
            poll.audit_broken_at
        );
        finding(Rule::Audit, "token audit", Severity::Critical, text)
    })
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{ClusterMember, PoolScrub, RebuildRow, Sdc, Sds};

    use super::*;
    use crate::alert::{AlertChange, AlertTracker};

    fn pool(used: u64) -> PoolRow {
        let pool = pflex_proto::pb::Pool { name: "a".into(), id: 1, copies: 2, pg_count: 64, ..Default::default() };
        PoolRow {
            pool: Some(pool),
            capacity_bytes: 100,
            used_bytes: used,
            writable_bytes: Some(9),
            ..Default::default()
        }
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
        assert_eq!(
            found(&ClusterPoll { servers: vec![maintained], ..ClusterPoll::default() }),
            [],
            "that was announced"
        );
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
        let reason =
            |object: &str, severity: &str| Reason { object: object.into(), severity: severity.into(), why: "x".into() };
        poll.status.reasons =
            vec![reason("sds s1", "warning"), reason("device 3", "critical"), reason("mdm 1", "info")];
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
        poll.status.reasons = vec![Reason { object: "schedule s".into(), severity: "warning".into(), why: why.into() }];
        assert_eq!(found(&poll), [(Rule::Schedule, Severity::Warning)]);
        assert_eq!(findings(&poll, |_, _| false)[0].text, why);
    }

    #[test]
    fn backup_and_replication_problems_are_alerts_while_they_last() {
        let mut poll = ClusterPoll::default();
        let reason = |object: &str| Reason { object: object.into(), severity: "warning".into(), why: "x".into() };
        poll.status.reasons =
            ["replication db", "peer west", "backup target s3", "backup schedule s"].map(reason).into();
        let mut tracker = AlertTracker::new(Vec::new(), 1);
        let raised = tracker.apply_findings(findings(&poll, |_, _| false), 1);
        assert!(raised.len() == 4 && raised.iter().all(|change| matches!(change, AlertChange::Raised(_))));
        let resolved = tracker.apply_findings(findings(&ClusterPoll::default(), |_, _| true), 2);
        assert!(resolved.len() == 4 && resolved.iter().all(|change| matches!(change, AlertChange::Resolved(_))));
    }

    #[test]
    fn clock_skew_has_its_own_alert() {
        let mut poll = ClusterPoll { servers: vec![sds(false)], ..ClusterPoll::default() };
        let reason = |why: &str| Reason { object: "sds s1".into(), severity: "warning".into(), why: why.into() };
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
}
