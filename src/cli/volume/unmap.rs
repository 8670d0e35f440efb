//! `pflex volume unmap`, and the wait for revoked access that `map` and `sdc revoke` share.
//!
//! Access is revoked once no server accepts IO under the old authorisation (safety rule S20). If a server is
//! unreachable, that is when the last token it might accept has expired, at most a little over a minute later. The
//! command waits up to `--timeout`, or to the end with `--wait`.

use std::{
    io::{self, IsTerminal as _},
    time::{Duration, Instant},
};

use pflex_common::display::safety_warnings;
use pflex_proto::pb::{
    Attachment, AttachmentState, MappingReply, UnmapVolumeRequest, VolumeStats, admin_client::AdminClient,
};

use super::{CommandEnv, print};
use crate::{
    cli::{nvme, topology::sdc_stats::volume_stats},
    confirm::ask_yes_no,
    error::{Exit, Failure},
    mdm_client::{Session, mdm_write},
    units::format_duration,
};

pub(super) async fn run(
    env: &CommandEnv,
    session: &Session,
    volume: String,
    sdc: String,
    (wait, yes): (bool, bool),
) -> Result<(), Failure> {
    if !yes && !confirm_if_open(session, &volume, &sdc).await? {
        return Err(Failure::new(Exit::Failed, format!("volume {volume} stays mapped to {sdc}")));
    }
    let started = Instant::now();
    let what = format!("unmap volume {volume} from {sdc}");
    let request = UnmapVolumeRequest { request: None, volume, sdc };
    let reply = mdm_write!(session, &what, AdminClient.unmap_volume(request))?;
    wait_for_revocation(session, &what, ("unmapped", "IO"), started, &reply, wait).await?;
    match &reply.volume {
        Some(volume) => print(env, session, volume).await,
        None => Ok(()),
    }
}

/// Whether to unmap although the volume is attached or open, which fails its IO. Asks at a terminal; for
/// compatibility, a script only gets a warning.
async fn confirm_if_open(session: &Session, volume: &str, sdc: &str) -> Result<bool, Failure> {
    let stats = volume_stats(session, volume, sdc).await;
    let path = match &stats {
        Some(stats) => live_attachment(stats).map(|attachment| attachment.path.as_str()),
        None => nvme::paths::is_using(session, sdc, volume).await?.then_some("an NVMe device"),
    };
    let attached = path.map(|path| format!("{sdc} has volume {volume} attached at {path}, whose IO will fail"));
    let stats = stats.unwrap_or_default();
    let Some(what) = attached.or_else(|| safety_warnings::open_connections(volume, sdc, stats.connections)) else {
        return Ok(true);
    };
    if io::stdin().is_terminal() && io::stderr().is_terminal() {
        return ask_yes_no(&format!("{what}. Unmap it?"));
    }
    eprintln!("warning: {what}");
    Ok(true)
}

/// Warns before a mapping is made read-only if the client has the volume attached read-write.
pub(super) async fn warn_if_attached_writable(session: &Session, volume: &str, sdc: &str) {
    let stats = volume_stats(session, volume, sdc).await.unwrap_or_default();
    if let Some(Attachment { path, read_only: false, .. }) = live_attachment(&stats) {
        eprintln!(
            "warning: {sdc} has volume {volume} attached read-write at {path}, whose IO will fail; detach it, and \
             attach it with --read-only"
        );
    }
}

fn live_attachment(stats: &VolumeStats) -> Option<&Attachment> {
    stats.attachment.as_ref().filter(|attachment| attachment.state() != AttachmentState::Failed)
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
    let left = session.timeout().saturating_sub(started.elapsed());
    if pending > left && !wait {
        let why = format!(
            "{what}: it is {done}, but {servers} cannot be reached and may accept {still} for {} more",
            format_duration(pending)
        );
        return Err(Failure::new(Exit::TimedOut, why).remedy("wait that long, or give --wait or a longer --timeout"));
    }
    eprintln!(
        "{done}; {servers} cannot be reached: waiting {} until the last IO token expires",
        format_duration(pending)
    );
    tokio::time::sleep(pending).await;
    Ok(())
}

/// How long an unreachable server may still accept the client's IO; `None` if all servers confirmed the revocation.
fn pending(reply: &MappingReply) -> Option<Duration> {
    let ms = reply.pending_until_log_ms.saturating_sub(reply.log_time_ms);
    (ms > 0).then(|| Duration::from_millis(ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_pending_once_the_tokens_have_expired() {
        let reply =
            |until, now| MappingReply { pending_until_log_ms: until, log_time_ms: now, ..MappingReply::default() };
        assert_eq!(pending(&reply(0, 500)), None);
        assert_eq!(pending(&reply(400, 500)), None);
        assert_eq!(pending(&reply(1_500, 500)), Some(Duration::from_secs(1)));
    }
}
