//! `pflex schedule`: snapshots that the cluster takes, and deletes again, by itself.

use clap::Subcommand;
use pflex_common::clock::wall_ms;
use pflex_proto::pb::{
    AssignScheduleRequest, DeleteRequest, DeleteScheduleRequest, ListRequest, Schedule, SetScheduleRequest,
    snapshots_client::SnapshotsClient,
};

use super::{
    Target, Tool,
    complete::Of,
    names::{freshness, one, only},
    object::{self, Kind},
    view::ViewArgs,
};
use crate::{
    client::{Freshness, Session, ask, change},
    confirm::ConfirmArgs,
    error::Failure,
    output::{Record, Value},
    units::parse_duration,
};

#[derive(clap::Args, Debug)]
#[command(arg_required_else_help = true)]
pub(super) struct Args {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(subcommand)]
    pub(super) verb: Verb,
}

#[derive(Subcommand, Debug)]
pub(super) enum Verb {
    /// Make a schedule. `schedule assign` puts volumes on it.
    #[command(after_help = "Example:\n  pflex schedule create hourly --every 1h --keep 24,7,4")]
    Create {
        name: String,
        /// Whole minutes, like 15m, 1h or 1d.
        #[arg(long, value_name = "TIME", value_parser = parse_minutes)]
        every: u32,
        /// How many snapshots stay, by level. With 24,7 every 24th is of the second level, and 7 of those stay.
        #[arg(long, required = true, value_delimiter = ',', value_name = "N,...")]
        keep: Vec<u32>,
        /// Succeed if it exists already with these properties.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Change its interval or retention. Snapshots that are too many then go with the next one.
    #[command(after_help = "Example:\n  pflex schedule set hourly --keep 48")]
    Set {
        #[arg(add = Of::Schedules.candidates())]
        name: String,
        /// Whole minutes, like 15m, 1h or 1d.
        #[arg(long, value_name = "TIME", value_parser = parse_minutes, required_unless_present = "keep")]
        every: Option<u32>,
        /// How many snapshots stay, by level.
        #[arg(long, value_delimiter = ',', value_name = "N,...")]
        keep: Option<Vec<u32>>,
    },
    /// List the schedules.
    #[command(after_help = "Example:\n  pflex schedule list")]
    List {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Show one.
    #[command(after_help = "Example:\n  pflex schedule show hourly")]
    Show {
        #[arg(add = Of::Schedules.candidates())]
        name: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Put volumes on a schedule, in place of any other. All its volumes are taken at one point in time.
    #[command(after_help = "Example:\n  pflex schedule assign hourly db wal")]
    Assign {
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new(), add = Of::Schedules.candidates())]
        name: String,
        #[arg(required = true, add = Of::Volumes.candidates())]
        volumes: Vec<String>,
    },
    /// Take volumes off their schedule. Their snapshots stay.
    #[command(after_help = "Example:\n  pflex schedule unassign db")]
    Unassign {
        #[arg(required = true, add = Of::Volumes.candidates())]
        volumes: Vec<String>,
    },
    /// Remove one. Its snapshots stay.
    #[command(after_help = "Example:\n  pflex schedule delete hourly --yes")]
    Delete {
        #[arg(add = Of::Schedules.candidates())]
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(super) async fn run(verb: Verb, tool: &Tool) -> Result<(), Failure> {
    let session = tool.session()?;
    let changed = match verb {
        Verb::Create { name, every, keep, if_not_exists } => {
            let same = |now: Schedule| now.every_minutes == every && now.keep == keep;
            if !(if_not_exists && find(&session, &name).await.is_ok_and(same)) {
                let schedule = name.clone();
                let request =
                    SetScheduleRequest { request: None, schedule, every_minutes: every, keep, must_be_new: true };
                change!(session, &format!("create schedule {name}"), SnapshotsClient.set_schedule(request))?;
            }
            name
        }
        Verb::Set { name, every, keep } => {
            let now = find(&session, &name).await?;
            let (every_minutes, keep) = (every.unwrap_or(now.every_minutes), keep.unwrap_or(now.keep));
            let request = SetScheduleRequest { schedule: name.clone(), every_minutes, keep, ..Default::default() };
            change!(session, &format!("change schedule {name}"), SnapshotsClient.set_schedule(request))?;
            name
        }
        Verb::Assign { name, volumes } => {
            assign(&session, &name, volumes).await?;
            name
        }
        Verb::Unassign { volumes } => return assign(&session, "", volumes).await,
        Verb::List { view } => return object::list::<Schedules>(tool, &session, &view).await,
        Verb::Show { name, view } => return object::show::<Schedules>(tool, &session, &name, &view).await,
        Verb::Delete { name, confirm } => return object::remove::<Schedules>(&session, &name, confirm).await,
    };
    object::print::<Schedules>(tool, &session, &changed).await
}

async fn assign(session: &Session, schedule: &str, volumes: Vec<String>) -> Result<(), Failure> {
    for volume in volumes {
        let request = AssignScheduleRequest { request: None, volume: volume.clone(), schedule: schedule.to_owned() };
        change!(session, &format!("set the schedule of volume {volume}"), SnapshotsClient.assign_schedule(request))?;
        match schedule {
            "" => eprintln!("volume {volume} is on no schedule"),
            name => eprintln!("volume {volume} is on schedule {name}"),
        }
    }
    Ok(())
}

async fn find(session: &Session, name: &str) -> Result<Schedule, Failure> {
    let (what, fresh) = (format!("find schedule {name}"), Freshness::Linearizable);
    only(ask!(session, &what, fresh, SnapshotsClient.list_schedules(one(fresh, name)))?.schedules, "schedule", name)
}

struct Schedules;

impl Kind for Schedules {
    const NOUN: &'static str = "schedule";
    const NOUNS: &'static str = "schedules";
    const COMMAND: &'static str = "schedule";

    async fn records(session: &Session, what: &str, request: ListRequest) -> Result<Vec<Record>, Failure> {
        let fresh = freshness(&request);
        Ok(ask!(session, what, fresh, SnapshotsClient.list_schedules(request))?
            .schedules
            .into_iter()
            .map(record)
            .collect())
    }

    async fn remove(session: &Session, what: &str, request: DeleteRequest) -> Result<(), Failure> {
        let request = DeleteScheduleRequest { request: None, schedule: request.name };
        change!(session, what, SnapshotsClient.delete_schedule(request)).map(drop)
    }
}

fn record(schedule: Schedule) -> Record {
    let mut volumes: Vec<String> = schedule.volumes.into_values().collect();
    volumes.sort();
    Record::new(&schedule.name)
        .column("name", "NAME", &schedule.name)
        .wide("id", "ID", schedule.id)
        .column("every_minutes", "EVERY (MINUTES)", schedule.every_minutes)
        .column("keep", "KEEP", schedule.keep)
        .column("next_at", "NEXT", Value::Time(wall_ms() + schedule.next_in_ms))
        .column("volumes", "VOLUMES", volumes)
}

fn parse_minutes(text: &str) -> Result<u32, String> {
    let ms = parse_duration(text)?.as_millis();
    let minutes = u32::try_from(ms / 60_000).ok().filter(|_| ms.is_multiple_of(60_000));
    minutes.ok_or_else(|| "an interval is whole minutes, like 15m, 1h or 1d".to_owned())
}
