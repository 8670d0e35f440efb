//! Health reports, sent every 10 s and by clients more often. They are soft state on the leader: only transitions
//! between ACTIVE, STALE and DOWN, and periodic samples, go into the Raft log.
//!
//! `ReportTable` is pure and takes the time as an argument; `Reports` wraps it in a lock.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use pflex_mdm_core::{
    health::Finding,
    state::model::{Component, Kind, Status, UnreachableServer},
};
use pflex_proto::ids::{ProcessId, SdcId};

use super::{
    ProgressReport,
    clock_skew::{ClockSamples, majority_clock},
};

/// The maximum number of metrics kept per health report; components send about a dozen.
pub(crate) const MAX_METRICS: usize = 256;
/// A component that has missed three health reports has no say about the right time.
const MAX_CLOCK_SILENCE: Duration = Duration::from_secs(35);
/// A larger difference between the leader's wall clock and its monotonic clock means that the former was set.
const CLOCK_STEP_MS: u64 = 1_000;

/// A component's status according to its health reports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReportedStatus {
    pub(crate) component: Component,
    pub(crate) status: Status,
    /// Whether the component has sent a health report in this leader term. If not, only the time without a report is
    /// known.
    pub(crate) has_reported: bool,
}

/// A component's health report statistics since the last metrics sample.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReportingStats {
    pub(crate) component: Component,
    pub(crate) reports: u32,
    pub(crate) longest_gap: Duration,
    pub(crate) silent: Duration,
}

/// The timeouts after which a silent component becomes STALE and DOWN.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReportTimeouts {
    pub(crate) stale: Duration,
    pub(crate) down: Duration,
    /// The SDS heartbeat timeout; the lower bound of the STALE timeout for components that report frequently.
    pub(crate) silence: Duration,
}

impl ReportTimeouts {
    fn status_after(self, silence: Duration, next: Option<Duration>) -> Status {
        // One late health report may just mean load, so a component is stale only after three missed ones.
        let stale = next.map_or(self.stale, |next| (next * 3).max(self.silence).min(self.stale));
        if silence >= self.down {
            Status::Down
        } else if silence >= stale {
            Status::Stale
        } else {
            Status::Active
        }
    }
}

/// The latest health reports and stall findings. Clones share them.
#[derive(Clone, Default)]
pub struct Reports {
    table: Arc<Mutex<ReportTable>>,
    stalls: Arc<Mutex<Vec<Finding>>>,
    /// The leader's monotonic and wall time at the last clock sample.
    last_sample: Arc<Mutex<Option<(Instant, u64)>>>,
}

#[derive(Default)]
struct ReportTable(BTreeMap<Component, Report>);

struct Report {
    /// The process that this entry describes; `None` at the start of a leader term.
    process: Option<ProcessId>,
    at: Instant,
    /// The interval that the component announced until its next health report.
    next: Option<Duration>,
    has_reported: bool,
    metrics: BTreeMap<String, f64>,
    clock: ClockSamples,
    /// The servers that a client cannot reach; `None` before its first report.
    unreachable_servers: Option<Vec<UnreachableServer>>,
    progress: ProgressReport,
    /// The number of health reports since the last metrics sample.
    reports: u32,
    longest_gap: Duration,
}

impl Report {
    fn new(now: Instant) -> Self {
        let metrics = BTreeMap::new();
        let longest_gap = Duration::ZERO;
        let clock = ClockSamples::default();
        Self {
            process: None,
            at: now,
            next: None,
            has_reported: false,
            metrics,
            clock,
            unreachable_servers: None,
            progress: ProgressReport::default(),
            reports: 0,
            longest_gap,
        }
    }

    fn silence(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.at)
    }
}

impl ReportTable {
    fn record(
        &mut self,
        now: Instant,
        component: Component,
        process: ProcessId,
        metrics: BTreeMap<String, f64>,
        next: Option<Duration>,
    ) {
        let report = self.0.entry(component).or_insert_with(|| Report::new(now));
        // Without this, `statuses` would take a new process's first reports for its predecessor's and discard them.
        report.process = Some(process);
        report.longest_gap = report.longest_gap.max(report.silence(now));
        report.at = now;
        report.next = next;
        report.has_reported = true;
        report.metrics = metrics;
        report.reports = report.reports.saturating_add(1);
    }

