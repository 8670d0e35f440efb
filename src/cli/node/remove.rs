//! `pflex node remove`. It keeps no state, so a repeated command removes what is left.

use std::time::Duration;

use pflex_admin::{Admin, node::Departure};
use pflex_proto::pb::{ComponentKind, DeleteJoinTokenRequest, NodeDaemon};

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
    let row = fetch(session, name, Freshness::Linearizable).await?;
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
    if let Some(warning) = plan.warning {
        eprintln!("warning: {warning}");
    }
    let names: Vec<_> = plan.daemons.iter().map(|it| format!("{} {}", it.daemon.kind_word(), it.daemon.name)).collect();
    if !confirm_local(args, &format!("drain node {}, and permanently remove {}", row.name, names.join(", ")), name)? {
        return Ok(());
    }
    let mut started = Vec::new();
    for target in &drains {
        started.push(drain::request(session, target, false).await?);
    }
    for (target, reply) in drains.iter().zip(started) {
        drain::wait(session, target, reply, env.options.timeout).await?;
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
    for console in &plan.consoles {
        eprintln!("console {console} still runs; stop it, and run `pflex mgmt remove {console}`");
    }
    eprintln!("node {} is removed; if the host still runs, run `pflex setup stop` there", row.name);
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
