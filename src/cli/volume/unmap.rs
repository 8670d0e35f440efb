//! `pflex volume unmap`, and the wait for revoked access that `map` and `sdc revoke` share.
//!
//! The command waits up to `--timeout`, or with `--wait` to the end, which takes at most a little over a minute.

use std::{
    io::{self, IsTerminal as _},
    time::{Duration, Instant},
};

use pflex_admin::{
    mapping::{REVOKED_WITHIN_MS, pending},
    usage::Revoked,
};
use pflex_proto::pb::MappingReply;

use super::{CommandEnv, print, unused_mappings};
use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    cli::help::name_completion::NameKind,
    connection::session::Session,
    terminal::confirm::ask_yes_no,
};

#[derive(clap::Args, Debug)]
pub(crate) struct UnmapArgs {
    #[arg(add = NameKind::Volumes.candidates())]
    volume: String,
    #[arg(required_unless_present = "unused", add = NameKind::Clients.candidates())]
    sdc: Option<String>,
    #[command(flatten)]
    all: unused_mappings::Args,
    /// If a server is unreachable, wait beyond --timeout until the client's last token has expired: a little
    /// over a minute, or the cluster's grace if most servers are unreachable.
    #[arg(long)]
    wait: bool,
    /// Do not ask for confirmation if the volume is attached or open.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(args: UnmapArgs, env: &CommandEnv, session: &Session) -> Result<(), Failure> {
    let UnmapArgs { volume, sdc, all, wait, yes } = args;
    let Some(sdc) = sdc else { return unused_mappings::run(env, session, &volume, all, wait).await };
    if !yes && !confirm_if_open(session, &volume, &sdc).await? {
        return Err(Failure::new(Exit::Failed, format!("volume {volume} stays mapped to {sdc}")));
    }
    let started = Instant::now();
    let what = format!("unmap volume {volume} from {sdc}");
    let reply = session.leader().await?.unmap(&volume, &sdc).await.map_err(session.unchanged(&what))?;
    wait_for_revocation(session, &what, ("unmapped", "IO"), started, &reply, wait).await?;
    match &reply.volume {
        Some(volume) => print(env, session, volume).await,
        None => Ok(()),
    }
}

/// Whether to unmap although the volume is attached or open, which fails its IO. Asks at a terminal; for
/// compatibility, a script only gets a warning.
async fn confirm_if_open(session: &Session, volume: &str, sdc: &str) -> Result<bool, Failure> {
    let warning = session.leader().await?.revocation_warning(volume, sdc, Revoked::All).await;
    let Some(what) = warning.map_err(session.unchanged(&format!("unmap volume {volume} from {sdc}")))? else {
        return Ok(true);
    };
    if io::stdin().is_terminal() && io::stderr().is_terminal() {
        return ask_yes_no(&format!("{what}. Unmap it?"));
    }
    eprintln!("warning: {what}");
    Ok(true)
}

/// Warns before a mapping is made read-only if the client has the volume attached read-write.
pub(super) async fn warn_if_attached_writable(session: &Session, volume: &str, sdc: &str) -> Result<(), Failure> {
    let warning = session.leader().await?.revocation_warning(volume, sdc, Revoked::Writes).await;
    if let Some(warning) = warning.map_err(session.unchanged(&format!("map volume {volume} to {sdc}")))? {
        eprintln!("warning: {warning}");
    }
    Ok(())
}

/// Waits until no server accepts the revoked access, or fails if that would exceed the timeout. In messages, `done` is
/// the new state and `still` is the IO that may still be accepted.
pub(in crate::cli) async fn wait_for_revocation(
    session: &Session,
    what: &str,
    (done, still): (&str, &str),
    started: Instant,
    reply: &MappingReply,
    wait: bool,
) -> Result<(), Failure> {
    let Some(pending) = pending(reply) else { return Ok(()) };
    let servers = reply.waiting_for.join(", ");
    let limit = if wait { Duration::MAX } else { session.timeout().saturating_sub(started.elapsed()) };
    eprintln!(
        "{done}; {servers} cannot be reached: waiting up to {} until the last IO token expires",
        format_duration(pending)
    );
    tokio::time::timeout(limit, session.leader().await?.await_revocation(reply)).await.map_err(|_| {
        let why = format!(
            "{what}: it is {done}, but {servers} cannot be reached and may accept {still} for {} more",
            format_duration(pending.saturating_sub(limit))
        );
        Failure::new(Exit::TimedOut, why).remedy(if pending.as_millis() > REVOKED_WITHIN_MS.into() {
            "start them, or if they are switched off, run `pflex sds confirm-off`"
        } else {
            "wait that long, or give --wait or a longer --timeout"
        })
    })
}