    fn statuses(
        &mut self,
        now: Instant,
        registered: &[(Component, ProcessId)],
        timeouts: ReportTimeouts,
    ) -> Vec<ReportedStatus> {
        let known: BTreeMap<Component, ProcessId> = registered.iter().copied().collect();
        self.0.retain(|component, _| known.contains_key(component));
        let status_of = |(component, process): (Component, ProcessId)| {
            let report = self.0.entry(component).or_insert_with(|| Report::new(now));
            // A new process registered, which counts as a sign of life until its first report arrives.
            if report.process.is_some_and(|before| before != process) {
                report.at = now;
                report.has_reported = true;
                report.progress = ProgressReport::default();
            }
            report.process = Some(process);
            let status = timeouts.status_after(report.silence(now), report.next);
            ReportedStatus { component, status, has_reported: report.has_reported }
        };
        known.into_iter().map(status_of).collect()
    }

    fn sample(&mut self, now: Instant) -> Vec<ReportingStats> {
        let sampled = |(component, report): (&Component, &mut Report)| {
            let silent = report.silence(now);
            let longest_gap = std::mem::take(&mut report.longest_gap).max(silent);
            ReportingStats { component: *component, reports: std::mem::take(&mut report.reports), longest_gap, silent }
        };
        self.0.iter_mut().map(sampled).collect()
    }

    /// Starts a new leader term: restarts all timers and marks every component as not yet heard from.
    fn reset(&mut self, now: Instant) {
        for report in self.0.values_mut() {
            *report = Report { metrics: std::mem::take(&mut report.metrics), ..Report::new(now) };
        }
    }
}

impl Reports {
    /// Records a clock sample: a report stamped `theirs` arrived at the local wall time `ours`.
    pub(crate) fn record_clock(&self, component: Component, theirs: u64, ours: u64) {
        let mut table = self.table();
        let now = Instant::now();
        let last = self.last_sample.lock().unwrap_or_else(PoisonError::into_inner).replace((now, ours));
        // After a step of the leader's clock, the first component to report would seem to be the only one that differs.
        if last.is_some_and(|(at, wall)| ours.abs_diff(wall + (now - at).as_millis() as u64) > CLOCK_STEP_MS) {
            table.0.values_mut().for_each(|report| report.clock = ClockSamples::default());
        }
        if let Some(report) = table.0.get_mut(&component) {
            report.clock.record(theirs, ours);
        }
    }

    /// Replaces the list of servers that a client cannot reach.
    pub(crate) fn record_reachability(&self, client: Component, unreached: Vec<UnreachableServer>) {
        if let Some(report) = self.table().0.get_mut(&client) {
            report.unreachable_servers = Some(unreached);
        }
    }

    /// Stores the part of a component's latest health report that stall detection uses.
    pub(crate) fn record_progress(&self, component: Component, progress: ProgressReport) {
        if let Some(report) = self.table().0.get_mut(&component) {
            report.progress = progress;
        }
    }

    /// Returns the stall detection data of the components whose health report is younger than `max_age`.
    pub(crate) fn progress_reports(&self, max_age: Duration) -> BTreeMap<Component, ProgressReport> {
        let table = self.table();
        let now = Instant::now();
        let recent = table.0.iter().filter(|(_, report)| report.silence(now) < max_age);
        recent.map(|(component, report)| (*component, report.progress.clone())).collect()
    }

    /// Returns the avoided network paths in the health reports that are younger than `max_age`.
    pub(crate) fn paths(&self, max_age: Duration) -> Vec<(Component, pflex_proto::pb::PathReport)> {
        let table = self.table();
        let now = Instant::now();
        let recent = table.0.iter().filter(|(_, report)| report.silence(now) < max_age);
        recent.flat_map(|(component, it)| it.progress.paths.iter().map(|path| (*component, path.clone()))).collect()
    }

    /// Returns each server with each attester that it cannot reach, by the health reports younger than `max_age`.
    pub(crate) fn unreached_attesters(&self, max_age: Duration) -> Vec<[pflex_proto::ids::SdsId; 2]> {
        let table = self.table();
        let now = Instant::now();
        let recent = table.0.iter().filter(|(_, report)| report.silence(now) < max_age);
        let pairs = recent.flat_map(|(of, it)| it.progress.unreached_attesters.iter().map(|to| [of.id.into(), *to]));
        pairs.collect()
    }

    /// Returns the failing OTLP exports in the health reports that are younger than `max_age`.
    pub(crate) fn export_failures(&self, max_age: Duration) -> Vec<(Component, String)> {
        let table = self.table();
        let now = Instant::now();
        let failing =
            table.0.iter().filter(|(_, it)| !it.progress.export_failure.is_empty() && it.silence(now) < max_age);
        failing.map(|(component, report)| (*component, report.progress.export_failure.clone())).collect()
    }

    /// Returns the problems of devices in the health reports that are younger than `max_age`.
    pub(crate) fn device_problems(&self, max_age: Duration) -> Vec<(Component, pflex_proto::pb::DeviceProblems)> {
        let table = self.table();
        let now = Instant::now();
        let recent = table.0.iter().filter(|(_, report)| report.silence(now) < max_age);
        recent.filter_map(|(component, report)| Some((*component, report.progress.problems.clone()?))).collect()
    }

