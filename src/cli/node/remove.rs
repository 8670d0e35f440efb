//! `pflex node remove`. It keeps no state, so a repeated command removes what is left.

use std::time::Duration;

use pflex_admin::{mdm_read, mdm_write};
use pflex_proto::pb::{
    ComponentKind, DeleteJoinTokenRequest, DeleteRequest, ListJoinTokensRequest, NodeDaemon, RemoveConsoleRequest,
    RemoveNodeRequest,
};

use super::{daemons_of, fetch, maintenance::poll};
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
        members::MembershipChange,
    },
    terminal::confirm::{ConfirmArgs, confirm_local},
};

/// The MDM goes last, because its certificate may be the caller's.
const ORDER: [ComponentKind; 4] = [ComponentKind::Sds, ComponentKind::Sdc, ComponentKind::Mgmt, ComponentKind::Mdm];
/// Covers the heartbeats that a console must miss before it can be removed.
const CONSOLE_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) async fn run(env: &CommandEnv, session: &Session, name: &str, args: ConfirmArgs) -> Result<(), Failure> {
    let row = fetch(session, name, Freshness::Linearizable).await?;
    // A new host that reuses a dead one's address forms one node with it.
    if name != row.address && ORDER[..2].iter().any(|kind| daemons_of(&row, *kind).count() > 1) {
        let why = format!("remove node {name}: it has several servers or clients; see `pflex node show {name}`");
        return Err(Failure::new(Exit::Conflict, why)
            .remedy("name the node by its address to remove all, or use `pflex sds remove` and `pflex sdc remove`"));
    }
    let mut tokens = Vec::new();
    if daemons_of(&row, ComponentKind::Mgmt).next().is_some() {
        let request = ListJoinTokensRequest::default();
        tokens = mdm_read!(session, "list join tokens", Freshness::Linearizable, Joining.list_tokens(request))?.tokens;
        tokens.retain(|token| token.kind() == ComponentKind::Mgmt && !token.used_by.is_empty());
    }
    // The last console that runs is left running, or nothing would send alerts.
    let status = fetch_status(session, Freshness::Linearizable).await?;
    let mut running = status.components.iter().filter(|it| it.kind() == ComponentKind::Mgmt && it.status == "ACTIVE");
    if running.all(|console| daemons_of(&row, ComponentKind::Mgmt).any(|own| own.name == console.name)) {
        tokens.retain(|token| !daemons_of(&row, ComponentKind::Mgmt).any(|own| own.active && own.name == token.name));
    }
    let token_of = |daemon: &NodeDaemon| {
        tokens.iter().find(|token| daemon.kind() == ComponentKind::Mgmt && token.name == daemon.name).map(|it| it.id)
    };
    let is_running_console = |daemon: &NodeDaemon| daemon.kind() == ComponentKind::Mgmt && daemon.active;
    // A console that runs would register again, unless it has a join token, whose deletion revokes its certificate.
    let (consoles, daemons): (Vec<_>, Vec<_>) = ORDER
        .into_iter()
        .flat_map(|kind| daemons_of(&row, kind))
        .partition(|daemon| is_running_console(daemon) && token_of(daemon).is_none());
    let drains: Vec<_> = daemons_of(&row, ComponentKind::Sds)
        .filter(|_| !row.devices.is_empty())
        .map(|server| DrainTarget::Sds(server.name.clone()))
        .collect();
    // A refusal must not come after hours of draining.
    for target in &drains {
        dry_run(session, async |session| drain::request(session, target, false).await).await?;
    }
    for daemon in daemons.iter().filter(|daemon| daemon.kind() != ComponentKind::Sds && !is_running_console(daemon)) {
        dry_run(session, async |session| step(session, daemon).await).await?;
    }
    let is_own = |id| daemons_of(&row, ComponentKind::Mdm).any(|own| own.id == id);
    let candidates = || status.members.iter().filter(|member| member.spare || member.role != "learner");
    if candidates().count() >= 3 && candidates().filter(|member| !is_own(member.id)).count() < 3 {
        eprintln!("warning: fewer than three MDMs will remain, so one failure would end the quorum");
    }
    let names: Vec<_> = daemons.iter().map(|daemon| format!("{} {}", daemon.kind_word(), daemon.name)).collect();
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
    for daemon in daemons {
        if let Some(id) = token_of(daemon) {
            let what = format!("revoke the certificate of console {}", daemon.name);
            mdm_write!(session, &what, Joining.delete_token(DeleteJoinTokenRequest { request: None, id }))?;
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
    for console in consoles {
        eprintln!("console {0} still runs; stop it, and run `pflex mgmt remove {0}`", console.name);
    }
    eprintln!("node {} is removed; if the host still runs, run `pflex setup stop` there", row.name);
    Ok(())
}

/// Removes one daemon, and says so.
async fn step(session: &Session, daemon: &NodeDaemon) -> Result<String, Failure> {
    let name = daemon.name.clone();
    let label = format!("{} {}", daemon.kind_word(), daemon.name);
    let what = format!("remove {label}");
    match daemon.kind() {
        ComponentKind::Sds => {
            mdm_write!(session, &what, Admin.delete_sds(DeleteRequest { request: None, name }))?;
        }
        ComponentKind::Sdc => {
            mdm_write!(session, &what, Admin.delete_sdc(DeleteRequest { request: None, name }))?;
        }
        ComponentKind::Mgmt | ComponentKind::Unspecified => {
            mdm_write!(session, &what, Cluster.remove_console(RemoveConsoleRequest { request: None, name }))?;
        }
        ComponentKind::Mdm => {
            let change = MembershipChange::Remove(RemoveNodeRequest { id: daemon.id, ..RemoveNodeRequest::default() });
            return Ok(change.step(session).await?.step);
        }
    }
    Ok(format!("{label} was removed"))
}
