//! Has each worker check its targets regularly, so that an outage is reported before a backup needs the target, and
//! jobs go to a worker that can use it. One worker of each target also takes its inventory.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use pflex_mdm_core::{
    health::backups::Inventory,
    state::{
        State,
        model::{BackupTarget, TargetId},
    },
};
use pflex_proto::{
    ids::{Revision, SdcId},
    pb,
};

use super::{BackupService, messages, queries::printable};

const INTERVAL: Duration = Duration::from_secs(20);
const INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(2);
/// Above a worker's own timeouts.
const TIMEOUT: Duration = Duration::from_secs(35);
/// The end of a job brings the next inventory forward.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);
const TICK: Duration = Duration::from_millis(500);

/// The leader's probes of the running workers.
#[derive(Default)]
pub(super) struct Probes {
    workers: BTreeMap<(TargetId, SdcId), Probe>,
    surveys: BTreeMap<TargetId, Survey>,
}

#[derive(Default)]
struct Probe {
    /// The unanswered query, and the revision at which it was made.
    open: Option<(pb::TargetQuery, Revision)>,
    /// When that query times out, or the next one is due.
    next: Option<Instant>,
    /// In a row; `None` before the first answer.
    failures: Option<u32>,
    failure: String,
}

#[derive(Default)]
struct Survey {
    next: Option<Instant>,
    asked: Revision,
    inventory: Option<Arc<Inventory>>,
    /// The number of failures in a row, and the last one.
    failures: (u32, String),
}

impl Probes {
    /// Returns the workers that cannot use a target. A single failure, as during a restart, does not count.
    pub(super) fn failures(&self, target: TargetId) -> impl Iterator<Item = (SdcId, &str)> {
        self.of(target).filter(|(_, probe)| probe.failures > Some(1)).map(|(sdc, probe)| (sdc, probe.failure.as_str()))
    }

    pub(super) fn first_working(&self, target: TargetId) -> Option<SdcId> {
        self.of(target).find(|(_, probe)| probe.failures == Some(0)).map(|(sdc, _)| sdc)
    }

    /// Whether this worker fails to use a target that another one can use.
    pub(super) fn is_passed_over(&self, target: TargetId, sdc: SdcId) -> bool {
        self.workers.get(&(target, sdc)).is_some_and(|probe| probe.failures > Some(1))
            && self.first_working(target).is_some()
    }

    /// The inventory is shared, so that a pass over all volumes does not hold the lock of the probes: others wait for
    /// that one while they block apply.
    pub(super) fn inventory(&self, target: TargetId) -> Option<Arc<Inventory>> {
        self.surveys.get(&target)?.inventory.clone()
    }

    pub(super) fn inventory_failure(&self, target: TargetId) -> Option<&str> {
        let (count, why) = &self.surveys.get(&target)?.failures;
        (*count > 2).then_some(why)
    }

    pub(super) fn assigned_to(&self, sdc: SdcId) -> impl Iterator<Item = pb::TargetQuery> {
        let own = self.workers.iter().filter(move |((_, worker), _)| *worker == sdc);
        own.filter_map(|(_, probe)| Some(probe.open.as_ref()?.0.clone()))
    }

    /// Returns the answer if it is not that of a probe.
    pub(super) fn answer(&mut self, answer: pb::TargetAnswer, now: Instant) -> Option<pb::TargetAnswer> {
        let found = self.workers.iter().find_map(|(&(target, sdc), probe)| {
            let (query, asked) = probe.open.as_ref()?;
            ((sdc.get(), query.id) == (answer.sdc_id, answer.query_id)).then_some((
                target,
                sdc,
                query.survey.as_ref().map(|_| *asked),
            ))
        });
        let Some((target, sdc, asked)) = found else { return Some(answer) };
        self.record(target, sdc, &answer.failure, now);
        if let Some(asked) = asked.filter(|_| answer.failure.is_empty()) {
            let survey = self.surveys.entry(target).or_default();
            if answer.inventory_failure.is_empty() {
                // A worker of release 0.4.0 takes none.
                let inventory = answer.inventory.map(|mut inventory| {
                    inventory.problems.iter_mut().for_each(|problem| *problem = printable(problem));
                    Arc::new((asked, inventory))
                });
                survey.inventory = inventory;
                survey.failures.0 = 0;
            } else {
                survey.failures = (survey.failures.0.saturating_add(1), printable(&answer.inventory_failure));
            }
        }
        None
    }

