//! `pflex event`: the cluster's audit log. Each committed change is one event, with its time and author.

use clap::{Subcommand, ValueEnum};
use pflex_common::{clock::wall_ms, display::names::kind_in_name, input::Since};
use pflex_proto::pb::{Event, ListEventsRequest};

use crate::{
    base::{error::Failure, units::parse_since},
    cli::{env::CommandEnv, shared::view::ViewArgs},
    output::{Document, Record, Value},
};

#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Severity {
    /// All events.
    Info,
    /// Warnings, such as a server going down, and critical events.
    Warning,
    /// Only events that make data unavailable.
    Critical,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// List the most recent events, oldest first.
    #[command(after_help = "Example:\n  pflex event list --since 1h --severity warning")]
    List {
        /// Only events since this time: a duration like 10min or 1d12h, or a UTC date like 2026-03-01 or
        /// 2026-03-01T14:30.
        #[arg(long, value_parser = parse_since, value_name = "TIME")]
        since: Option<Since>,
        /// Only events before this time, given as for --since.
        #[arg(long, value_parser = parse_since, value_name = "TIME")]
        until: Option<Since>,
        /// Only events before this revision, for the page before.
        #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
        before: Option<u64>,
        /// Only events of this object, like `db`, `volume db` or `device 3`. It may have been deleted.
        #[arg(long, value_name = "OBJECT")]
        object: Option<String>,
        /// Minimum severity.
        #[arg(long, value_enum, default_value_t = Severity::Info)]
        severity: Severity,
        /// Maximum number of events to list.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
        limit: u32,
        #[command(flatten)]
        view: ViewArgs,
    },
}

pub(crate) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let Verb::List { since, until, before, object, severity, limit, view } = verb;
    view.show(env, async || {
        let fresh = view.freshness();
        let request = ListEventsRequest {
            stale: fresh.is_stale(),
            since_ms: since.map_or(0, |since| since.resolve(wall_ms())),
            until_ms: until.map_or(0, |until| until.resolve(wall_ms()).max(1)),
            before_revision: before.unwrap_or(0),
            object: object.as_deref().map(stored_object).unwrap_or_default(),
            least_severity: severity.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default(),
            limit,
            ..ListEventsRequest::default()
        };
        let reply = session.admin(fresh).await?.events(request).await.map_err(session.failed("list events"))?;
        if let Some(oldest) = reply.events.first().filter(|_| reply.more) {
            eprintln!(
                "older events match too; --limit shows more of them, and --before {} the page before",
                oldest.revision
            );
        }
        Ok(Document::List("events", reply.events.iter().map(record).collect()))
    })
    .await
}

/// Puts back the kind that a table leaves out: events are stored under `sds sds1` and `device 3 of sds sds1`.
fn stored_object(shown: &str) -> String {
    let (before, name) = shown.split_at(shown.rfind(" of ").map_or(0, |at| at + " of ".len()));
    kind_in_name(name).map_or_else(|| shown.to_owned(), |kind| format!("{before}{kind} {name}"))
}

fn record(event: &Event) -> Record {
    Record::new(event.revision)
        .column("at", "AT", Value::Time(event.at_ms))
        .column("severity", "SEVERITY", &event.severity)
        .column("object", "OBJECT", &event.object)
        .column("what", "WHAT", &event.what)
        .wide("kind", "KIND", &event.kind)
        .column("who", "WHO", &event.who)
        .wide("revision", "REVISION", event.revision)
        .project(&event.project)
        .hidden("log_time_log_ms", event.log_time_ms)
}
