//! Actions that make a snapshot schedule back up to a target.

use pflex_admin::{backup::retention_warning, mdm_read};
use pflex_common::display::names::natural_order;
use pflex_proto::pb::{
    BackupRetention, BackupSchedule, ListRequest, RemoveBackupScheduleRequest, SetBackupScheduleRequest,
};

use super::{MINUTE_MS, TARGET, exact_duration, interval_minutes, target_choices, trimmed};
use crate::{
    cluster::Caller,
    web::{
        action::{
            Action, ActionError, ActionParams, Call, Done, Field, FieldKind, FormLocation, Prefill, Subject, field,
            optional,
            prefill::{Choice, Values},
        },
        lists::List,
    },
};

const LIST: FormLocation = FormLocation::List(List::BACKUP_SCHEDULES);
const SCHEDULE: Field = field("schedule", "Snapshot schedule", FieldKind::Existing);
const RULES: [&str; 4] = ["keep_last", "keep_daily", "keep_weekly", "keep_monthly"];

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "backup-schedules/set",
        LIST,
        "Schedule backups",
        "Backs up a schedule's snapshots. A backup stays if any rule keeps it. Empty fields are left unchanged.",
    )
    .admin()
    .fields(&[
        SCHEDULE,
        TARGET,
        optional("every", "Interval", FieldKind::Text).hint("Like 1d; 0 is each run of the schedule"),
        optional("keep_last", "Newest backups to keep", FieldKind::Number),
        optional("keep_daily", "Daily backups to keep", FieldKind::Number),
        optional("keep_weekly", "Weekly backups to keep", FieldKind::Number),
        optional("keep_monthly", "Monthly backups to keep", FieldKind::Number),
    ])
    .in_rows()
    .prefill(|subject| Box::pin(snapshot_schedules(subject)))
    .risk(|call| Box::pin(shorter_retention(call)))
    .run(|call| Box::pin(set(call))),
    Action::new(
        "backup-schedules/remove",
        LIST,
        "Stop scheduled backups",
        "The snapshot schedule and the existing backups are kept.",
    )
    .fields(&[SCHEDULE, TARGET])
    .destructive()
    .in_rows()
    .prefill(|subject| Box::pin(backup_schedules(subject)))
    .run(|call| Box::pin(remove(call))),
];

async fn snapshot_schedules(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    if subject.poll.offsite.targets.is_empty() {
        return Ok(Prefill::withheld());
    }
    let caller = &subject.viewer.caller;
    let schedules = mdm_read!(caller, Snapshots.list_schedules(ListRequest::default()))?.schedules;
    if schedules.is_empty() {
        return Ok(Prefill::blocked("Create a snapshot schedule first, under Volumes and then Schedules."));
    }
    let existing = list(caller).await?;
    // With several targets, the values of one must not be submitted for another.
    let choice = |name: String| Choice { present: present(find(&existing, &name, "")), ..Choice::named(name) };
    Ok(target_choices(subject).await?.entries("schedule", schedules.into_iter().map(|it| choice(it.name))))
}

fn present(schedule: Option<&BackupSchedule>) -> Values {
    let every = schedule.map(|it| exact_duration(u64::from(it.every_minutes) * MINUTE_MS));
    let counts = rules(schedule).map(|count| if count == 0 { String::new() } else { count.to_string() });
    RULES.into_iter().zip(counts).chain([("every", every.unwrap_or_default())]).collect()
}

async fn backup_schedules(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let mut names: Vec<_> = list(&subject.viewer.caller).await?.into_iter().map(|it| it.schedule).collect();
    names.sort_by(|a, b| natural_order(a, b));
    names.dedup();
    Ok(target_choices(subject).await?.choices("schedule", names))
}

async fn shorter_retention(Call { caller, params, .. }: Call<'_>) -> Option<String> {
    shortened(&list(caller).await.ok()?, params)
}

fn shortened(existing: &[BackupSchedule], params: &ActionParams) -> Option<String> {
    let old = find(existing, params.raw("schedule").trim(), params.raw("target").trim())?;
    let [last, daily, weekly, monthly] = new_rules(Some(old), params).ok()?;
    retention_warning(old, BackupRetention { last, daily, weekly, monthly })
}

async fn set(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let schedule = params.text("schedule")?;
    let target = trimmed(params, "target");
    let existing = list(caller).await?;
    let old = find(&existing, &schedule, &target);
    let [last, daily, weekly, monthly] = new_rules(old, params)?;
    let every_minutes = params.optional("every", interval_minutes)?.or(old.map(|old| old.every_minutes)).unwrap_or(0);
    let keep = Some(BackupRetention { last, daily, weekly, monthly });
    let request = SetBackupScheduleRequest { request: None, schedule, target, every_minutes, keep };
    let set = caller.set_backup_schedule(request).await?;
    let every = exact_duration(u64::from(set.every_minutes) * MINUTE_MS);
    Ok(Done::new(format!("Schedule {} backs up to target {} every {every}.", set.schedule, set.target)))
}

async fn remove(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let schedule = params.text("schedule")?;
    let target = trimmed(params, "target");
    let done = Done::new(format!("Schedule {schedule} no longer backs up to the target. Its backups are kept."));
    caller.remove_backup_schedule(RemoveBackupScheduleRequest { request: None, schedule, target }).await?;
    Ok(done)
}

async fn list(caller: &Caller) -> Result<Vec<BackupSchedule>, ActionError> {
    Ok(mdm_read!(caller, Backups.list_schedules(ListRequest::default()))?.schedules)
}

/// Returns the one backup schedule that matches; an empty `target` matches any.
fn find<'a>(all: &'a [BackupSchedule], schedule: &str, target: &str) -> Option<&'a BackupSchedule> {
    let mut found = all.iter().filter(|it| it.schedule == schedule && (target.is_empty() || it.target == target));
    found.next().filter(|_| found.next().is_none())
}

/// Returns the counts in the order of [`RULES`].
fn rules(schedule: Option<&BackupSchedule>) -> [u32; 4] {
    let keep = schedule.and_then(|schedule| schedule.keep).unwrap_or_default();
    [keep.last, keep.daily, keep.weekly, keep.monthly]
}

fn new_rules(old: Option<&BackupSchedule>, params: &ActionParams) -> Result<[u32; 4], ActionError> {
    let mut counts = rules(old);
    for (count, name) in counts.iter_mut().zip(RULES) {
        *count = params.optional(name, ActionParams::number)?.unwrap_or(*count);
    }
    if counts == [0; 4] {
        let message = "give at least one of `keep_last`, `keep_daily`, `keep_weekly` and `keep_monthly`";
        return Err(ActionError::worded("keep_last", message, "give at least one number of backups to keep"));
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn omitted_rules_stay_and_a_shorter_retention_is_a_risk() {
        let schedule = |target: &str, daily| BackupSchedule {
            schedule: "s".into(),
            target: target.into(),
            keep: Some(BackupRetention { last: 2, daily, ..Default::default() }),
            ..Default::default()
        };
        let existing = [schedule("near", 3), schedule("far", 30)];
        let week =
            |target| ActionParams::from_json(json!({"schedule": "s", "target": target, "keep_daily": 7})).unwrap();
        assert_eq!(new_rules(find(&existing, "s", "near"), &week("near")).unwrap(), [2, 7, 0, 0]);
        assert_eq!(shortened(&existing, &week("near")), None);
        assert!(shortened(&existing, &week("far")).unwrap().ends_with("from target far"));
        assert_eq!(present(find(&existing, "s", ""))["keep_daily"], "", "the two targets differ");
        assert!(new_rules(None, &ActionParams::default()).is_err());
    }
}
