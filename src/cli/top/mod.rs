//! `pflex top`: live IOPS, bandwidth and latency, under the cluster's health and running jobs.
//!
//! The MDMs are polled independently of the servers and clients, so IO is still shown while the MDMs have no leader.
//! `rates`, `view`, `text` and `records` are pure; the other modules own the sockets, the clock and the terminal.

mod overview;
mod rates;
mod records;
mod sampler;
mod terminal;
mod text;
mod view;

use std::{
    io::{self, Write as _},
    time::Duration,
};

use pflex_common::display::escape;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::{mpsc, watch},
};

use self::{
    overview::Overview,
    rates::ProcessLoad,
    terminal::Terminal,
    view::{By, Column, View},
};
use crate::{
    base::{error::Failure, signals::Signals, units::parse_timeout},
    cli::{Target, env::CommandEnv},
    output::{self, Format},
};

/// The statistics requests time out within one interval, and a shorter one would report busy processes as silent.
const MIN_INTERVAL: Duration = Duration::from_millis(500);
/// Keeps the timers' arithmetic far from overflow.
const MAX_INTERVAL: Duration = Duration::from_secs(86_400);

#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "Keys:\n  v, c, s, d    show volumes, clients, servers or devices; Tab shows the next view\n  \
                        <, >          sort by the previous or next column; the arrow keys do the same\n  \
                        r             reverse the order\n  \
                        q             quit\n\n\
                        Examples:\n  pflex top\n  pflex top --by device --sort p99\n  \
                        pflex top --interval 10s --count 6 -o json")]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) target: Target,
    /// What a row stands for.
    #[arg(long, value_enum, default_value = "volume", value_name = "KIND")]
    by: By,
    /// The column to sort by: figures descend, names ascend.
    #[arg(long, value_enum, default_value = "iops", value_name = "COLUMN")]
    sort: Column,
    /// The time between updates, over which rates and latencies are measured.
    #[arg(long, default_value = "2s", value_name = "TIME", value_parser = parse_interval)]
    interval: Duration,
    /// Print this many updates as plain text, then exit.
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

/// Everything known about one interval.
#[derive(Debug, Default)]
struct Report {
    /// The wall clock at the end of the interval.
    at_ms: u64,
    overview: Overview,
    loads: Vec<ProcessLoad>,
    /// The servers and clients that did not answer, like `server sds2`.
    unanswered: Vec<String>,
}

pub(crate) async fn run(args: Args, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    // Only this first request can fail the command; later failures are shown in the header.
    let (publish, latest) = watch::channel(overview::fetch(&session).await?);
    let (send, reports) = mpsc::channel(1);
    let view = View { by: args.by, sort: args.sort, reversed: false };
    let format = env.format(Format::Table);
    let show = async {
        if matches!(format, Format::Table | Format::Wide) && args.count.is_none() && terminal::is_available() {
            // A signal is a normal way to quit. Dropping the future restores the terminal.
            Signals::listen()?.interrupt(async { Ok(interact(view, reports).await) }).await.unwrap_or(Ok(()))
        } else {
            // No signal handlers here: they could not run while a write to a full pipe blocks.
            print(view, format, args.count, reports).await
        }
    };
    tokio::select! {
        outcome = show => outcome,
        () = overview::follow(&session, args.interval, publish) => Ok(()),
        () = sampler::run(session.tls(), args.interval, latest, send) => Ok(()),
    }
}

/// Redraws the whole screen after each report, key and change of the window's size.
async fn interact(mut view: View, mut reports: mpsc::Receiver<Report>) -> Result<(), Failure> {
    let mut resized = signal(SignalKind::window_change()).map_err(|error| Failure::io("listen for signals", error))?;
    let mut terminal = Terminal::enter()?;
    let mut report = None;
    loop {
        terminal.draw(&text::screen(report.as_ref(), view, terminal.size(), output::colours()))?;
        tokio::select! {
            Some(next) = reports.recv() => report = Some(next),
            _ = resized.recv() => {}
            input = terminal.input() => match input.and_then(|bytes| view.after_input(&bytes)) {
                Some(next) => view = next,
                None => return Ok(()),
            },
        }
    }
}

/// Prints each report, until `count` is reached or the reader closes the pipe.
async fn print(
    view: View,
    format: Format,
    count: Option<u64>,
    mut reports: mpsc::Receiver<Report>,
) -> Result<(), Failure> {
    let mut is_first = true;
    for _ in 0..count.unwrap_or(u64::MAX) {
        let Some(report) = reports.recv().await else { break };
        if matches!(format, Format::Csv | Format::Name) {
            // These formats have no place for the header.
            text::warnings(&report).iter().for_each(|warning| eprintln!("warning: {warning}"));
        }
        let text = records::render(&report, view, format, is_first);
        is_first &= text.is_empty();
        let mut stdout = io::stdout().lock();
        match stdout.write_all(escape::lines(&text).as_bytes()).and_then(|()| stdout.flush()) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => break,
            Err(error) => return Err(Failure::io("write the output", error)),
        }
    }
    Ok(())
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    Some(parse_timeout(text)?)
        .filter(|interval| (MIN_INTERVAL..=MAX_INTERVAL).contains(interval))
        .ok_or_else(|| "the interval must be between 500ms and 1d".to_owned())
}

#[cfg(test)]
mod testing {
    use pflex_common::telemetry::latency_histogram::Snapshot;

    use super::{
        Overview, Report,
        rates::{Flow, Kind, Load, ProcessLoad},
    };

    /// Two clients that share the volume `db`, a client without volumes, and a server with two devices.
    pub(super) fn report() -> Report {
        let writes = |count: u64, us: u64| Load {
            is_throttled: false,
            read: Flow::default(),
            write: Flow {
                iops: count as f64,
                bytes_per_second: count as f64 * 4096.0,
                latency: Snapshot { sum_us: count * us, buckets: vec![(us, count)] },
            },
        };
        let process = |kind, name: &str, parts: Vec<(&str, Load)>| ProcessLoad {
            kind,
            name: name.to_owned(),
            parts: parts.into_iter().map(|(name, load)| (name.to_owned(), load)).collect(),
        };
        Report {
            overview: Overview { health: "ok".into(), ..Overview::default() },
            loads: vec![
                process(Kind::Client, "sdc1", vec![("db", writes(300, 100)), ("archive", writes(10, 9_000))]),
                process(Kind::Client, "sdc2", vec![("db", writes(100, 500)), ("idle", Load::default())]),
                process(Kind::Client, "sdc3", vec![]),
                process(Kind::Server, "sds1", vec![("sds1/1", writes(10, 80)), ("sds1/2", writes(400, 80))]),
            ],
            ..Report::default()
        }
    }
}
