//! `pflex sds maintenance`: prepares a server for a planned stop. The MDM checks that all data stays available, moves
//! the server's primary roles elsewhere, and starts no rebuild while it is down. The operator stops and starts the
//! server. Protected maintenance first moves all its replicas to other servers.

use std::time::{Duration, Instant};

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_proto::pb::{MaintenanceReply, MaintenanceRequest, ShowDrainRequest};

use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    cli::{env::CommandEnv, help::name_completion::NameKind},
    connection::{
        lists::{expect_one, list_named},
        session::{Freshness, Session},
    },
    steps::drain,
};

/// Default timeout of `--wait`: enough for the replicas of a busy server to resync.
const WAIT_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Subcommand, Debug)]
#[command(arg_required_else_help = true)]
pub(crate) enum Verb {
    /// Prepare a server to be stopped: move its primary roles away, and do not rebuild its replicas while it is down.
    #[command(
        after_help = "Refused if a placement group would be left without a replica in service; `--wait` waits for\n\
                      replicas that are still resyncing. Running the command again repeats the check.\n\n\
                      `--protected` keeps full redundancy: all replicas move to other servers before maintenance\n\
                      begins. Refused if the other servers cannot hold them. `exit` ends it at any time and moves\n\
                      replicas back.\n\n\
                      Example:\n  \
                      pflex sds maintenance enter sds1 --wait\n  \
                      pflex sds maintenance enter sds1 --protected --wait"
    )]
    Enter {
        #[arg(add = NameKind::Servers.candidates())]
        name: String,
        /// Wait until the server can be stopped [default limit: 10m; 24h with --protected].
        #[arg(long)]
        wait: bool,
        /// First move all its replicas to other servers, so that redundancy is not reduced while it is down.
        #[arg(long)]
        protected: bool,
    },
    /// End maintenance. If the server is still down, it is treated as failed from now on.
    #[command(after_help = "Example:\n  pflex sds maintenance exit sds1 --wait")]
    Exit {
        #[arg(add = NameKind::Servers.candidates())]
        name: String,
        /// Wait until the server is active and its replicas are in sync [default limit: 10m].
        #[arg(long)]
        wait: bool,
    },
}

