//! Volume backups in `pflex status`, `pflex why` and `pflex limits`.

use std::time::{Duration, Instant};

use pflex_common::{clock::wall_ms, display::format_ms};
use pflex_mdm_core::{
    health::{self, Code, Finding, Noun, ObjectState},
    planner::volume_backup::due,
    state::{
        Explanation, State,
        limits::{MAX_BACKUP_JOBS, MAX_BACKUP_SCHEDULES, MAX_BACKUP_TARGETS},
        model::{BackupRuns, BackupSchedule, BackupTarget, PolicyId},
    },
};

use super::{BackupService, messages::worker_names, review_pause};

/// How long a new leader waits for the workers before it reports them as not running.
const WORKER_GRACE: Duration = Duration::from_secs(10);

impl BackupService {
    /// Returns the warnings about backups, for `pflex status` and `pflex why`. With many volumes they may be as old as
    /// [`review_pause`].
    pub(in crate::api) fn backup_findings(&self) -> Vec<Finding> {
        let now_ms = wall_ms();
        let state = &self.mdm.read_local(State::clone);
        if let Some((_, findings)) = self.leading.reviewed().as_ref().filter(|it| it.0.elapsed() < review_pause(state))
        {
            return findings.clone();
        }
        let targets =
            state.backups().all_backup_targets().flat_map(|target| self.target_findings(state, target, now_ms));
        let schedules =
            state.backups().all_backup_schedules().filter_map(|it| self.schedule_finding(state, it, now_ms));
        let findings: Vec<_> = targets.chain(schedules).collect();
        *self.leading.reviewed() = (!review_pause(state).is_zero()).then(|| (Instant::now(), findings.clone()));
        findings
    }

    /// Returns why a target cannot be used now. Only the leader knows whether its workers run.
    pub(super) fn why_unusable(&self, state: &State, target: &BackupTarget) -> Option<String> {
        state.backups().backup_target_problem(target).or_else(|| {
            let has_waited = self.leading.leader_since().is_some_and(|since| since.elapsed() >= WORKER_GRACE);
            let is_down = has_waited && !target.workers.iter().any(|sdc| self.workers.is_alive(*sdc));
            is_down.then(|| no_worker_running(state, target))
        })
    }

    /// Like [`Self::why_unusable`], but includes an outage, during which jobs are still assigned and retried.
    pub(super) fn target_problem(&self, state: &State, target: &BackupTarget) -> Option<String> {
        let outage = || {
            let probes = self.leading.probes();
            let (sdc, why) = probes.failures(target.id).next().filter(|_| probes.first_working(target.id).is_none())?;
            Some(format!("it cannot be used: {why} (worker {})", state.sdc(sdc)?.name))
        };
        self.why_unusable(state, target).or_else(outage)
    }

    fn target_findings(&self, state: &State, target: &BackupTarget, now_ms: u64) -> Vec<Finding> {
        let warning = |why: String| Finding::warning(Code::BackupFailing, Noun::BackupTarget.named(&target.name), why);
        let mut findings: Vec<Finding> = self.target_problem(state, target).map(warning).into_iter().collect();
        findings.extend(self.observed_findings(state, target, now_ms));
        findings.extend(describe_damage(target).map(warning));
        if target.metadata_every_minutes != 0 {
            let overdue = due::is_metadata_overdue(target, now_ms).then(|| self.cause_of_delay(state, None, target));
            let why = describe_runs(&target.metadata, target.metadata_every_minutes, overdue, now_ms);
            findings.extend(why.map(|why| warning(format!("metadata backups {why}"))));
        }
        let failed =
            state.backups().all_volume_backups().filter(|row| row.target == target.id && !row.failure.is_empty());
        let failed: Vec<_> = failed.filter_map(|row| Some((&state.volume(row.volume)?.name, &row.failure))).collect();
        if let Some((name, failure)) = failed.first() {
            let others = if failed.len() > 1 { format!(" (one of {} volumes)", failed.len()) } else { String::new() };
            let why = format!(
                "the last backup of volume {name}{others} did not succeed: {failure}; run `pflex backup create {name}` again"
            );
            let related = failed.iter().map(|(name, _)| Noun::Volume.named(name)).collect();
            findings.push(Finding { related, ..warning(why) });
        }
        findings
    }

    fn observed_findings(&self, state: &State, target: &BackupTarget, now_ms: u64) -> Vec<Finding> {
        let probes = self.leading.probes();
        let workers = probes.failures(target.id).filter(|(sdc, _)| probes.is_passed_over(target.id, *sdc)).filter_map(
            |(sdc, why)| {
                let cause = format!("worker {} cannot use it, and gets no jobs: {why}", state.sdc(sdc)?.name);
                Some(Finding::warning(Code::BackupFailing, Noun::BackupTarget.named(&target.name), cause))
            },
        );
        let unknown = probes.inventory_failure(target.id).map(|why| {
            Finding::warning(
                Code::BackupFailing,
                Noun::BackupTarget.named(&target.name),
                format!("what it holds is not known: {why}"),
            )
        });
        let mut findings = Vec::from_iter(workers.chain(unknown));
        let inventory = probes.inventory(target.id);
        drop(probes);
        findings.extend(health::backups::findings(state, target, inventory.as_deref(), now_ms));
        findings
    }

