//! `pflex support-bundle FILE`: collects everything needed to diagnose a cluster remotely into one archive.
//!
//! A bundle is needed most when the cluster is broken, so a part that cannot be collected is listed as missing and
//! collection continues. Files are collected by name, never by directory, and secrets are redacted.

mod archive;
mod cluster_state;
mod host_info;
mod redact;

use std::{path::PathBuf, process::Stdio, time::Duration};

use pflex_common::clock::wall_ms;
use tokio::process::Command;

use super::{CommandEnv, Target};
use crate::{
    base::{
        error::{Failure, one_line},
        units::parse_since,
    },
    output::{Document, Record, Value},
};
use archive::{Archive, Part};

/// Timeout for each external program whose output goes into a support bundle; `df` hangs on a dead mount.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Args, Debug)]
#[command(after_help = "The archive contains the state, events, versions and metrics of the whole cluster, and the\n\
                  configurations and logs of this host. Run it as root on each host whose logs are needed. It\n\
                  contains no keys, tokens, passwords or volume data, but it does contain names and addresses.\n\
                  Parts that cannot be collected are listed in missing.txt.\n\n\
                  Example:\n  pflex support-bundle node1.tar.gz --since 12h")]
pub(super) struct Args {
    /// The archive to create (.tar.gz).
    file: PathBuf,
    /// Collect metrics, events and the journal since this time: a duration like 12h, or a UTC date like 2026-03-01.
    #[arg(long, value_parser = parse_period, value_name = "TIME", default_value = "6h")]
    since: Duration,
    /// Also collect this configuration file, besides those of the package and of `pflex up`. Repeatable.
    #[arg(long, value_name = "FILE")]
    config: Vec<PathBuf>,
    /// Also collect this log file, besides the journal and the logs of `pflex up`. Repeatable.
    #[arg(long, value_name = "FILE")]
    log: Vec<PathBuf>,
    #[command(flatten)]
    pub(super) target: Target,
}

pub(super) async fn run(args: Args, env: &CommandEnv) -> Result<(), Failure> {
    let mut archive = Archive::create(&args.file)?;
    host_info::collect(&mut archive, &args, env).await?;
    cluster_state::collect(&mut archive, args.since, env).await?;
    let (bytes, missing) = archive.finish()?;
    if !missing.is_empty() {
        eprintln!("some parts could not be collected; missing.txt in the archive says why");
    }
    let file = args.file.display().to_string();
    let row = Record::new(&file).column("file", "FILE", &file).column("size_bytes", "SIZE", Value::Bytes(bytes));
    env.print(&Document::One(row.column("missing", "MISSING", missing)))
}

/// Parses `support-bundle --since` into the length of time from then until now.
fn parse_period(text: &str) -> Result<Duration, String> {
    let now_ms = wall_ms();
    let period_ms = now_ms.checked_sub(parse_since(text)?.resolve(now_ms)).filter(|ms| *ms > 0);
    period_ms
        .map(Duration::from_millis)
        .ok_or_else(|| "the time must be in the past; a date without a zone is in UTC".into())
}

/// Returns a program's stdout, even if it exits non-zero: some programs report a bad state that way.
async fn output_of(command: &mut Command) -> Part {
    let run = tokio::time::timeout(PROGRAM_TIMEOUT, command.stdin(Stdio::null()).kill_on_drop(true).output());
    let output = run.await.map_err(|_| "the program timed out")?.map_err(|error| error.to_string())?;
    if output.status.success() || !output.stdout.is_empty() {
        return Ok(output.stdout);
    }
    Err(one_line(&String::from_utf8_lossy(&output.stderr)))
}
