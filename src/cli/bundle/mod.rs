//! `pflex support-bundle FILE`: what somebody needs to diagnose a cluster from afar, in one archive.
//!
//! It is wanted most when things are broken, so a part that cannot be had is listed and the rest goes on. Files are taken by name,
//! never by directory, and everything passes through [`redact`].

mod archive;
mod cluster;
mod host;
mod redact;

use std::{path::PathBuf, process::Stdio, time::Duration};

use pflex_common::clock::wall_ms;
use tokio::process::Command;

use super::{Target, Tool};
use crate::{
    error::{Failure, one_line},
    output::{Document, Record, Value},
    units::parse_since,
};
use archive::{Archive, Part};

/// For one program that is run for its output. `df` hangs on a dead mount.
const PROGRAM_LIMIT: Duration = Duration::from_secs(60);

#[derive(clap::Args, Debug)]
#[command(
    after_help = "The archive has the state, events, versions and metrics of the whole cluster, and the configurations and \
    logs of\nthis host. Run it as root on each host whose logs matter. It has no keys, tokens, passwords or data of volumes;\n\
    it does have names and addresses. What cannot be collected is listed in missing.txt.\n\n\
    Example:\n  pflex support-bundle node1.tar.gz --since 12h"
)]
pub(super) struct Args {
    /// The new archive, a .tar.gz.
    file: PathBuf,
    /// How far back metrics, events and the journal go: like 12h, or a date in UTC, like 2026-03-01.
    #[arg(long, value_parser = parse_period, value_name = "TIME", default_value = "6h")]
    since: Duration,
    /// A configuration besides those of the package and of `pflex up`. Once for each.
    #[arg(long, value_name = "FILE")]
    config: Vec<PathBuf>,
    /// A log besides the journal and those of `pflex up`. Once for each.
    #[arg(long, value_name = "FILE")]
    log: Vec<PathBuf>,
    #[command(flatten)]
    pub(super) target: Target,
}

pub(super) async fn run(args: Args, tool: &Tool) -> Result<(), Failure> {
    let mut archive = Archive::create(&args.file)?;
    host::collect(&mut archive, &args, tool).await?;
    cluster::collect(&mut archive, args.since, tool).await?;
    let (bytes, missing) = archive.finish()?;
    if !missing.is_empty() {
        eprintln!("some parts could not be collected; missing.txt in the archive says why");
    }
    let file = args.file.display().to_string();
    let row = Record::new(&file).column("file", "FILE", &file).column("size_bytes", "SIZE", Value::Bytes(bytes));
    tool.print(&Document::One(row.column("missing", "MISSING", missing)))
}

/// The time from `--since` until now.
fn parse_period(text: &str) -> Result<Duration, String> {
    let now_ms = wall_ms();
    let period_ms = now_ms.checked_sub(parse_since(text)?.resolve(now_ms)).filter(|ms| *ms > 0);
    period_ms.map(Duration::from_millis).ok_or_else(|| "it is not in the past; a date without a zone is in UTC".into())
}

/// What a program prints. Some report a bad state by their exit status, and their output is wanted all the more.
async fn output_of(command: &mut Command) -> Part {
    let run = tokio::time::timeout(PROGRAM_LIMIT, command.stdin(Stdio::null()).kill_on_drop(true).output());
    let output = run.await.map_err(|_| "it did not end in time")?.map_err(|error| error.to_string())?;
    if output.status.success() || !output.stdout.is_empty() {
        return Ok(output.stdout);
    }
    Err(one_line(&String::from_utf8_lossy(&output.stderr)))
}
