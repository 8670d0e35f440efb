//! Turns health reports into Raft commands: status transitions, batched per poll, and periodic samples.

use std::{collections::BTreeMap, time::Duration};

use pflex_mdm_core::{
    command::{Body, proto},
    quorum::{MemberState, Quorum},
    state::{
        State,
        limits::{MAX_BATCH, MAX_METRICS_PER_SAMPLE},
        model::{Component, Kind, Setting, Status},
    },
};
use pflex_mdm_raft::RaftGroup;
use pflex_proto::ids::ProcessId;

use crate::liveness::{
    Liveness, Reports,
    health_reports::{ReportTimeouts, ReportedStatus},
};

/// The minimum interval between metrics samples. Each sample is a Raft log entry that covers every component.
const MIN_SAMPLE_MS: u64 = 10_000;

/// Returns a command for the components whose reported status differs from the logged one.
pub(super) fn transitions(group: &RaftGroup, reports: &Reports) -> Option<Body> {
    let quorum = group.quorum();
    // Compare reported and recorded component statuses in one read, so all come from the same revision.
    let (_, entries) = group.read_stale(|state| {
        let settings = state.settings();
        let after = |setting| Duration::from_millis(settings.get(setting));
        let verdicts = reports.statuses(
            &registered(state),
            ReportTimeouts {
                stale: after(Setting::HealthStale),
                down: after(Setting::HealthDown),
                silence: after(Setting::LivenessSilence),
            },
        );
        let reported = changes(state, verdicts).into_iter().map(entry);
        member_changes(state, &quorum).chain(reported).take(MAX_BATCH).collect::<Vec<_>>()
    });

    (!entries.is_empty()).then_some(Body::SetStatuses(proto::SetStatuses { entries }))
}

/// Returns a command for the components whose clock skew status has changed.
pub(super) fn clock_skew_command(group: &RaftGroup, reports: &Reports) -> Option<Body> {
    let (_, changes) = group.read_stale(|state| {
        let tolerance = state.settings().get(Setting::ClockTolerance);
        let leader = state.component_named(Kind::Mdm, &format!("mdm{}", group.identity().node));
        reports.clock_skew_changes(leader, tolerance, |component| {
            state.health_of(component).and_then(|health| health.clock_ahead_ms)
        })
    });
    let verdict = |(component, ahead): (Component, Option<i64>)| proto::ClockVerdict {
        kind: kind(component.kind).into(),
        id: component.id,
        ahead_ms: ahead.unwrap_or(0),
    };
    let verdicts: Vec<_> = changes.into_iter().take(MAX_BATCH).map(verdict).collect();
    (!verdicts.is_empty()).then_some(Body::JudgeClock(proto::JudgeClock { verdicts }))
}

/// Lists every component that has registered, with its latest process.
fn registered(state: &State) -> Vec<(Component, ProcessId)> {
    let sds = state.all_sds().map(|sds| (Kind::Sds, sds.id.get(), sds.registration.as_ref()));
    let sdcs = state.all_sdcs().map(|sdc| (Kind::Sdc, sdc.id.get(), sdc.registration.as_ref()));
    let components =
        sds.chain(sdcs).filter_map(|(kind, id, registration)| Some((Component { kind, id }, registration?.process)));
    components.chain(state.control_daemons().map(|daemon| (daemon.component, daemon.registration.process))).collect()
}

/// Returns the statuses that differ from the logged ones. Heartbeats decide whether an SDS is down, so a down SDS is
/// skipped and a live one is at worst STALE.
fn changes(state: &State, verdicts: Vec<ReportedStatus>) -> Vec<(Component, Status)> {
    let differs = |verdict: ReportedStatus| {
        let component = verdict.component;
        let mut status = verdict.status;
        if component.kind == Kind::Sds {
            if !state.sds(component.id.into())?.alive {
                return None;
            }
            status = status.min(Status::Stale);
        }
        let logged = state.health_of(component).map_or(Status::Active, |health| health.status);
        // Without a health report in this leader term, a component's status may get worse but not better.
        let known = verdict.has_reported || status > logged;
        (known && status != logged).then_some((component, status))
    };
    verdicts.into_iter().filter(|verdict| verdict.component.kind != Kind::Mdm).filter_map(differs).collect()
}

