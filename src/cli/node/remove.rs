//! `pflex node remove`: checks and begins the removal, and follows the leader, which completes it in any case.

use std::{cell::RefCell, time::Duration};

use pflex_admin::{
    Admin,
    node::{Departure, NodeRemoval, daemons_of},
};
use pflex_proto::pb::{ComponentKind, DeleteJoinTokenRequest, NodeDaemon, NodeRemovalRequest, NodeRow, node_chore};

use super::{fetch, maintenance::poll};
use crate::{
    base::error::{Exit, Failure},
    cli::env::CommandEnv,
    connection::{
        session::{Freshness, Session},
        status::fetch_status,
    },
    steps::{
        change::dry_run,
        drain::{self, DrainTarget},
    },
    terminal::confirm::{ConfirmArgs, confirm_local},
};

/// Covers the heartbeats that a console must miss before it can be removed.
const CONSOLE_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) async fn run(env: &CommandEnv, session: &Session, name: &str, args: ConfirmArgs) -> Result<(), Failure> {
    let mut row = fetch(session, name, Freshness::Linearizable).await?;
    // A machine that has taken the node's place since the removal began is no part of it.
    if row.chore.as_ref().is_some_and(|chore| chore.kind() == node_chore::Kind::Removal) {
        row.daemons.retain(|daemon| daemon.leaving);
    }
    let status = fetch_status(session, Freshness::Linearizable).await?;
    let what = format!("remove node {name}");
    let plan = session.run(&what, async |admin| admin.plan_node_removal(name, &row, &status).await).await?;
    let drains: Vec<_> = plan.drains.iter().cloned().map(DrainTarget::Sds).collect();
    for target in &drains {
        dry_run(session, async |session| drain::request(session, target, false).await).await?;
    }
    for daemon in plan.checkable() {
        dry_run(session, async |session| step(session, daemon).await).await?;
    }
    let request = NodeRemovalRequest { request: None, node: name.to_owned(), cancel: false };
    if !row.id.is_empty() {
        dry_run(session, async |session| session.change(&what, Admin::remove_node, request.clone()).await).await?;
    }
    if let Some(warning) = plan.warning {
        eprintln!("warning: {warning}");
    }
    for cost in &row.costs_of_removal {
        eprintln!("warning: without node {}, {cost}", row.name);
    }
    let names: Vec<_> = plan.daemons.iter().map(|it| format!("{} {}", it.daemon.kind_word(), it.daemon.name)).collect();
    if !confirm_local(args, &format!("drain node {}, and permanently remove {}", row.name, names.join(", ")), name)? {
        return Ok(());
    }
    let consoles = if row.id.is_empty() {
        remove_step_by_step(session, &row, &plan, &drains, env.options.timeout).await?;
        plan.consoles
    } else {
        session.change(&what, Admin::remove_node, request).await?;
        let followed = follow(session, &row, &drains, env.options.timeout).await;
        followed.map_err(|failure| match failure.exit() {
            Exit::TimedOut => failure.remedy(format!("the removal continues; see `pflex node show {name}`")),
            _ => failure,
        })?
    };
    for console in consoles {
        eprintln!("console {console} still runs; stop it, and run `pflex mgmt remove {console}`");
    }
    eprintln!("node {} is removed; if the machine still runs, run `pflex setup stop` there", row.name);
    Ok(())
}

pub(super) async fn cancel(session: &Session, name: &str) -> Result<(), Failure> {
    let request = NodeRemovalRequest { request: None, node: name.to_owned(), cancel: true };
    session.change(&format!("cancel the removal of node {name}"), Admin::remove_node, request).await?;
    eprintln!("node {name} stays; replicas that have moved return with the next rebalance");
    Ok(())
}

