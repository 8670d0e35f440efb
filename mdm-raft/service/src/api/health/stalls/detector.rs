//! Turns the MDM leader's periodic samples of the cluster into stall warnings (findings) that name the object, the
//! cause and the remedy. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pflex_common::display::{format_duration, size::format_size};
use pflex_mdm_core::{
    health::{Code, Finding, Noun, Object, Severity},
    state::{
        State,
        model::{Component, Kind},
    },
};
use pflex_proto::{
    ids::{DeviceId, MdmId, SdsId, VolumeId},
    pb,
};

use super::job_progress::{JobKey, JobSample};
use crate::{
    api::volume::keys::locked_volumes,
    liveness::{
        ProgressReport,
        timers::{Backlog, Counters, IdleTimers, LagTimers},
    },
};

/// A background job counts as stalled only after this many stall timeouts: jobs yield to application IO, and retry
/// after up to a minute.
const JOB_TIMEOUTS: u32 = 10;

/// The leader's view of the cluster at one moment, as input to stall detection.
#[derive(Debug, Default)]
pub(super) struct Sample {
    /// How long a cluster map or Raft log may lag, or an IO may wait, before that is reported as a stall.
    pub(super) timeout: Duration,
    /// The newest map revision; `maps` has the revision that each live component has applied.
    pub(super) map_revision: u64,
    pub(super) maps: Vec<(Component, u64)>,
    /// The index of the leader's last Raft log entry.
    pub(super) last_log: u64,
    pub(super) members: Vec<(MdmId, u64)>,
    /// Servers that keep opening heartbeat streams on which no heartbeat arrives.
    pub(super) black_holes: Vec<SdsId>,
    pub(super) reports: BTreeMap<Component, ProgressReport>,
    pub(super) jobs: BTreeMap<JobKey, JobSample>,
}

/// The timers with which the leader detects stalled jobs and components during one term.
#[derive(Debug, Default)]
pub(super) struct Detector {
    maps: LagTimers<Component>,
    logs: LagTimers<MdmId>,
    jobs: IdleTimers<JobKey>,
    resyncs: BTreeMap<JobKey, Resyncs>,
}

/// The resyncs of a job since its counters last changed.
#[derive(Debug, Default)]
struct Resyncs {
    counters: Counters,
    backlogs: BTreeMap<DeviceId, Backlog>,
    /// How often one of them has shrunk.
    steps: u64,
}

impl Resyncs {
    /// Returns the job's counters, with the progress of its resyncs added.
    fn observe(&mut self, job: &JobSample) -> Counters {
        if self.counters != job.counters {
            *self = Self { counters: job.counters, ..Self::default() };
        }
        for (device, left) in &job.left_bytes {
            self.steps += u64::from(self.backlogs.entry(*device).or_default().has_shrunk(*left));
        }
        let mut counters = job.counters;
        counters[2] += self.steps;
        counters
    }
}

impl Detector {
    pub(super) fn observe(&mut self, now: Duration, state: &State, sample: &Sample) -> Vec<Finding> {
        let mut stalls = self.lagging_maps(now, state, sample);
        stalls.extend(self.lagging_logs(now, sample));
        stalls.extend(self.idle_jobs(now, sample));
        stalls.extend(sample.black_holes.iter().filter_map(|sds| black_hole(state, *sds)));
        for (component, report) in &sample.reports {
            stalls.extend(waiting_io(state, *component, &report.waiting, sample.timeout));
            stalls.extend(failed_attachments(state, *component, &report.failed));
            stalls.extend(report.volume_keys.as_ref().and_then(|keys| locked_volumes(state, *component, keys)));
            stalls
                .extend(report.disk.as_ref().and_then(|disk| low_disk_space(state.component_label(*component)?, disk)));
        }
        stalls
    }

    fn lagging_maps(&mut self, now: Duration, state: &State, sample: &Sample) -> Vec<Finding> {
        let behind = self.maps.observe(now, sample.map_revision, sample.maps.iter().copied());
        let stall = |(component, revision, lag): (Component, u64, Duration)| {
            let effect = match component.kind {
                Kind::Sds => "unmaps, snapshots and scrubs wait for it",
                Kind::Sdc | Kind::Mdm | Kind::Mgmt => "it misses new mappings, sizes and primaries",
            };
            let why = format!(
                "its cluster map has lagged for {} (revision {revision} of {}), so {effect}; check its log and \
                     its network path to the MDMs, or restart it",
                whole_seconds(lag),
                sample.map_revision
            );
            Some(Finding::warning(Code::MapLagging, state.component_label(component)?, why).with_age(lag))
        };
        behind.into_iter().filter(|(_, _, lag)| *lag >= sample.timeout).filter_map(stall).collect()
    }

