//! `pflex node maintenance`: the turns in which hosts may stop. The leader gives them out, so that the commands are safe
//! to run on all hosts at once.

use std::time::{Duration, Instant};

use clap::Subcommand;
use pflex_admin::Admin;
use pflex_mdm_core::command::{NODES_VERSION, releases::command_version_of};
use pflex_proto::pb::{ComponentKind, NodeMaintenanceRequest, node_chore};

use super::{NodeArg, daemons_of, fetch};
use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    cli::{env::CommandEnv, topology::maintenance::not_ready_reason},
    connection::{
        session::{Freshness, Session},
        status::fetch_status,
    },
    steps::drain::WAIT_TIMEOUT,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// Prepare a node to be stopped. Refused unless the data and the quorum can do without it.
    #[command(after_help = "Example:\n  pflex node maintenance enter node2 --wait")]
    Enter {
        #[command(flatten)]
        node: NodeArg,
        /// Wait for this node's turn [default limit: 24h].
        #[arg(long)]
        wait: bool,
    },
    /// End the node's turn once it is back in service. If it is still down, it is treated as failed from now on.
    #[command(after_help = "Example:\n  pflex node maintenance exit node2 --wait")]
    Exit {
        #[command(flatten)]
        node: NodeArg,
        /// Wait until its server and MDM are active, and its replicas are in sync [default limit: 24h].
        #[arg(long)]
        wait: bool,
    },
}

/// Returns the node's name.
pub(super) async fn run(verb: Verb, env: &CommandEnv, session: &Session) -> Result<String, Failure> {
    let limit = env.options.timeout.unwrap_or(WAIT_TIMEOUT);
    match verb {
        Verb::Enter { node: NodeArg { name }, wait } => {
            let what = format!("enter maintenance of node {name}");
            let wait = wait && turn_can_come(session, &name).await?;
            let enter = async || {
                let request = NodeMaintenanceRequest { request: None, node: name.clone() };
                match session.change(&what, Admin::enter_node_maintenance, request).await {
                    Err(refusal) if wait && refusal.exit() == Exit::Conflict => Ok(Some(refusal.without_remedy())),
                    entered => entered.map(|_| None),
                }
            };
            poll(limit, enter).await?;
            eprintln!("node {name} is in maintenance and may be stopped");
            for cost in fetch(session, &name, Freshness::Linearizable).await?.costs_of_turn {
                eprintln!("while it is stopped, {cost}");
            }
            Ok(name)
        }
        Verb::Exit { node: NodeArg { name }, wait } => {
            let what = format!("exit maintenance of node {name}");
            let request = NodeMaintenanceRequest { request: None, node: name.clone() };
            session.change(&what, Admin::exit_node_maintenance, request).await?;
            if wait {
                poll(limit, async || missing(session, &what, &name).await).await?;
            }
            Ok(name)
        }
    }
}

/// No wait helps a node with several servers, one that is being removed, one of fewer than three voters, or a cluster with an MDM of an earlier
/// release.
async fn turn_can_come(session: &Session, name: &str) -> Result<bool, Failure> {
    let status = fetch_status(session, Freshness::Linearizable).await?;
    let mut mdms = status.components.iter().filter(|component| component.kind() == ComponentKind::Mdm);
    let row = fetch(session, name, Freshness::Linearizable).await?;
    let voters: Vec<_> = status.members.iter().filter(|member| member.role != "learner").map(|it| it.id).collect();
    Ok(daemons_of(&row, ComponentKind::Sds).count() <= 1
        && row.chore.as_ref().is_none_or(|chore| chore.kind() != node_chore::Kind::Removal)
        && (voters.len() >= 3 || daemons_of(&row, ComponentKind::Mdm).all(|mdm| !voters.contains(&mdm.id)))
        && mdms.all(|mdm| command_version_of(&mdm.version).is_none_or(|version| version >= NODES_VERSION)))
}

/// Repeats `step` until it names no obstacle.
pub(super) async fn poll(
    limit: Duration,
    step: impl AsyncFn() -> Result<Option<String>, Failure>,
) -> Result<(), Failure> {
    let started = Instant::now();
    let mut shown = None::<Instant>;
    while let Some(obstacle) = step().await? {
        if started.elapsed() >= limit {
            return Err(Failure::new(
                Exit::TimedOut,
                format!("timed out after {}: {obstacle}", format_duration(limit)),
            ));
        }
        if shown.is_none_or(|shown| shown.elapsed() >= Duration::from_secs(30)) {
            eprintln!("waiting: {obstacle}");
            shown = Some(Instant::now());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Says why the node is not fully back in service.
async fn missing(session: &Session, what: &str, name: &str) -> Result<Option<String>, Failure> {
    let row = fetch(session, name, Freshness::Linearizable).await?;
    if let Some(chore) = row.chore.as_ref().filter(|chore| chore.kind() == node_chore::Kind::Return) {
        return Ok(Some(format!("node {name} is {}", chore.description)));
    }
    for server in daemons_of(&row, ComponentKind::Sds) {
        if let Some(why) = not_ready_reason(session, what, &server.name).await? {
            return Ok(Some(format!("node {name}: {why}")));
        }
    }
    let down = daemons_of(&row, ComponentKind::Mdm).find(|mdm| !mdm.active);
    Ok(down.map(|mdm| format!("node {name}: {} is down", mdm.name)))
}
