//! `pflex schedule`: manages schedules by which the cluster takes and expires snapshots automatically.

use std::io::{self, IsTerminal as _};

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_common::{clock::wall_ms, display::format_ms};
use pflex_mdm_core::state::model;
use pflex_proto::pb::{
    AssignScheduleRequest, Calendar, ChangeScheduleRequest, DeleteRequest, DeleteScheduleRequest, EntityKind,
    ListRequest, Schedule, SchedulePreview, SetScheduleRequest,
};

use crate::{
    base::{
        error::{Exit, Failure},
        units::parse_minutes,
    },
    cli::{
        env::CommandEnv,
        help::name_completion::NameKind,
        shared::{
            label_selector::ListArgs,
            verbs::{self, ObjectKind},
            view::ViewArgs,
        },
    },
    connection::{
        lists::{expect_one, freshness, list_named},
        session::{Freshness, Session},
    },
    output::{Record, Value},
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

const DAY_MINUTES: u32 = 24 * 60;
const FRESH: Freshness = Freshness::Linearizable;

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// Create a snapshot schedule. Add volumes to it with `schedule assign`.
    #[command(after_help = "Examples:\n  pflex schedule create hourly --every 1h --keep 24,7,4\n  \
                            pflex schedule create nightly --at 02:30 --on mon-fri --timezone Europe/Berlin --keep 10")]
    Create {
        name: String,
        /// Interval in whole minutes, like 15m, 1h or 1d [default with --at or --on: 1d].
        #[arg(long, value_name = "TIME", value_parser = parse_minutes, required_unless_present_any = ["at", "on"])]
        every: Option<u32>,
        #[command(flatten)]
        calendar: CalendarArgs,
        /// Snapshots to keep per retention level. With 24,7, every 24th moves to the second level, which keeps 7.
        #[arg(long, required = true, value_delimiter = ',', value_name = "N,...")]
        keep: Vec<u32>,
        /// Succeed if the schedule already exists with these properties.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Change a schedule's interval, time or retention. Lists any snapshots that this deletes, and asks at a terminal.
    #[command(after_help = "Example:\n  pflex schedule set hourly --keep 48")]
    Set {
        #[arg(add = NameKind::Schedules.candidates())]
        name: String,
        /// Interval in whole minutes, like 15m, 1h or 1d.
        #[arg(long, value_name = "TIME", value_parser = parse_minutes)]
        #[arg(required_unless_present_any = ["keep", "at", "on", "timezone", "any_time"])]
        every: Option<u32>,
        #[command(flatten)]
        calendar: CalendarArgs,
        /// Remove the schedule's time of day, weekdays and time zone.
        #[arg(long, conflicts_with_all = ["at", "on", "timezone"])]
        any_time: bool,
        /// Snapshots to keep per retention level.
        #[arg(long, value_delimiter = ',', value_name = "N,...")]
        keep: Option<Vec<u32>>,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// List the schedules.
    #[command(after_help = "Example:\n  pflex schedule list")]
    List {
        #[command(flatten)]
        view: ListArgs,
    },
    /// Show a schedule.
    #[command(after_help = "Example:\n  pflex schedule show hourly")]
    Show {
        #[arg(add = NameKind::Schedules.candidates())]
        name: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Rename a schedule. Existing snapshots keep their names.
    #[command(after_help = "Example:\n  pflex schedule rename hourly databases")]
    Rename {
        #[arg(add = NameKind::Schedules.candidates())]
        name: String,
        new_name: String,
    },
    /// Pause a schedule: it neither takes nor deletes snapshots until `resume`.
    #[command(after_help = "Example:\n  pflex schedule pause hourly")]
    Pause {
        #[arg(add = NameKind::Schedules.candidates())]
        name: String,
    },
    /// Resume a paused schedule.
    #[command(after_help = "Example:\n  pflex schedule resume hourly")]
    Resume {
        #[arg(add = NameKind::Schedules.candidates())]
        name: String,
    },
    /// Protect a schedule's future snapshots from deletion until they expire. This cannot be undone.
    #[command(after_help = "Example:\n  pflex schedule secure nightly --yes")]
    Secure {
        #[arg(add = NameKind::Schedules.candidates())]
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Assign volumes to a schedule, replacing their current one. All its volumes are snapshotted at the same instant.
    #[command(after_help = "Example:\n  pflex schedule assign hourly db wal")]
    Assign {
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new(), add = NameKind::Schedules.candidates())]
        name: String,
        #[arg(required = true, add = NameKind::Volumes.candidates())]
        volumes: Vec<String>,
    },
    /// Remove volumes from their schedule. Their snapshots are kept.
    #[command(after_help = "Example:\n  pflex schedule unassign db")]
    Unassign {
        #[arg(required = true, add = NameKind::Volumes.candidates())]
        volumes: Vec<String>,
    },
    /// Delete a schedule. Its snapshots are kept.
    #[command(after_help = "Example:\n  pflex schedule delete hourly --yes")]
    Delete {
        #[arg(add = NameKind::Schedules.candidates())]
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(clap::Args, Debug)]
pub(crate) struct CalendarArgs {
    /// The time of day. Intervals shorter than a day are aligned to it.
    #[arg(long, value_name = "HH:MM")]
    at: Option<String>,
    /// Only on these weekdays, like sun, mon,thu or mon-fri.
    #[arg(long, value_name = "DAYS")]
    on: Option<String>,
    /// The time zone of --at and --on, like Europe/Berlin [default: UTC].
    #[arg(long, alias = "time-zone", value_name = "ZONE")]
    timezone: Option<String>,
}

impl CalendarArgs {
    /// Applies the given `--at`, `--on` and `--timezone` to a schedule's `old` calendar, and normalizes the result as
    /// the MDM does. `None` if none was given.
    fn merge_into(self, old: Option<Calendar>) -> Result<Option<Calendar>, Failure> {
        let Self { at, on, timezone } = self;
        let old = old.unwrap_or_default();
        if at.is_none() && on.is_none() && timezone.is_none() {
            return Ok(None);
        }
        let at = at.unwrap_or(old.at);
        let on = on.unwrap_or(old.on);
        let zone = timezone.unwrap_or(old.time_zone);
        let new = model::Calendar::parse(&at, &on, &zone).map_err(|why| Failure::new(Exit::Usage, why))?;
        Ok(Some(Calendar { at: new.at(), on: new.on(), time_zone: new.time_zone }))
    }
}

pub(crate) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let changed = match verb {
        Verb::Create { name, every, calendar, keep, if_not_exists } => {
            let every_minutes = every.unwrap_or(DAY_MINUTES);
            let calendar = calendar.merge_into(None)?;
            let same =
                |now: Schedule| now.every_minutes == every_minutes && now.keep == keep && now.calendar == calendar;
            if !(if_not_exists && find(&session, &name).await.is_ok_and(same)) {
                let what = format!("create schedule {name}");
                let schedule = name.clone();
                let request = SetScheduleRequest { schedule, every_minutes, keep, calendar, ..Default::default() };
                session.change(&what, Admin::create_schedule, request).await?;
            }
            name
        }
        Verb::Set { name, every, calendar, any_time, keep, confirm } => {
            let now = find(&session, &name).await?;
            let request = SetScheduleRequest {
                schedule: name.clone(),
                every_minutes: every.unwrap_or(now.every_minutes),
                keep: keep.unwrap_or_else(|| now.keep.clone()),
                remove_calendar: any_time && now.calendar.is_some(),
                calendar: calendar.merge_into(now.calendar.clone())?,
                ..Default::default()
            };
            if !set(&session, &now, request, confirm).await? {
                return Ok(());
            }
            name
        }
        Verb::Rename { name, new_name } => {
            change(&session, "rename", &name, |request| request.new_name = Some(new_name)).await?
        }
        Verb::Pause { name } => change(&session, "pause", &name, |request| request.paused = Some(true)).await?,
        Verb::Resume { name } => change(&session, "resume", &name, |request| request.paused = Some(false)).await?,
        Verb::Secure { name, confirm } => {
            find(&session, &name).await?;
            let action =
                format!("secure schedule {name} permanently, so that its new snapshots cannot be deleted early");
            let secure = async |session: &Session| change(session, "secure", &name, |it| it.secure = Some(true)).await;
            let Some(name) = run_confirmed(&session, confirm, &action, &name, secure).await? else { return Ok(()) };
            name
        }
        Verb::Assign { name, volumes } => {
            assign(&session, &name, volumes).await?;
            name
        }
        Verb::Unassign { volumes } => return assign(&session, "", volumes).await,
        Verb::List { view } => return verbs::list::<Schedules>(env, &session, &view).await,
        Verb::Show { name, view } => return verbs::show::<Schedules>(env, &session, &name, &view).await,
        Verb::Delete { name, confirm } => {
            return verbs::remove::<Schedules>(&session, &name, confirm).await;
        }
    };
    verbs::print::<Schedules>(env, &session, &changed).await
}

/// Sends the change that `fill` describes, and returns the schedule's name afterwards.
async fn change(
    session: &Session,
    verb: &str,
    name: &str,
    fill: impl FnOnce(&mut ChangeScheduleRequest),
) -> Result<String, Failure> {
    let mut request = ChangeScheduleRequest { schedule: name.to_owned(), ..Default::default() };
    fill(&mut request);
    Ok(session.change(&format!("{verb} schedule {name}"), Admin::change_schedule, request).await?.name)
}

/// Changes a snapshot schedule and returns whether it did. Only a change that deletes snapshots must be confirmed.
async fn set(
    session: &Session,
    now: &Schedule,
    request: SetScheduleRequest,
    mut args: ConfirmArgs,
) -> Result<bool, Failure> {
    let what = format!("change schedule {}", now.name);
    let plan = session.run(&what, async |admin| admin.plan_schedule(request).await).await?;
    let action = match &plan.preview {
        SchedulePreview { deleted_snapshots, deleted_count: count @ 1.. } => {
            eprintln!(
                "these snapshots will be deleted when the next ones have been taken, unless mapped or protected:"
            );
            deleted_snapshots.iter().for_each(|name| eprintln!("  {name}"));
            if let more @ 1.. = count.saturating_sub(deleted_snapshots.len() as u64) {
                eprintln!("  and {more} more");
            }
            // For compatibility, scripts may lower the retention without `--yes`; the affected snapshots are only
            // listed.
            args.yes |= !(io::stdin().is_terminal() && io::stderr().is_terminal());
            format!("{what} and delete {count} of its snapshots")
        }
        SchedulePreview { .. } => {
            args.yes = true;
            what.clone()
        }
    };
    let set = async |session: &Session| session.change(&what, Admin::set_schedule, plan).await;
    Ok(run_confirmed(session, args, &action, &now.name, set).await?.is_some())
}

async fn assign(session: &Session, schedule: &str, volumes: Vec<String>) -> Result<(), Failure> {
    for volume in volumes {
        let request = AssignScheduleRequest { request: None, volume: volume.clone(), schedule: schedule.to_owned() };
        session.change(&format!("set the schedule of volume {volume}"), Admin::assign_schedule, request).await?;
        match schedule {
            "" => eprintln!("volume {volume} is on no schedule"),
            name => eprintln!("volume {volume} is on schedule {name}"),
        }
    }
    Ok(())
}

async fn find(session: &Session, name: &str) -> Result<Schedule, Failure> {
    let what = format!("find schedule {name}");
    expect_one(
        mdm_read!(session, &what, FRESH, Snapshots.list_schedules(list_named(FRESH, name)))?.schedules,
        "schedule",
        name,
    )
}

struct Schedules;

impl ObjectKind for Schedules {
    const ENTITY: EntityKind = EntityKind::Schedule;
    const NOUN: &'static str = "schedule";
    const PLURAL: &'static str = "schedules";
    const COMMAND: &'static str = "schedule";

    async fn records(session: &Session, what: &str, request: ListRequest) -> Result<Vec<Record>, Failure> {
        let fresh = freshness(&request);
        Ok(mdm_read!(session, what, fresh, Snapshots.list_schedules(request))?
            .schedules
            .into_iter()
            .map(record)
            .collect())
    }

    async fn remove(session: &Session, what: &str, request: DeleteRequest) -> Result<(), Failure> {
        let request = DeleteScheduleRequest { request: None, schedule: request.name };
        session.change(what, Admin::delete_schedule, request).await.map(drop)
    }
}

fn record(schedule: Schedule) -> Record {
    let mut volumes: Vec<String> = schedule.volumes.into_values().collect();
    volumes.sort();
    let Calendar { at, on, time_zone } = schedule.calendar.unwrap_or_default();
    let unless_empty = |text: String| Some(text).filter(|text| !text.is_empty());
    let state = match (schedule.paused, schedule.failure.is_empty()) {
        (true, _) => "paused",
        (false, true) => "ok",
        (false, false) => "failing",
    };
    let every = Value::from(schedule.every_minutes).labelled(format_ms(u64::from(schedule.every_minutes) * 60_000));
    // The reply's travel time would show as changing milliseconds.
    let next_ms = (wall_ms() + schedule.next_in_ms + 500) / 1_000 * 1_000;
    Record::named(&schedule.name)
        .column("name", "NAME", &schedule.name)
        .wide("id", "ID", schedule.id)
        .project(&schedule.project)
        .column("every_minutes", "EVERY", every)
        .column("keep", "KEEP", schedule.keep)
        .column("next_at", "NEXT", (!schedule.paused).then_some(Value::Time(next_ms)))
        .column("volumes", "VOLUMES", Value::names(volumes))
        .column("at", "AT", unless_empty(at))
        .column("on", "ON", unless_empty(on))
        .column("time_zone", "TIME ZONE", unless_empty(time_zone))
        .column("state", "STATE", state)
        .detail("failure", "FAILURE", unless_empty(schedule.failure))
        .hidden("paused", schedule.paused)
        .column("secure", "SECURE", schedule.secure)
}