    fn schedule_finding(&self, state: &State, schedule: &BackupSchedule, now_ms: u64) -> Option<Finding> {
        let policy = state.snapshots().policy(schedule.policy).filter(|policy| !policy.paused)?;
        let target = state.backups().backup_target(schedule.target)?;
        let overdue = due::is_overdue(state, schedule, policy, now_ms)
            .then(|| self.cause_of_delay(state, Some(policy.id), target));
        let why = describe_runs(&schedule.runs, schedule.interval_minutes(policy), overdue, now_ms)?;
        let warning = Finding::warning(
            Code::BackupFailing,
            Noun::BackupSchedule.named(&policy.name),
            format!("backups to {} {why}", target.name),
        );
        Some(Finding {
            related: vec![Noun::Schedule.named(&policy.name), Noun::BackupTarget.named(&target.name)],
            ..warning
        })
    }

    /// Returns why scheduled backups are late if none has failed. Without `policy` they are those of the metadata.
    fn cause_of_delay(&self, state: &State, policy: Option<PolicyId>, target: &BackupTarget) -> String {
        if self.target_problem(state, target).is_some() {
            format!("{} cannot be used", target.object())
        } else if state.backups().has_scheduled_backup(policy, target.id) {
            "a backup has not finished yet; see `pflex backup job list`".to_owned()
        } else if policy.is_some() {
            "no newer snapshots of all its volumes exist, or their backup was cancelled; see `pflex schedule list`"
                .to_owned()
        } else {
            "the last one was cancelled; run `pflex backup create --metadata`".to_owned()
        }
    }
}

/// Returns the `pflex why` explanation for `backup target NAME` or `backup schedule NAME`, before warnings are added.
pub(in crate::api) fn explain(state: &State, object: &str) -> Option<Explanation> {
    let object = object.trim();
    let (object, causes): (_, Vec<String>) = match object.strip_prefix("backup schedule ") {
        Some(name) => {
            let policy = state.snapshots().policy_by_name(name)?;
            let describe = |schedule: &BackupSchedule| {
                let every = format_ms(u64::from(schedule.interval_minutes(policy)) * 60_000);
                Some(format!("backs up to {} every {every}", state.backups().backup_target(schedule.target)?.name))
            };
            let own = state.backups().all_backup_schedules().filter(|schedule| schedule.policy == policy.id);
            (Noun::BackupSchedule.named(name), own.filter_map(describe).collect())
        }
        None => {
            let target = state.backups().all_backup_targets().find(|target| target.object() == object)?;
            let workers = worker_names(state, target).join(", ");
            let jobs = state.backups().backup_jobs_of(target.id).count();
            let what = format!("it is at {}; workers: {workers}; unfinished jobs: {jobs}", target.location.url);
            (Noun::BackupTarget.named(&target.name), vec![what])
        }
    };
    (!causes.is_empty()).then(|| Explanation::new(object, ObjectState::Ok, causes))
}

/// Returns the rows of `pflex limits`.
pub(in crate::api) fn limits(state: &State) -> [(&'static str, usize, usize); 3] {
    [
        ("backup targets", state.backups().all_backup_targets().len(), MAX_BACKUP_TARGETS),
        ("backup schedules", state.backups().all_backup_schedules().len(), MAX_BACKUP_SCHEDULES),
        ("unfinished backup jobs", state.backups().all_backup_jobs().len(), MAX_BACKUP_JOBS),
    ]
}

pub(super) fn no_worker_running(state: &State, target: &BackupTarget) -> String {
    format!(
        "none of its workers is running ({}); start or upgrade one of these clients, or name another with --worker",
        worker_names(state, target).join(", ")
    )
}

fn describe_damage(target: &BackupTarget) -> Option<String> {
    let (id, _) = target.damaged.last_key_value()?;
    let count = target.damaged.len();
    let others = if count > 1 { format!(" (one of {count})") } else { String::new() };
    Some(format!(
        "backup {id} is damaged{others}; make a new backup, verify the others of the same volumes, and run \
         `pflex backup delete {id}`"
    ))
}

/// Describes scheduled backups that fail or are overdue. `overdue` is the cause to give if none has failed.
fn describe_runs(runs: &BackupRuns, every_minutes: u32, overdue: Option<String>, now_ms: u64) -> Option<String> {
    let failure = Some(runs.failure.clone()).filter(|failure| !failure.is_empty());
    let Some(cause) = overdue else { return failure.map(|failure| format!("are failing: {failure}")) };
    let newest = match runs.newest_wall_ms {
        0 => "there is none yet".to_owned(),
        taken_ms => format!("the newest is {} old", format_ms(now_ms.saturating_sub(taken_ms))),
    };
    let every = format_ms(u64::from(every_minutes) * 60_000);
    Some(format!("are overdue ({newest}, and one is due every {every}): {}", failure.unwrap_or(cause)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_reported_at_once_and_explains_a_later_delay() {
        let mut runs = BackupRuns { newest_wall_ms: 1, ..BackupRuns::default() };
        let describe =
            |runs: &BackupRuns, overdue: bool| describe_runs(runs, 60, overdue.then(|| "slow".into()), 10_800_001);
        assert_eq!(describe(&runs, false), None);
        assert_eq!(describe(&runs, true).unwrap(), "are overdue (the newest is 3h old, and one is due every 1h): slow");
        runs.failure = "access denied".into();
        assert_eq!(describe(&runs, false).unwrap(), "are failing: access denied");
        assert!(describe(&runs, true).unwrap().ends_with("1h): access denied"));
    }
}