    /// The leader's latest stall warnings; none on other MDMs.
    pub(crate) fn stalls(&self) -> Vec<Finding> {
        self.stalls.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_stalls(&self, stalls: Vec<Finding>) {
        *self.stalls.lock().unwrap_or_else(PoisonError::into_inner) = stalls;
    }

    /// Returns the unreachable servers of each client that has reported in this leader term.
    pub(crate) fn unreachable_servers(&self) -> BTreeMap<SdcId, Vec<UnreachableServer>> {
        let table = self.table();
        let clients = table.0.iter().filter(|(component, _)| component.kind == Kind::Sdc);
        clients.filter_map(|(client, report)| Some((SdcId(client.id), report.unreachable_servers.clone()?))).collect()
    }

    /// Returns the components whose clock skew status has changed; see [`ClockSamples::skew_change`].
    pub(crate) fn clock_skew_changes(
        &self,
        leader: Option<Component>,
        tolerance_ms: u64,
        known: impl Fn(Component) -> Option<i64>,
    ) -> Vec<(Component, Option<i64>)> {
        let table = self.table();
        let now = Instant::now();
        let own = ClockSamples::of_leader();
        let others = || table.0.iter().filter(|(component, _)| Some(**component) != leader);
        let running = others().filter(|(_, report)| report.silence(now) < MAX_CLOCK_SILENCE);
        let estimates: Vec<_> = running.map(|(_, it)| it.clock.estimate(tolerance_ms)).chain([Some(0)]).collect();
        let reference = if tolerance_ms == 0 { Some(0) } else { majority_clock(&estimates, tolerance_ms) };
        let Some(reference) = reference else { return Vec::new() };
        let change = |(component, samples): (Component, &ClockSamples)| {
            Some((component, samples.skew_change(reference, tolerance_ms, known(component))?))
        };
        let clocks = others().map(|(component, report)| (*component, &report.clock));
        clocks.chain(leader.map(|leader| (leader, &own))).filter_map(change).collect()
    }

    /// Stores a health report, replacing the component's previous one.
    pub(crate) fn record(
        &self,
        component: Component,
        process: ProcessId,
        metrics: BTreeMap<String, f64>,
        next: Option<Duration>,
    ) {
        self.table().record(Instant::now(), component, process, metrics, next);
    }

    /// Returns the metrics in a component's latest health report.
    pub fn metrics_of(&self, component: Component) -> BTreeMap<String, f64> {
        self.table().0.get(&component).map(|report| report.metrics.clone()).unwrap_or_default()
    }

    /// Returns the time since the component's last report, or `None` if it has sent none in this leader term.
    pub(crate) fn silence(&self, component: Component) -> Option<Duration> {
        let table = self.table();
        table.0.get(&component).filter(|report| report.has_reported).map(|report| report.silence(Instant::now()))
    }

    /// Returns each metric of the health reports summed over all components, in whole numbers.
    pub(crate) fn sums(&self) -> BTreeMap<String, u64> {
        let mut sums: BTreeMap<String, f64> = BTreeMap::new();
        for (name, value) in self.table().0.values().flat_map(|report| &report.metrics) {
            *sums.entry(name.clone()).or_default() += value;
        }
        sums.into_iter().map(|(name, sum)| (name, sum as u64)).collect()
    }

    /// Returns each registered component's status. For one that never reported, the timeout counts from this leader's
    /// first check.
    pub(crate) fn statuses(
        &self,
        registered: &[(Component, ProcessId)],
        timeouts: ReportTimeouts,
    ) -> Vec<ReportedStatus> {
        self.table().statuses(Instant::now(), registered, timeouts)
    }

    /// Returns and resets each component's health report statistics, for a metrics sample.
    pub(crate) fn sample(&self) -> Vec<ReportingStats> {
        self.table().sample(Instant::now())
    }

    /// Starts a new leader term: restarts all health report timers, with no component heard from yet.
    pub(crate) fn reset(&self) {
        self.table().reset(Instant::now());
    }

    fn table(&self) -> MutexGuard<'_, ReportTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STALE: Duration = Duration::from_secs(30);
    const DOWN: Duration = Duration::from_secs(60);
    const TIMEOUTS: ReportTimeouts = ReportTimeouts { stale: STALE, down: DOWN, silence: Duration::from_secs(3) };
    const SDC: Component = Component { kind: Kind::Sdc, id: 1 };

    fn process(n: u8) -> ProcessId {
        ProcessId::from_bytes([n; 16])
    }

    fn status_at(table: &mut ReportTable, now: Instant, n: u8) -> (Status, bool) {
        let statuses = table.statuses(now, &[(SDC, process(n))], TIMEOUTS);
        assert_eq!(statuses.len(), 1);
        (statuses[0].status, statuses[0].has_reported)
    }

    #[test]
    fn silence_becomes_stale_and_then_down() {
        let s = Duration::from_secs;
        let after = |silence| TIMEOUTS.status_after(s(silence), None);
        assert_eq!(
            [after(0), after(29), after(30), after(59), after(60)],
            [Status::Active, Status::Active, Status::Stale, Status::Stale, Status::Down]
        );
    }

    #[test]
    fn a_frequent_reporter_times_out_as_early_as_a_server() {
        let second = Duration::from_secs(1);
        let after = |silence: u32, next: u32| TIMEOUTS.status_after(second * silence, Some(second * next));
        assert_eq!([after(2, 1), after(3, 1), after(60, 1)], [Status::Active, Status::Stale, Status::Down]);
        assert_eq!([after(14, 5), after(15, 5), after(29, 50)], [Status::Active, Status::Stale, Status::Active]);
    }

    #[test]
    fn a_component_without_a_report_to_the_new_leader_is_not_assumed_healthy() {
        let start = Instant::now();
        let at = |s| start + Duration::from_secs(s);
        let mut table = ReportTable::default();
        assert_eq!(status_at(&mut table, at(0), 1), (Status::Active, false), "nothing is known yet");
        assert_eq!(status_at(&mut table, at(70), 1), (Status::Down, false), "silence is known");
        table.record(at(71), SDC, process(1), BTreeMap::new(), None);
        assert_eq!(status_at(&mut table, at(72), 1), (Status::Active, true));
        assert_eq!(status_at(&mut table, at(102), 1), (Status::Stale, true));
        table.reset(at(103));
        assert_eq!(status_at(&mut table, at(104), 1), (Status::Active, false), "a new term restarts the timer");
    }

    #[test]
    fn a_new_process_does_not_inherit_the_timeout_of_its_predecessor() {
        let start = Instant::now();
        let at = |s| start + Duration::from_secs(s);
        let mut table = ReportTable::default();
        table.record(at(0), SDC, process(1), BTreeMap::new(), None);
        assert_eq!(status_at(&mut table, at(61), 1), (Status::Down, true));
        assert_eq!(status_at(&mut table, at(62), 2), (Status::Active, true), "it has just registered");
        assert_eq!(status_at(&mut table, at(92), 2), (Status::Stale, true), "and never reported");
    }

    #[test]
    fn a_restart_discards_the_findings_of_the_old_process_only() {
        let reports = Reports::default();
        let report = |n: u8| {
            reports.record(SDC, process(n), BTreeMap::new(), None);
            reports.record_progress(SDC, ProgressReport { map_revision: Some(n.into()), ..ProgressReport::default() });
        };
        let kept_with_registered = |n: u8| {
            reports.statuses(&[(SDC, process(n))], TIMEOUTS);
            reports.progress_reports(Duration::MAX)[&SDC].map_revision
        };
        report(1);
        assert_eq!(kept_with_registered(1), Some(1));
        report(2);
        assert_eq!(kept_with_registered(2), Some(2), "it reported before the leader noticed the restart");
        assert_eq!(kept_with_registered(3), None, "it has not reported yet");
    }

    #[test]
    fn a_sample_counts_reports_and_remembers_the_longest_gap() {
        let start = Instant::now();
        let at = |s| start + Duration::from_secs(s);
        let mut table = ReportTable::default();
        [0, 10, 35, 45].into_iter().for_each(|s| table.record(at(s), SDC, process(1), BTreeMap::new(), None));
        let s = Duration::from_secs;
        assert_eq!(
            table.sample(at(50)),
            [ReportingStats { component: SDC, reports: 4, longest_gap: s(25), silent: s(5) }]
        );
        assert_eq!(
            table.sample(at(110)),
            [ReportingStats { component: SDC, reports: 0, longest_gap: s(65), silent: s(65) }]
        );
    }

    #[test]
    fn metrics_are_summed_and_unregistered_components_are_forgotten() {
        const USED_BYTES: &str = "pflex.sds.used";
        let reports = Reports::default();
        let sds = Component { kind: Kind::Sds, id: 1 };
        reports.record(sds, process(1), [(USED_BYTES.to_owned(), 4096.0), ("load".to_owned(), 0.5)].into(), None);
        reports.record(SDC, process(2), [(USED_BYTES.to_owned(), 1.0)].into(), None);
        assert_eq!(reports.sums(), [(USED_BYTES.to_owned(), 4097), ("load".to_owned(), 0)].into());
        assert!(reports.statuses(&[], TIMEOUTS).is_empty());
        assert!(reports.sums().is_empty());
    }
}
