//! Starts a drain, and shows its progress until the server or device is empty.

use std::time::{Duration, Instant};

use pflex_admin::{Admin, mdm_read};
use pflex_proto::pb::{DrainReply, DrainRequest, ShowDrainRequest};

use super::rebuild_progress;
use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    connection::session::{Freshness, Session},
    terminal::progress::{Progress, Unit},
};

/// Default timeout of `--wait`: moving all replicas off a server takes hours.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The server or device that a drain command moves all replicas off.
#[derive(Debug)]
pub(crate) enum DrainTarget {
    Sds(String),
    Device(u32),
}

impl DrainTarget {
    pub(crate) fn label(&self) -> String {
        match self {
            Self::Sds(name) => format!("server {name}"),
            Self::Device(id) => format!("device {id}"),
        }
    }

    /// The values of `sds` and `device_id` in a drain request for this server or device.
    fn request_fields(&self) -> (String, u32) {
        match self {
            Self::Sds(name) => (name.clone(), 0),
            Self::Device(id) => (String::new(), *id),
        }
    }

    /// What to do with the server or device once it is drained.
    pub(crate) fn next_step(&self) -> String {
        match self {
            Self::Sds(name) => format!("remove it with `pflex sds remove {name}`"),
            Self::Device(id) => format!(
                "remove it with `pflex device remove {id}`, or give it to another pool with `pflex device add {id} \
                 --pool POOL`"
            ),
        }
    }
}

/// Starts or cancels a drain.
pub(crate) async fn request(session: &Session, object: &DrainTarget, cancel: bool) -> Result<DrainReply, Failure> {
    let what = format!("drain {}", object.label());
    let (sds, device_id) = object.request_fields();
    let request = DrainRequest { request: None, sds, device_id, cancel };
    session.change(&what, Admin::drain, request).await
}

/// Returns where a drain stands.
pub(crate) async fn show(session: &Session, object: &DrainTarget) -> Result<DrainReply, Failure> {
    let what = format!("drain {}", object.label());
    let (sds, device_id) = object.request_fields();
    let fresh = Freshness::Linearizable;
    mdm_read!(session, &what, fresh, Topology.show_drain(ShowDrainRequest { stale: false, sds, device_id }))
}

/// Shows the progress until no replica is left.
pub(crate) async fn wait(
    session: &Session,
    object: &DrainTarget,
    mut reply: DrainReply,
    timeout: Option<Duration>,
) -> Result<DrainReply, Failure> {
    let label = object.label();
    let limit = timeout.unwrap_or(WAIT_TIMEOUT);
    let what = format!("drain {label}");
    let deadline = Instant::now() + limit;
    let mut last_message = String::new();
    let mut bar = Progress::new("drain", Unit::Count("replicas"));
    let mut total = 0;
    while reply.copies_left > 0 {
        let missing = progress(&reply);
        if Instant::now() >= deadline {
            let why = format!("{what}: timed out after {}: {missing}", format_duration(limit));
            return Err(
                Failure::new(Exit::TimedOut, why).remedy("the drain continues; follow it with `pflex rebuild list`")
            );
        }
        if bar.is_visible() {
            total = reply.copies_left.max(total);
            bar.set_copy_rate(rebuild_progress::drain_rate(session).await);
            bar.set(total - reply.copies_left, Some(total));
            bar.describe(&[], &reply.waits_for);
        } else if missing != last_message {
            eprintln!("{label}: {missing}");
            last_message = missing;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        reply = show(session, object).await?;
        if !reply.draining {
            return Err(Failure::new(Exit::Conflict, format!("{what}: the drain was cancelled")));
        }
    }
    Ok(reply)
}

pub(crate) fn progress(reply: &DrainReply) -> String {
    let replicas =
        if reply.copies_left == 1 { "1 replica".to_owned() } else { format!("{} replicas", reply.copies_left) };
    match reply.waits_for.as_slice() {
        [] => format!("{replicas} left"),
        waits => format!("{replicas} left ({})", waits.join("; ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_shows_remaining_replicas_and_blockers() {
        let reply = DrainReply { draining: true, copies_left: 1, waits_for: Vec::new() };
        assert_eq!(progress(&reply), "1 replica left");
        let waits_for = vec!["2 replicas cannot move: their PGs are unavailable".to_owned()];
        let reply = DrainReply { copies_left: 5, waits_for, ..reply };
        assert_eq!(progress(&reply), "5 replicas left (2 replicas cannot move: their PGs are unavailable)");
    }
}
