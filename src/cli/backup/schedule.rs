//! `pflex backup schedule`: automatic backups of a snapshot schedule's snapshots, with a retention of their own.

use clap::Subcommand;
use pflex_admin::{Admin, backup::retention_warning, mdm_read};
use pflex_common::clock::wall_ms;
use pflex_proto::pb::{BackupRetention, BackupSchedule, RemoveBackupScheduleRequest, SetBackupScheduleRequest};

use super::TargetChoice;
use crate::{
    base::{error::Failure, units::parse_minutes_or_zero},
    cli::{
        env::CommandEnv,
        help::name_completion::NameKind,
        shared::{transfer_fields as fields, view::ViewArgs},
    },
    connection::{
        lists::{expect_one, list_all},
        session::{Freshness, Session},
    },
    output::{Document, Record, Value},
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

/// The retention of a new backup schedule for which no rule is given.
const DEFAULT_RETENTION: BackupRetention = BackupRetention { last: 7, daily: 0, weekly: 0, monthly: 0 };

#[derive(Subcommand, Debug)]
pub(in crate::cli) enum Verb {
    /// Back up the volumes of a snapshot schedule, or change the given settings. A backup stays if any rule keeps it.
    #[command(after_help = "Example:\n  pflex backup schedule set hourly --every 1d --keep-daily 7 --keep-monthly 12")]
    Set {
        /// A snapshot schedule, from `pflex schedule create`.
        #[arg(add = NameKind::Schedules.candidates())]
        schedule: String,
        #[command(flatten)]
        target: TargetChoice,
        /// The interval, like 6h or 1d; 0 for every run of the snapshot schedule [default: 0].
        #[arg(long, value_name = "TIME", value_parser = parse_minutes_or_zero)]
        every: Option<u32>,
        #[command(flatten)]
        keep: RetentionArgs,
    },
    /// List the backup schedules.
    #[command(after_help = "Example:\n  pflex backup schedule list")]
    List(ViewArgs),
    /// Stop backing up a schedule. The snapshot schedule and the backups are kept.
    #[command(after_help = "Example:\n  pflex backup schedule remove hourly")]
    Remove {
        #[arg(add = NameKind::Schedules.candidates())]
        schedule: String,
        #[command(flatten)]
        target: TargetChoice,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(clap::Args, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::cli) struct RetentionArgs {
    /// Keep the newest N backups [default without other rules: 7].
    #[arg(long = "keep-last", value_name = "N")]
    last: Option<u32>,
    /// Keep the newest backup of each of N days, in UTC.
    #[arg(long = "keep-daily", value_name = "N")]
    daily: Option<u32>,
    /// Keep the newest backup of each of N weeks.
    #[arg(long = "keep-weekly", value_name = "N")]
    weekly: Option<u32>,
    /// Keep the newest backup of each of N months.
    #[arg(long = "keep-monthly", value_name = "N")]
    monthly: Option<u32>,
}

impl RetentionArgs {
    /// Rules that are not given stay, so that adding one never deletes backups.
    fn apply_to(self, old: Option<BackupRetention>) -> BackupRetention {
        let old = old.or((self == Self::default()).then_some(DEFAULT_RETENTION)).unwrap_or_default();
        BackupRetention {
            last: self.last.unwrap_or(old.last),
            daily: self.daily.unwrap_or(old.daily),
            weekly: self.weekly.unwrap_or(old.weekly),
            monthly: self.monthly.unwrap_or(old.monthly),
        }
    }
}

pub(super) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::Set { schedule, target: TargetChoice { target }, every, keep } => {
            let what = format!("set backup schedule {schedule}");
            let old = matching(&session, &schedule, &target).await?.into_iter().next().unwrap_or_default();
            let every_minutes = every.unwrap_or(old.every_minutes);
            let keep = keep.apply_to(old.keep);
            let request = SetBackupScheduleRequest { request: None, schedule, target, every_minutes, keep: Some(keep) };
            let set = session.change(&what, Admin::set_backup_schedule, request).await?;
            if let Some(warning) = retention_warning(&old, keep) {
                eprintln!("warning: {warning}");
            }
            env.print(&Document::One(record(&set)))
        }
        Verb::List(view) => {
            let list = async || {
                let schedules = fetch(&session, view.freshness()).await?;
                Ok(Document::List("backup schedules", schedules.iter().map(record).collect()))
            };
            view.show(env, list).await
        }
        Verb::Remove { schedule, target: TargetChoice { target }, confirm } => {
            let what = format!("remove backup schedule {schedule}");
            expect_one(matching(&session, &schedule, &target).await?, "backup schedule", &schedule)?;
            let request = RemoveBackupScheduleRequest { request: None, schedule: schedule.clone(), target };
            let remove = async |session: &Session| session.change(&what, Admin::remove_backup_schedule, request).await;
            // No data is deleted, so no confirmation is needed.
            if run_confirmed(&session, ConfirmArgs { yes: true, ..confirm }, &what, &schedule, remove).await?.is_some()
            {
                eprintln!("schedule {schedule} is no longer backed up; its backups are kept");
            }
            Ok(())
        }
    }
}

/// The backup schedules of a snapshot schedule, in `target` or, if that is empty, in any target.
async fn matching(session: &Session, schedule: &str, target: &str) -> Result<Vec<BackupSchedule>, Failure> {
    let mut schedules = fetch(session, Freshness::Linearizable).await?;
    schedules.retain(|it| it.schedule == schedule && (target.is_empty() || it.target == target));
    Ok(schedules)
}

async fn fetch(session: &Session, fresh: Freshness) -> Result<Vec<BackupSchedule>, Failure> {
    Ok(mdm_read!(session, "list backup schedules", fresh, Backups.list_schedules(list_all(fresh)))?.schedules)
}

fn record(schedule: &BackupSchedule) -> Record {
    let keep = schedule.keep.unwrap_or_default();
    let rules = [("last", keep.last), ("daily", keep.daily), ("weekly", keep.weekly), ("monthly", keep.monthly)];
    let label = rules.iter().filter(|(_, count)| *count > 0).map(|(rule, count)| format!("{count} {rule}"));
    let keep = Value::Object(rules.map(|(rule, count)| (rule, count.into())).into());
    let age = (schedule.newest_at_ms > 0).then(|| wall_ms().saturating_sub(schedule.newest_at_ms));
    Record::named(&schedule.schedule)
        .column("schedule", "SCHEDULE", &schedule.schedule)
        .column("target", "TARGET", &schedule.target)
        .column("every_minutes", "EVERY", fields::minutes(schedule.every_minutes))
        .column("keep", "KEEP", keep.labelled(label.collect::<Vec<_>>().join(", ")))
        .detail("newest_at", "NEWEST", fields::time(schedule.newest_at_ms))
        .column("age_ms", "AGE", fields::duration(age))
        .column("overdue", "OVERDUE", schedule.overdue)
        .column("problem", "PROBLEM", fields::text(&schedule.problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_rule_keeps_the_others_and_the_default_applies_only_without_any() {
        let daily = RetentionArgs { daily: Some(3), ..Default::default() };
        let none = RetentionArgs::default();
        let monthly = BackupRetention { monthly: 12, ..Default::default() };
        assert_eq!(daily.apply_to(Some(monthly)), BackupRetention { daily: 3, ..monthly });
        assert_eq!(daily.apply_to(None), BackupRetention { daily: 3, ..Default::default() });
        assert_eq!(none.apply_to(Some(monthly)), monthly);
        assert_eq!(none.apply_to(None), DEFAULT_RETENTION);
    }
}
