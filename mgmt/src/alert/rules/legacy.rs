//! The alert rules for a leader of release 0.4.0 or older, whose findings have no codes. Used only during an upgrade.

use std::collections::BTreeMap;

use pflex_common::display::{safety_warnings::writes_wait, state_label};
use pflex_proto::pb::{PoolFullness, PoolRow, Reason, SdcRow, SdsRow};

use super::{Finding, Rule, Severity, finding};
use crate::{
    cluster::ClusterPoll,
    formatting::{duration, percent},
};

/// Pool usage, in percent, that raises a capacity warning. Used only with an MDM of release 0.3.0; later MDMs report
/// the pool's fullness level themselves.
const FULL_WARNING: u64 = 80;
const FULL_CRITICAL: u64 = 90;
/// Hysteresis: an open capacity alert resolves only this many percentage points below its threshold.
const FULL_HYSTERESIS: u64 = 2;
/// A rebuild that waits this long is stuck: the cluster waits only ten minutes for a server to return.
pub(super) const STUCK_MS: u64 = 15 * 60_000;

pub(super) fn findings(poll: &ClusterPoll, was_open: impl Fn(Rule, &str) -> bool) -> Vec<Finding> {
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
    found.extend(check_schedules(poll));
    add_reasons(poll, &mut found);
    // Clock findings are added last, so that they do not hide other health reasons of the same object.
    found.extend(check_clocks(poll));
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