    fn lagging_logs(&mut self, now: Duration, sample: &Sample) -> Vec<Finding> {
        let behind = self.logs.observe(now, sample.last_log, sample.members.iter().copied());
        let stall = |(id, index, lag): (MdmId, u64, Duration)| {
            let why = format!(
                "its Raft log has lagged for {} (entry {index} of {}), so it does not count towards the \
                     quorum; check its process, its disk and its network path to the leader",
                whole_seconds(lag),
                sample.last_log
            );
            Finding {
                related: vec![Noun::Mdm.named(format!("mdm{id}"))],
                ..Finding::warning(Code::MdmLagging, Noun::Mdm.named(id), why)
            }
        };
        behind.into_iter().filter(|(_, _, lag)| *lag >= sample.timeout).map(stall).collect()
    }

    fn idle_jobs(&mut self, now: Duration, sample: &Sample) -> Vec<Finding> {
        self.resyncs.retain(|key, _| sample.jobs.contains_key(key));
        let counters = sample.jobs.iter().map(|(key, job)| (*key, self.resyncs.entry(*key).or_default().observe(job)));
        let idle = self.jobs.observe(now, counters);
        let stall = |(key, idle): (JobKey, Duration)| {
            let JobSample { object, name, hint, .. } = sample.jobs.get(&key)?;
            let why = format!("its {name} has made no progress for {}: {hint}", whole_seconds(idle));
            Some(Finding::warning(Code::JobStalled, object, why).with_age(idle))
        };
        idle.into_iter().filter(|(_, idle)| *idle >= sample.timeout * JOB_TIMEOUTS).filter_map(stall).collect()
    }
}

/// Formats a duration without fractions of a second, which are below the sampling interval.
fn whole_seconds(duration: Duration) -> String {
    format_duration(Duration::from_secs(duration.as_secs()))
}

fn black_hole(state: &State, sds: SdsId) -> Option<Finding> {
    let sds = state.sds(sds).filter(|sds| !sds.alive)?;
    let why =
        "it connects to the MDM, but its heartbeats do not arrive: its link seems to drop large packets; check the MTU";
    Some(Finding::warning(Code::PacketsDropped, Noun::Sds.named(&sds.name), why.to_owned()))
}

/// Returns at most one stall warning for the client, about its oldest overdue IO.
fn waiting_io(state: &State, client: Component, waiting: &[pb::WaitingIo], timeout: Duration) -> Option<Finding> {
    let mut overdue: Vec<_> = waiting.iter().filter(|io| Duration::from_millis(io.for_ms) >= timeout).collect();
    if overdue.is_empty() {
        return None;
    }
    // Skip client IO that waits for an unreachable server: the warning about that server covers it.
    let unreached = state.health().unreachable_servers().filter(|(sdc, _)| sdc.id.get() == client.id);
    let explained: BTreeSet<VolumeId> = unreached.flat_map(|(_, server)| server.volumes.iter().copied()).collect();
    overdue.retain(|io| !explained.contains(&VolumeId(io.volume_id)));
    let label = |io: &pb::WaitingIo| Some(Noun::Volume.named(&state.volume(VolumeId(io.volume_id))?.name));
    let related: Vec<Object> = overdue.iter().filter_map(|io| label(io)).collect();
    let oldest = overdue.into_iter().max_by_key(|io| io.for_ms)?;
    let volume = label(oldest)?;
    let waited = whole_seconds(Duration::from_millis(oldest.for_ms));
    let others = if related.len() > 1 { format!(" ({} volumes are affected)", related.len()) } else { String::new() };
    let why =
        format!("a request to {volume} has waited for {waited}{others}: {}; see `pflex why {volume}`", oldest.why);
    Some(Finding { related, ..Finding::warning(Code::IoBlocked, state.component_label(client)?, why) })
}