/// Returns the MDMs whose logged status is outdated. Raft decides it, and not their health reports.
fn member_changes(state: &State, quorum: &Quorum) -> impl Iterator<Item = proto::SetComponentStatus> {
    quorum.members.iter().filter(|member| member.state != MemberState::Unknown).filter_map(|member| {
        let component = state.component_named(Kind::Mdm, &member.name())?;
        let status = if member.is_up() { Status::Active } else { Status::Down };
        let why = member.state.fault().unwrap_or("it follows the log again").to_owned();
        (state.health_of(component)?.status != status)
            .then(|| proto::SetComponentStatus { why, ..entry((component, status)) })
    })
}

fn entry((component, status): (Component, Status)) -> proto::SetComponentStatus {
    let (status, why) = match status {
        Status::Active => (proto::Status::Active, "its health reports resumed"),
        Status::Stale => (proto::Status::Stale, "its health reports are late"),
        Status::Down => (proto::Status::Down, "its health reports stopped"),
    };
    proto::SetComponentStatus {
        kind: kind(component.kind).into(),
        id: component.id,
        status: status.into(),
        why: why.to_owned(),
    }
}

const fn kind(kind: Kind) -> proto::Kind {
    match kind {
        Kind::Mdm => proto::Kind::Mdm,
        Kind::Sds => proto::Kind::Sds,
        Kind::Sdc => proto::Kind::Sdc,
        Kind::Mgmt => proto::Kind::Mgmt,
    }
}

/// Returns the command that records a metrics sample, if one is due. The interval is in log time, so it carries over to
/// a new leader.
pub(super) fn sample(group: &RaftGroup, reports: &Reports, liveness: &Liveness) -> Option<Body> {
    let now = group.log_time().get();
    let (_, (due, mut sums)) = group.read_stale(|state| {
        let every = state.settings().get(Setting::HealthSample);
        let last = state.metrics_newest_first().next().map_or(0, |sample| sample.at.get());
        let due = every > 0 && (last == 0 || now.saturating_sub(last) >= every.max(MIN_SAMPLE_MS));
        (due, if due { sums(state, liveness) } else { BTreeMap::new() })
    });
    if !due {
        return None;
    }
    sums.extend(reports.sums());
    let metrics = sums.into_iter().take(MAX_METRICS_PER_SAMPLE);
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let heartbeats = reports.sample().into_iter().take(MAX_BATCH).map(|sampled| proto::HeartbeatSample {
        kind: kind(sampled.component.kind).into(),
        id: sampled.component.id,
        reports: sampled.reports,
        longest_gap_ms: ms(sampled.longest_gap),
        silent_ms: ms(sampled.silent),
    });
    let journals = liveness.journals().into_iter().take(MAX_BATCH).map(|(device, (incarnation, groups))| {
        proto::JournalSample { device_id: device.get(), incarnation: incarnation.get(), groups }
    });
    Some(Body::RecordSample(proto::RecordSample {
        journals: journals.collect(),
        heartbeats: heartbeats.collect(),
        metrics: metrics.map(|(name, value)| proto::MetricSample { name, value }).collect(),
    }))
}

/// Computes the cluster-wide totals for a sample of the metric history.
fn sums(state: &State, liveness: &Liveness) -> BTreeMap<String, u64> {
    let mut sums: BTreeMap<String, u64> = BTreeMap::new();
    let mut add = |name: &str, value: u64| *sums.entry(name.to_owned()).or_default() += value;
    let device_reports = liveness.device_reports();
    for pool in state.all_pools() {
        let usage = state.usage_of(pool);
        let space = state.capacity().pool_space(pool, &device_reports);
        add("cluster.capacity_bytes", space.capacity.get());
        add("cluster.provisioned_bytes", usage.provisioned.get());
        add("cluster.used_bytes", space.used.get());
        add("cluster.pgs", pool.pg_count.into());
        add("cluster.pgs_degraded", usage.degraded.into());
        add("cluster.pgs_unavailable", usage.unavailable.into());
    }
    for (component, _) in registered(state) {
        let status = state.health_of(component).map_or(Status::Active, |health| health.status);
        add(
            match status {
                Status::Active => "cluster.components_active",
                Status::Stale => "cluster.components_stale",
                Status::Down => "cluster.components_down",
            },
            1,
        );
    }
    sums
}