/// Shows the leader's progress until the node is gone, and returns the consoles that stay.
async fn follow(
    session: &Session,
    node: &NodeRow,
    drains: &[DrainTarget],
    timeout: Option<Duration>,
) -> Result<Vec<String>, Failure> {
    for target in drains {
        let drained = async { drain::wait(session, target, drain::show(session, target).await?, timeout).await };
        // The leader removes a server as soon as it is empty.
        unless_gone(drained.await)?;
    }
    let consoles = RefCell::new(Vec::new());
    let obstacle = async || {
        let Some(row) = unless_gone(fetch(session, &node.id, Freshness::Linearizable).await)? else { return Ok(None) };
        let refusal = |what: &str| Failure::new(Exit::Conflict, format!("node {}: {what}", node.name));
        let is_console = |daemon: &NodeDaemon| daemon.kind() == ComponentKind::Mgmt;
        match row.chore.as_ref().filter(|chore| chore.kind() == node_chore::Kind::Removal) {
            // This command may depend on the MDM's certificate, and could not ask for the outcome afterwards.
            Some(chore) if chore.removes_mdm => {
                for mdm in daemons_of(&row, ComponentKind::Mdm).filter(|it| it.leaving) {
                    eprintln!("{}", step(session, mdm).await?);
                }
            }
            Some(chore) if chore.remedy.is_empty() => {
                return Ok(Some(format!("node {}: {}", node.name, chore.description)));
            }
            Some(chore) => return Err(refusal(&chore.description).remedy(&chore.remedy)),
            None if row.daemons.iter().all(|it| is_console(it) || !was_on(node, it)) => {}
            None => return Err(refusal("its removal was cancelled")),
        }
        consoles.replace(daemons_of(&row, ComponentKind::Mgmt).map(|console| console.name.clone()).collect());
        Ok(None)
    };
    poll(timeout.unwrap_or(drain::WAIT_TIMEOUT), obstacle).await?;
    Ok(consoles.into_inner())
}

fn was_on(node: &NodeRow, daemon: &NodeDaemon) -> bool {
    daemons_of(node, daemon.kind()).any(|own| own.id == daemon.id)
}

fn unless_gone<T>(result: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match result {
        Err(failure) if failure.exit() == Exit::NotFound => Ok(None),
        other => other.map(Some),
    }
}

// Expires after 0.7: nodes have no ids, and so no chores, while an MDM or a server runs 0.6.0.
async fn remove_step_by_step(
    session: &Session,
    row: &NodeRow,
    plan: &NodeRemoval,
    drains: &[DrainTarget],
    timeout: Option<Duration>,
) -> Result<(), Failure> {
    if row.state == "in maintenance" {
        let what = format!("node {} is in maintenance, so nothing would be rebuilt", row.name);
        let remedy = format!("run `pflex node maintenance exit {}` first", row.name);
        return Err(Failure::new(Exit::Conflict, what).remedy(remedy));
    }
    let mut started = Vec::new();
    for target in drains {
        started.push(drain::request(session, target, false).await?);
    }
    for (target, reply) in drains.iter().zip(started) {
        drain::wait(session, target, reply, timeout).await?;
    }
    for Departure { daemon, token } in &plan.daemons {
        if let Some(id) = *token {
            let what = format!("revoke the certificate of console {}", daemon.name);
            session.change(&what, Admin::delete_join_token, DeleteJoinTokenRequest { request: None, id }).await?;
            let is_active = async || match dry_run(session, async |session| step(session, daemon).await).await {
                Err(refusal) if refusal.exit() == Exit::Conflict => {
                    Ok(Some(format!("console {} is still active", daemon.name)))
                }
                checked => checked.map(|_| None),
            };
            poll(CONSOLE_TIMEOUT, is_active).await?;
        }
        eprintln!("{}", step(session, daemon).await?);
    }
    Ok(())
}

async fn step(session: &Session, daemon: &NodeDaemon) -> Result<String, Failure> {
    if daemon.kind() == ComponentKind::Mdm {
        return session
            .run(&format!("remove MDM {}", daemon.id), async |admin| admin.remove_daemon(daemon).await)
            .await;
    }
    session.change(&format!("remove {} {}", daemon.kind_word(), daemon.name), Admin::remove_daemon, daemon).await
}
