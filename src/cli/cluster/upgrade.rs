//! `pflex cluster upgrade`: begins or resumes the upgrade, and follows the leader, which does the restarts.

use std::time::{Duration, Instant};

use pflex_admin::{Admin, mdm_read};
use pflex_proto::pb::{ClusterStatus, Pool, ShowUpgradeRequest, UpgradeRequest, UpgradeStatus, upgrade_status::State};

use super::CommandEnv;
use crate::{
    base::{
        error::{Exit, Failure},
        units::format_duration,
    },
    connection::{
        lists::list_all,
        session::{Freshness, Session},
        status::fetch_status,
    },
    output::{Document, Record, Value},
    steps::{change::dry_run, drain::WAIT_TIMEOUT},
    terminal::confirm::{ConfirmArgs, confirm_local},
};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// A cluster with one MDM has no leader while that MDM restarts.
const LEADER_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct Args {
    /// The release that is installed on the nodes [default: this program's release].
    #[arg(long, value_name = "VERSION")]
    to: Option<String>,
    /// Also restart clients with NBD connections, and NVMe gateways. Their applications lose those connections.
    #[arg(long)]
    clients: bool,
    /// Give up the upgrade. A restart that has begun is completed.
    #[arg(long, conflicts_with_all = ["to", "clients", "dry_run"])]
    cancel: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub(super) async fn run(args: Args, env: &CommandEnv, session: &Session) -> Result<(), Failure> {
    let release = args.to.unwrap_or_else(|| env!("CARGO_PKG_VERSION").to_owned());
    let request =
        UpgradeRequest { request: None, release: release.clone(), with_clients: args.clients, cancel: args.cancel };
    if args.cancel {
        let cancelled = session.change("cancel the upgrade", Admin::upgrade, request).await?;
        return env.print(&Document::One(record(&cancelled)));
    }
    let what = format!("upgrade to {release}");
    let running = show(session, &what).await?;
    // To follow an upgrade needs no second confirmation.
    if running.state() != State::Running || args.clients || args.confirm.dry_run {
        dry_run(session, async |session| session.change(&what, Admin::upgrade, request.clone()).await).await?;
        let fresh = Freshness::Linearizable;
        let pools = mdm_read!(session, "list pools", fresh, Admin.list_pools(list_all(fresh)))?.pools;
        let pools: Vec<_> = pools.into_iter().filter_map(|row| row.pool).collect();
        for cost in costs(&fetch_status(session, fresh).await?, &pools) {
            eprintln!("warning: {cost}");
        }
        if !confirm_local(args.confirm, &format!("restart the daemons one at a time with release {release}"), &release)?
        {
            return Ok(());
        }
    }
    if running.state() != State::Running || args.clients || running.release != release {
        session.change(&what, Admin::upgrade, request).await?;
    }
    let limit = env.options.timeout.unwrap_or(WAIT_TIMEOUT);
    let finished = follow(&env.session()?.with_timeout(limit.min(LEADER_TIMEOUT)), &what, limit).await?;
    env.print(&Document::One(record(&finished)))
}

async fn show(session: &Session, what: &str) -> Result<UpgradeStatus, Failure> {
    mdm_read!(session, what, Freshness::Linearizable, Nodes.show_upgrade(ShowUpgradeRequest {}))
}

/// Prints each step until the upgrade has finished.
async fn follow(session: &Session, what: &str, limit: Duration) -> Result<UpgradeStatus, Failure> {
    let started = Instant::now();
    let mut shown = String::new();
    loop {
        let status = show(session, what).await?;
        match status.state() {
            State::Finished => return Ok(status),
            State::Stopped => {
                let stopped = Failure::new(Exit::Conflict, format!("{what}: stopped: {}", status.description));
                return Err(stopped.remedy("then run this command again to resume"));
            }
            State::Cancelled | State::None => return Err(Failure::new(Exit::Conflict, format!("{what}: cancelled"))),
            State::Running if started.elapsed() >= limit => {
                let why = format!("{what}: timed out after {}: {}", format_duration(limit), status.description);
                return Err(
                    Failure::new(Exit::TimedOut, why).remedy("it continues; run this command again to follow it")
                );
            }
            State::Running if status.description != shown => {
                shown = status.description;
                eprintln!("{shown}");
            }
            State::Running => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Says what has no failure to spare during a restart.
fn costs(status: &ClusterStatus, pools: &[Pool]) -> Vec<String> {
    let quorum = match status.failures_survived {
        Some(0) => Some("while an MDM restarts, changes wait".to_owned()),
        Some(1) => Some("while an MDM restarts, the quorum survives no further failure".to_owned()),
        _ => None,
    };
    let pool = |pool: &Pool| match pool.copies {
        1 => Some(format!("IO of pool {} waits", pool.name)),
        copies if pool.min_in_sync == copies => Some(format!("writes to pool {} wait", pool.name)),
        2 => Some(format!("pool {} survives no further failure", pool.name)),
        _ => None,
    };
    quorum
        .into_iter()
        .chain(pools.iter().filter_map(pool).map(|cost| format!("while a server restarts, {cost}")))
        .collect()
}

fn record(status: &UpgradeStatus) -> Record {
    Record::new(&status.release)
        .column("release", "RELEASE", &status.release)
        .column("state", "STATE", status.state().as_str_name().to_lowercase())
        .column("restarts", "RESTARTS", status.restarts)
        .detail("left_out", "LEFT OUT", Value::sentences(status.left_out.clone()))
}