    /// Passes over a worker whose job has failed for lack of access, if there is another. A probe only reads, so the
    /// next one is put off until the other worker has tried.
    pub(super) fn pass_over(&mut self, target: TargetId, sdc: SdcId, failure: &str, now: Instant) -> bool {
        let has_other = self.of(target).any(|(other, probe)| other != sdc && probe.failures == Some(0));
        if has_other {
            self.workers.insert(
                (target, sdc),
                Probe { open: None, next: Some(now + INTERVAL), failures: Some(2), failure: printable(failure) },
            );
        }
        has_other
    }

    /// An empty `failure` is a success.
    fn record(&mut self, target: TargetId, sdc: SdcId, failure: &str, now: Instant) {
        self.workers.entry((target, sdc)).or_default().record(failure, now);
    }

    /// For a target whose access has changed.
    pub(super) fn forget(&mut self, target: TargetId) {
        self.workers.retain(|(id, _), _| *id != target);
        self.surveys.remove(&target);
    }

    /// Starts the probes that are due. Returns whether there was one.
    fn tick(&mut self, state: &State, is_alive: impl Fn(SdcId) -> bool, now: Instant) -> bool {
        let is_named = |id, sdc| state.backups().backup_target(id).is_some_and(|target| target.workers.contains(&sdc));
        self.workers.retain(|&(id, sdc), _| is_named(id, sdc) && is_alive(sdc));
        self.surveys.retain(|id, _| state.backups().backup_target(*id).is_some());
        let mut has_started = false;
        for target in state
            .backups()
            .all_backup_targets()
            .filter(|target| state.backups().backup_target_problem(target).is_none())
        {
            for sdc in target.workers.iter().filter(|sdc| is_alive(**sdc)) {
                has_started |= self.start_if_due(state, target, *sdc, now);
            }
        }
        has_started
    }

    fn start_if_due(&mut self, state: &State, target: &BackupTarget, sdc: SdcId, now: Instant) -> bool {
        let is_surveyor = self.first_working(target.id) == Some(sdc) && target.location.as_of_ms == 0;
        let probe = self.workers.entry((target.id, sdc)).or_default();
        let survey = self.surveys.entry(target.id).or_default();
        if probe.open.is_some() {
            if probe.next <= Some(now) {
                probe.record("the worker did not answer", now);
            }
            return false;
        }
        let has_changed = || {
            state.backups().finished_backup_jobs().any(|job| job.revision > survey.asked && job.target == target.name)
        };
        let surveys = is_surveyor && (survey.next <= Some(now) || has_changed());
        if surveys {
            survey.next = Some(now + SURVEY_INTERVAL);
            survey.asked = state.revision();
        } else if probe.next > Some(now) {
            return false;
        }
        let survey = surveys.then(|| pb::Survey {
            next_job_id: state.backups().next_job_id().0,
            active_backups: state.backups().active_backups(target.id),
            damaged_backups: target.damaged.keys().cloned().collect(),
        });
        let query = pb::TargetQuery {
            id: rand::random(),
            target: Some(messages::stored_access(state, target)),
            list: None,
            probe: true,
            survey,
        };
        probe.open = Some((query, state.revision()));
        probe.next = Some(now + TIMEOUT);
        true
    }

    fn of(&self, target: TargetId) -> impl Iterator<Item = (SdcId, &Probe)> {
        self.workers.range((target, SdcId(0))..=(target, SdcId(u32::MAX))).map(|((_, sdc), probe)| (*sdc, probe))
    }
}

impl Probe {
    fn record(&mut self, failure: &str, now: Instant) {
        let (interval, failures) = match failure {
            "" => (INTERVAL, 0),
            _ => (INTERVAL_AFTER_FAILURE, self.failures.unwrap_or(0).saturating_add(1)),
        };
        *self = Self { open: None, next: Some(now + interval), failures: Some(failures), failure: printable(failure) };
    }
}

impl BackupService {
    pub(super) async fn probe_targets(&self) {
        loop {
            tokio::time::sleep(TICK).await;
            if self
                .mdm
                .read_local(|state| self.leading.probes().tick(state, |sdc| self.workers.is_alive(sdc), Instant::now()))
            {
                self.workers.wake();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_worker_is_passed_over_after_two_probes_or_one_job() {
        let mut probes = Probes::default();
        let target = TargetId(1);
        let mut after = |sdc, failure| {
            probes.record(target, SdcId(sdc), failure, Instant::now());
            (probes.failures(target).count(), probes.is_passed_over(target, SdcId(1)))
        };
        assert_eq!(after(1, "timeout"), (0, false));
        assert_eq!(after(1, "not mounted"), (1, false), "there is no better one");
        assert_eq!(after(2, ""), (1, true));
        assert_eq!(after(1, ""), (0, false));
        assert_eq!([1, 2].map(|sdc| probes.pass_over(target, SdcId(sdc), "denied", Instant::now())), [true, false]);
        assert!(probes.is_passed_over(target, SdcId(1)));
    }
}
