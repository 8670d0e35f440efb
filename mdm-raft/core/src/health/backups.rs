//! Whether each volume has the backup that it should have, by what its target holds (safety rule S34).

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::display::format_ms;
use pflex_proto::{
    ids::{Revision, VolumeId},
    pb,
};

use super::{Code, Finding, Gap, Noun, Object, Severity, unprotected};
use crate::{
    planner::{
        schedules::{RunHistory, retention},
        volume_backup::due::allowed_age_ms,
    },
    state::{
        State,
        model::{BackupJobKind, BackupJobResult, BackupSchedule, BackupTarget, Policy, Volume},
    },
};

/// A worker's inventory of a target, and the revision at which it was asked for.
pub type Inventory = (Revision, pb::Inventory);

/// The id and the time of each volume's newest good backup.
pub type Held<'a> = BTreeMap<VolumeId, (&'a str, u64)>;

/// Returns what a target holds of one volume, or of all. The cluster's own records count only where they are newer than
/// the inventory.
pub fn held<'a>(
    state: &'a State,
    target: &BackupTarget,
    inventory: Option<&'a Inventory>,
    only: Option<VolumeId>,
) -> Held<'a> {
    let listed = inventory.iter().flat_map(|(_, it)| &it.backups);
    let mut held: Held<'a> = listed
        .flat_map(|it| it.volume_ids.iter().map(|id| (VolumeId(*id), (it.id.as_str(), it.taken_at_ms))))
        .filter(|(id, _)| only.is_none_or(|only| only == *id))
        .collect();
    let since = |kind| -> BTreeSet<&str> {
        let jobs = state
            .backups()
            .finished_backup_jobs()
            .filter(|job| inventory.is_some_and(|(asked, _)| job.revision > *asked));
        jobs.filter(|job| job.kind == kind && job.result == BackupJobResult::Succeeded)
            .map(|job| job.backup.as_str())
            .collect()
    };
    let made = since(BackupJobKind::Backup);
    let deleted = since(BackupJobKind::Delete);
    held.retain(|_, (id, _)| !deleted.contains(id) && !target.damaged.contains_key(*id));
    let rows: Vec<_> = match only {
        Some(volume) => state.backups().backups_of_volume(volume).collect(),
        None => state.backups().all_volume_backups().collect(),
    };
    for row in rows.into_iter().filter(|row| row.target == target.id) {
        let newest = row.newest.iter().filter(|it| inventory.is_none() || made.contains(it.base.backup.as_str()));
        held.extend(newest.map(|it| (row.volume, (it.base.backup.as_str(), it.taken_wall_ms))));
    }
    held
}

pub fn findings(state: &State, target: &BackupTarget, inventory: Option<&Inventory>, wall_ms: u64) -> Vec<Finding> {
    let held = held(state, target, inventory, None);
    let object = Noun::BackupTarget.named(&target.name);
    let problems = inventory.iter().flat_map(|(_, it)| it.problems.clone()).chain(failed_verification(state, target));
    let mut found: Vec<_> = problems.map(|why| Finding::warning(Code::BackupFailing, &object, why)).collect();
    let vanished =
        state.backups().all_volume_backups().filter(|row| row.target == target.id && !held.contains_key(&row.volume));
    let vanished = vanished.filter_map(|row| {
        let volume = state.volume(row.volume)?;
        let id = &row.newest.as_ref()?.base.backup;
        let cause = format!("has no good backup any more: {id} is missing or damaged");
        Some(Gap { volume, severity: Severity::Warning, cause, remedy: back_up(volume, target) })
    });
    found.extend(unprotected(&object, &vanished.collect::<Vec<_>>()));
    if target.metadata.is_retention_held && target.metadata_every_minutes != 0 {
        found.push(retention_held(
            &object,
            &format!("target set {} --metadata-keep {}", target.name, target.metadata_keep),
        ));
    }
    for schedule in state.backups().all_backup_schedules().filter(|schedule| schedule.target == target.id) {
        let Some(policy) = state.snapshots().policy(schedule.policy) else { continue };
        let object = Noun::BackupSchedule.named(&policy.name);
        found.extend(unprotected(&object, &gaps(state, (schedule, policy, target), &held, wall_ms)));
        if schedule.runs.is_retention_held {
            found.push(retention_held(&object, &format!("schedule set {} --target {}", policy.name, target.name)));
        }
    }
    found
}

fn gaps<'a>(
    state: &'a State,
    (schedule, policy, target): (&BackupSchedule, &Policy, &BackupTarget),
    held: &Held<'_>,
    wall_ms: u64,
) -> Vec<Gap<'a>> {
    let allowed_ms = allowed_age_ms(schedule, policy);
    let history = RunHistory::load(state, policy);
    let gap = |volume: &'a Volume| {
        let cause = match held.get(&volume.id) {
            Some((_, taken_ms)) if wall_ms.abs_diff(*taken_ms) <= allowed_ms => return None,
            Some((_, taken_ms)) if *taken_ms > wall_ms => {
                format!("has only backups from the future in {}", target.name)
            }
            Some((_, taken_ms)) => format!(
                "was last backed up to {} {} ago",
                target.name,
                format_ms((wall_ms - taken_ms) / 60_000 * 60_000)
            ),
            None => format!("has no good backup in {}", target.name),
        };
        let obstacle = state.snapshots().snapshot_obstacle(volume, &policy.name).filter(|it| it.is_persistent);
        let was_due = || {
            let mut recorded = state
                .backups()
                .backups_of_volume(volume.id)
                .filter(|row| row.target == target.id)
                .flat_map(|row| &row.newest);
            schedule.runs.is_overdue(wall_ms, allowed_ms)
                || recorded.any(|newest| newest.base.schedule == schedule.label)
                || retention::retained(state, policy, &history, volume).iter().any(|it| it.number <= schedule.last_run)
        };
        let (severity, remedy) = match obstacle {
            _ if policy.paused => (Severity::Info, format!("run `pflex schedule resume {}`", policy.name)),
            Some(obstacle) => (Severity::Warning, obstacle.why),
            None if was_due() => (Severity::Warning, back_up(volume, target)),
            None => (Severity::Info, format!("wait for its schedule, or {}", back_up(volume, target))),
        };
        Some(Gap { volume, severity, cause, remedy })
    };
    state.snapshots().volumes_on_policy(policy.id).filter_map(gap).collect()
}

/// Damage has a finding of its own, and a backup that has been replaced needs none.
fn failed_verification(state: &State, target: &BackupTarget) -> Option<String> {
    let jobs = state
        .backups()
        .finished_backup_jobs()
        .filter(|job| job.kind == BackupJobKind::Verify && job.target == target.name);
    let last: BTreeMap<_, _> =
        jobs.filter(|_| target.verify_every_minutes != 0).map(|job| (&job.backup, &job.result)).collect();
    let newest = state.backups().all_volume_backups().flat_map(|row| &row.newest).map(|it| &it.base.backup);
    newest.filter(|id| !target.damaged.contains_key(*id)).find_map(|id| {
        let BackupJobResult::Failed(why) = last.get(id)? else { return None };
        Some(format!("backup {id} could not be verified: {why}"))
    })
}

fn back_up(volume: &Volume, target: &BackupTarget) -> String {
    format!("run `pflex backup create {} --target {}`", volume.name, target.name)
}

fn retention_held(object: &Object, command: &str) -> Finding {
    Finding::warning(
        Code::RetentionHeld,
        object,
        "it was restored with the MDMs and may be outdated, so no backup expires",
    )
    .with_remedy(format!("check what it backs up and keeps, and run `pflex backup {command}`"))
}