fn failed_attachments(state: &State, client: Component, failed: &[pb::WaitingIo]) -> Option<Finding> {
    let others = if failed.len() > 1 { format!(" (one of {} attachments)", failed.len()) } else { String::new() };
    let cause = format!("{}{others}", failed.first()?.why);
    let volumes = failed.iter().filter_map(|it| state.volume(VolumeId(it.volume_id)));
    let related = volumes.map(|volume| Noun::Volume.named(&volume.name)).collect();
    Some(Finding { related, ..Finding::warning(Code::AttachmentFailed, state.component_label(client)?, cause) })
}

fn low_disk_space(object: Object, disk: &pb::DiskShortage) -> Option<Finding> {
    let space = format!("{} of {} free", format_size(disk.free_bytes), format_size(disk.total_bytes));
    let why = if disk.full {
        format!(
            "the file system of its store is full ({space}); the MDM stops when a write fails, so free some space now"
        )
    } else {
        format!("the file system of its store is low on space ({space}); free some before it is full")
    };
    let severity = if disk.full { Severity::Critical } else { Severity::Warning };
    Some(Finding::new(Code::MdmDiskSpace, severity, object, why))
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::PoolId;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn findings(detector: &mut Detector, now: Duration, sample: &Sample) -> Vec<String> {
        let stalls = detector.observe(now, &State::default(), sample);
        stalls.into_iter().map(|stall| format!("{}: {}", stall.object, stall.cause)).collect()
    }

    #[test]
    fn a_job_is_named_after_ten_timeouts_without_progress_and_until_it_advances() {
        let at = |chunks| {
            let object = Noun::Pool.named("p");
            let name = "scrub".to_owned();
            let hint = "a hint".to_owned();
            let job = JobSample { counters: [1, chunks, 2], left_bytes: Vec::new(), object, name, hint };
            Sample { timeout: TIMEOUT, jobs: [(JobKey::Scrub(PoolId(1)), job)].into(), ..Sample::default() }
        };
        let mut detector = Detector::default();
        assert!(findings(&mut detector, Duration::ZERO, &at(7)).is_empty());
        assert!(findings(&mut detector, TIMEOUT * 9, &at(7)).is_empty());
        let named = findings(&mut detector, TIMEOUT * 10, &at(7));
        assert_eq!(named, ["pool p: its scrub has made no progress for 5m: a hint"]);
        assert!(findings(&mut detector, TIMEOUT * 11, &at(8)).is_empty());
    }

    #[test]
    fn a_resync_that_starts_over_for_ever_is_named_and_a_slow_one_is_not() {
        let is_named = |left: fn(u64) -> u64| {
            let mut detector = Detector::default();
            (0..=400).any(|second| {
                let job = JobSample {
                    counters: [0, 64, 0],
                    left_bytes: vec![(DeviceId(1), left(second))],
                    object: Noun::Pool.named("p"),
                    name: "rebuild".to_owned(),
                    hint: String::new(),
                };
                let jobs = [(JobKey::Replicas(PoolId(1), Default::default()), job)].into();
                let sample = Sample { timeout: TIMEOUT, jobs, ..Sample::default() };
                !findings(&mut detector, Duration::from_secs(second), &sample).is_empty()
            })
        };
        assert!(is_named(|second| second % 2), "it fails at its first chunk");
        assert!(is_named(|second| 20 - second % 20), "it fails at its last chunk");
        assert!(is_named(|_| 7));
        assert!(!is_named(|second| 1_000 - second / 100));
        assert!(!is_named(|second| [0, 1].get(second as usize).copied().unwrap_or(1_000 - second)), "it starts late");
    }

    #[test]
    fn only_the_member_whose_log_stands_still_is_named() {
        let at = |last_log| {
            let members = vec![(MdmId(1), last_log), (MdmId(2), last_log - 1), (MdmId(3), 5)];
            Sample { timeout: TIMEOUT, last_log, members, ..Sample::default() }
        };
        let mut detector = Detector::default();
        assert!(findings(&mut detector, Duration::ZERO, &at(10)).is_empty());
        let named = findings(&mut detector, TIMEOUT, &at(20));
        assert!(matches!(&named[..], [one] if one.starts_with("mdm 3: its Raft log has lagged for 30 s")), "{named:?}");
    }
}
