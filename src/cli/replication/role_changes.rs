//! `pflex replication switchover`, `failover` and `demote`: the verbs that change which cluster is the primary.

use std::ops::ControlFlow;

use pflex_admin::Admin;
use pflex_proto::pb::{DemoteRequest, PeerState, Replication, ReplicationReference, ReplicationRole, ReplicationState};

use super::{
    FRESH, find,
    output_record::{describe_divergence, record},
    peer, pending,
};
use crate::{
    base::{
        error::{Exit, Failure},
        units::format_time,
    },
    cli::{
        env::CommandEnv,
        shared::{transfer_fields as fields, transfer_fields::format_age, transfer_wait::Wait},
    },
    connection::session::Session,
    output::Document,
    steps::change::{dry_run, run_confirmed},
    terminal::confirm::ConfirmArgs,
};

pub(super) async fn switchover(env: &CommandEnv, session: &Session, name: &str, wait: bool) -> Result<(), Failure> {
    let what = format!("switch over replication {name}");
    let follow = format!("replication show {name}");
    let request = ReplicationReference { request: None, name: name.to_owned() };
    let mut replication = session.change(&what, Admin::switchover, request).await?;
    if wait {
        let poll = async || {
            let now = find(session, FRESH, name).await?;
            match (now.state(), now.role()) {
                (ReplicationState::SwitchingOver, _) => Ok(ControlFlow::Continue(pending(now))),
                (_, ReplicationRole::Standby) => Ok(ControlFlow::Break(now)),
                (_, ReplicationRole::Primary | ReplicationRole::Unspecified) => Err(Failure::new(
                    Exit::Failed,
                    format!("{what}: it was cancelled, and this cluster is the primary"),
                )
                .remedy(format!("see `pflex {follow}` and `pflex event list`"))),
            }
        };
        replication =
            Wait { what: &what, verb: "switchover", follow: &follow, limit: env.options.timeout }.until(poll).await?;
        eprintln!("peer {} is now the primary of replication {name}; map the volumes there", replication.peer);
    } else {
        eprintln!("the switchover runs in the background; follow it with `pflex {follow}`");
    }
    env.print(&Document::One(record(&replication)))
}

pub(super) async fn failover(
    env: &CommandEnv,
    session: &Session,
    name: &str,
    confirm: ConfirmArgs,
) -> Result<(), Failure> {
    let before = find(session, FRESH, name).await?;
    let what = format!("fail over replication {name}");
    let is_standby = before.role() == ReplicationRole::Standby;
    let has_no_primary = before.state() == ReplicationState::NoPrimary;
    let action = match before.lag_ms.filter(|_| is_standby) {
        _ if before.state() == ReplicationState::SwitchingOver => {
            format!("cancel the switchover of replication {name} and make this cluster its primary")
        }
        _ if has_no_primary => format!(
            "make this cluster the primary of replication {name}, whose data replaces that of a standby on peer {}",
            before.peer
        ),
        Some(age) => format!(
            "make this cluster the primary of replication {name}, with data that is {} old (from {})",
            format_age(age),
            format_time(before.recovery_point_at_ms)
        ),
        None => format!("make this cluster the primary of replication {name}"),
    };
    if is_standby
        && !has_no_primary
        && peer::find(session, FRESH, &before.peer).await.is_ok_and(|it| it.state() == PeerState::Connected)
    {
        eprintln!(
            "note: peer {} was reachable just now; `pflex replication switchover` there loses no data",
            before.peer
        );
    }
    if let Some(pinned) = before.volumes.iter().find(|volume| volume.pinned_at_ms != 0) {
        eprintln!(
            "warning: the volumes are held at {} because some are mapped; the failover changes their data, so stop \
             their readers and unmap them first",
            format_time(pinned.pinned_at_ms)
        );
    }
    let request = ReplicationReference { request: None, name: name.to_owned() };
    let promote = async |session: &Session| session.change(&what, Admin::failover, request.clone()).await;
    let Some(reply) = check_and_confirm(session, confirm, &action, name, promote).await? else { return Ok(()) };
    let age_ms = Some(reply.age_ms).filter(|_| reply.recovery_point_at_ms != 0);
    if is_standby && age_ms.is_none() {
        eprintln!("this cluster is now the primary of replication {name}; the age of its data is not known");
    } else if is_standby {
        eprintln!(
            "this cluster is now the primary of replication {name}; its data is {} old, and writes on peer {} after {} are \
             missing",
            format_age(reply.age_ms),
            before.peer,
            format_time(reply.recovery_point_at_ms)
        );
    } else {
        eprintln!("this cluster remains the primary of replication {name}");
    }
    let after =
        Replication { recovery_point_at_ms: reply.recovery_point_at_ms, ..reply.replication.unwrap_or_default() };
    env.print(&Document::One(record(&after).detail("age_ms", "AGE OF THE DATA", fields::duration(age_ms))))
}

pub(super) async fn demote(
    env: &CommandEnv,
    session: &Session,
    name: &str,
    discard_changes: bool,
    confirm: ConfirmArgs,
) -> Result<(), Failure> {
    let before = find(session, FRESH, name).await?;
    if before.state() == ReplicationState::SplitBrain {
        eprintln!("since the common recovery point: {}", describe_divergence(before.divergence.unwrap_or_default()));
    }
    let what = format!("demote replication {name}");
    let action = format!(
        "make this cluster the standby of replication {name}, and replace its data with that of peer {}",
        before.peer
    );
    let request = DemoteRequest { request: None, name: name.to_owned(), discard_changes };
    let demote = async |session: &Session| session.change(&what, Admin::demote, request.clone()).await;
    let Some(reply) = check_and_confirm(session, confirm, &action, name, demote).await? else { return Ok(()) };
    eprintln!("this cluster is now the standby of replication {name}");
    if !reply.safety_snapshots.is_empty() {
        eprintln!(
            "its previous data stays in {} until you run `pflex snapshot delete`",
            reply.safety_snapshots.join(", ")
        );
    }
    let record = record(&reply.replication.unwrap_or_default());
    env.print(&Document::One(record.detail("safety_snapshots", "SAFETY SNAPSHOTS", reply.safety_snapshots)))
}

/// Like [`run_confirmed`], but a request that would be refused, as on the wrong cluster, fails before the prompt.
async fn check_and_confirm<T>(
    session: &Session,
    confirm: ConfirmArgs,
    action: &str,
    name: &str,
    change: impl AsyncFn(&Session) -> Result<T, Failure>,
) -> Result<Option<T>, Failure> {
    if !confirm.yes && !confirm.dry_run {
        dry_run(session, &change).await?;
    }
    run_confirmed(session, confirm, action, name, change).await
}