/// Puts a storage server into maintenance mode or takes it out, and returns the server's name.
pub(crate) async fn run(verb: Verb, env: &CommandEnv, session: &Session) -> Result<String, Failure> {
    let deadline = Instant::now() + env.options.timeout.unwrap_or(WAIT_TIMEOUT);
    match verb {
        Verb::Enter { name, wait, protected: true } => enter_protected(env, session, name, wait).await,
        Verb::Enter { name, wait, protected: false } => {
            let what = format!("enter maintenance of server {name}");
            let mut reported = false;
            let reply = loop {
                let request = MaintenanceRequest { request: None, sds: name.clone(), protected: false };
                match session.change(&what, Admin::enter_server_maintenance, request).await {
                    Ok(reply) => break reply,
                    // A refusal to enter maintenance may clear as replicas resync, so retry it; other errors are
                    // permanent.
                    Err(refusal) if wait && refusal.exit() == Exit::Conflict => {
                        if Instant::now() >= deadline {
                            return Err(refusal);
                        }
                        if !std::mem::replace(&mut reported, true) {
                            eprintln!("waiting: {refusal}");
                        }
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                    Err(failure) => return Err(failure),
                }
            };
            eprintln!("server {name} is in maintenance and may be stopped");
            warn_of_host(&name, &reply);
            Ok(name)
        }
        Verb::Exit { name, wait } => {
            let what = format!("exit maintenance of server {name}");
            let request = MaintenanceRequest { request: None, sds: name.clone(), protected: false };
            session.change(&what, Admin::exit_server_maintenance, request).await?;
            while let Some(missing) = if wait { not_ready_reason(session, &what, &name).await? } else { None } {
                if Instant::now() >= deadline {
                    let limit = format_duration(env.options.timeout.unwrap_or(WAIT_TIMEOUT));
                    let why = format!("{what}: maintenance has ended, but {missing} after {limit}");
                    let remedy = format!("see `pflex why {name}`, or give a longer --timeout");
                    return Err(Failure::new(Exit::TimedOut, why).remedy(remedy));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(name)
        }
    }
}

/// Enters protected maintenance, which moves all replicas off the server and takes as long as a drain.
async fn enter_protected(env: &CommandEnv, session: &Session, name: String, wait: bool) -> Result<String, Failure> {
    let what = format!("enter protected maintenance of server {name}");
    let request = MaintenanceRequest { request: None, sds: name.clone(), protected: true };
    let reply = session.change(&what, Admin::enter_server_maintenance, request).await?;
    warn_of_host(&name, &reply);
    let mut entered = reply.entered;
    let mut left = reply.copies_left;
    if !entered {
        eprintln!(
            "server {name}: moving {left} replicas to other servers first; `pflex sds show {name}` shows when \
                 it is in maintenance"
        );
    }
    let limit = env.options.timeout.unwrap_or(drain::WAIT_TIMEOUT);
    let deadline = Instant::now() + limit;
    let mut reported = String::new();
    while wait && !entered {
        let fresh = Freshness::Linearizable;
        let progress = ShowDrainRequest { stale: false, sds: name.clone(), device_id: 0 };
        let progress = mdm_read!(session, &what, fresh, Topology.show_drain(progress))?;
        let row =
            expect_one(mdm_read!(session, &what, fresh, Admin.list_sds(list_named(fresh, &name)))?.sds, "sds", &name)?;
        let sds = row.sds.unwrap_or_default();
        entered = sds.maintenance_since_ms.is_some();
        left = progress.copies_left;
        if !entered && sds.protected_since_ms.is_none() {
            let why = format!("{what}: maintenance was cancelled while this command was waiting");
            return Err(Failure::new(Exit::Conflict, why).remedy("run the command again to enter maintenance"));
        }
        let words = drain::progress(&progress);
        if !entered && left > 0 && reported != words {
            eprintln!("{words}");
            reported.clone_from(&words);
        }
        if !entered && Instant::now() >= deadline {
            let why = format!("{what}: timed out after {}: {words}", format_duration(limit));
            return Err(Failure::new(Exit::TimedOut, why).remedy(
                "the move continues; watch it with `pflex sds show NAME`, or cancel it with `pflex sds \
                     maintenance exit NAME`",
            ));
        }
        tokio::time::sleep(if entered { Duration::ZERO } else { POLL_INTERVAL }).await;
    }
    if entered {
        eprintln!("server {name} is in maintenance and may be stopped: all its replicas have moved to other servers");
    }
    Ok(name)
}

fn warn_of_host(name: &str, MaintenanceReply { host_warning, .. }: &MaintenanceReply) {
    if !host_warning.is_empty() {
        eprintln!(
            "warning: keep the rest of its host running: {host_warning}; `pflex node maintenance enter {name} --wait` \
             waits until the whole host may stop"
        );
    }
}

/// Why the server is not fully back in service; `None` once it is active and its replicas are in sync.
pub(crate) async fn not_ready_reason(session: &Session, what: &str, name: &str) -> Result<Option<String>, Failure> {
    let fresh = Freshness::Linearizable;
    let row = expect_one(mdm_read!(session, what, fresh, Admin.list_sds(list_named(fresh, name)))?.sds, "sds", name)?;
    Ok(if !row.sds.is_some_and(|sds| sds.alive) {
        Some("the server is down".to_owned())
    } else if let Some(device) = row.devices.iter().find(|device| !device.alive) {
        Some(format!("its device {} ({}) is down", device.id, device.path))
    } else {
        (row.pgs_joining > 0).then(|| format!("{} of its replicas are not in sync", row.pgs_joining))
    })
}
