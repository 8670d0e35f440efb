//! `pflex volume move`, `flatten` and `moves`. The servers copy the data, so the operation continues if the
//! command exits.

use std::time::{Duration, Instant};

use pflex_admin::{Admin, mdm_read};
use pflex_proto::pb::{
    CancelMoveRequest, ListMovesRequest, MoveVolumeRequest, ShowMoveReply, ShowMoveRequest, TreeMoveStatus,
};

use super::{CommandEnv, NameKind};
use crate::{
    base::{
        error::{Exit, Failure},
        units::format_size,
    },
    connection::session::{Freshness, Session},
    output::{Document, Record, Value},
    terminal::progress::{Progress, Unit},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("action").required(true))]
pub(in crate::cli) struct MoveArgs {
    #[arg(add = NameKind::Volumes.candidates())]
    name: String,
    /// The destination pool.
    #[arg(long, group = "action", add = NameKind::Pools.candidates(), value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pool: Option<String>,
    /// Show the progress of the volume's move or flatten.
    #[arg(long, group = "action")]
    status: bool,
    /// Cancel the move or flatten. The volume stays in its pool, and the copied data is freed.
    #[arg(long, group = "action")]
    cancel: bool,
    /// Wait until the volume is in the new pool.
    #[arg(long, conflicts_with_all = ["status", "cancel"])]
    wait: bool,
}

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct FlattenArgs {
    #[arg(add = NameKind::Volumes.candidates())]
    name: String,
    /// Wait until the flatten ends. Otherwise `pflex volume move NAME --status` shows its progress.
    #[arg(long)]
    wait: bool,
}

pub(super) async fn move_volume(env: &CommandEnv, session: &Session, args: MoveArgs) -> Result<(), Failure> {
    let MoveArgs { name, pool, cancel, wait, .. } = args;
    if let Some(pool) = pool {
        let request = MoveVolumeRequest { request: None, volume: name.clone(), pool };
        return start_move(env, session, &format!("move volume {name}"), request, wait).await;
    }
    if cancel {
        let request = CancelMoveRequest { request: None, volume: name.clone() };
        session.change(&format!("cancel the move of volume {name}"), Admin::cancel_move, request).await?;
    }
    print(env, fetch_move(session, &format!("show the move of volume {name}"), &name).await?)
}

pub(super) async fn flatten(
    env: &CommandEnv,
    session: &Session,
    FlattenArgs { name, wait }: FlattenArgs,
) -> Result<(), Failure> {
    let request = MoveVolumeRequest { request: None, volume: name.clone(), pool: String::new() };
    start_move(env, session, &format!("flatten volume {name}"), request, wait).await
}

pub(super) async fn list(env: &CommandEnv, session: &Session) -> Result<(), Failure> {
    let records = running_moves(session).await?.into_iter().map(record).collect();
    env.print(&Document::List("running moves", records))
}

pub(in crate::cli) async fn running_moves(session: &Session) -> Result<Vec<ShowMoveReply>, Failure> {
    let fresh = Freshness::Linearizable;
    Ok(mdm_read!(session, "list volume moves", fresh, Relocation.list_moves(ListMovesRequest {}))?.moves)
}

/// A flatten is a move within one pool.
pub(in crate::cli) fn kind(from_pool: &str, moving: &TreeMoveStatus) -> &'static str {
    if moving.to_pool == from_pool { "flatten" } else { "move" }
}

async fn start_move(
    env: &CommandEnv,
    session: &Session,
    what: &str,
    request: MoveVolumeRequest,
    wait: bool,
) -> Result<(), Failure> {
    let name = request.volume.clone();
    let started = Instant::now();
    let is_flatten = request.pool.is_empty();
    let mut bar = Progress::new(if is_flatten { "flatten" } else { "move" }, Unit::Bytes);
    // Starting the move changes the volume's tree, so its usage is incomplete until the servers count again.
    let mut total = if wait && bar.is_visible() { estimate_bytes(session, &name, is_flatten).await } else { None };
    let to_tree = session.change(what, Admin::move_volume, request).await?.to_tree_id;
    let mut last_report = started;
    loop {
        let shown = fetch_move(session, what, &name).await?;
        let is_done = shown.volume.as_ref().is_some_and(|volume| volume.vtree_id == to_tree);
        if !wait || is_done {
            drop(bar);
            match (is_done, is_flatten) {
                (true, true) => eprintln!("volume {name} shares no data with other volumes"),
                (true, false) => eprintln!("volume {name} is in pool {}", shown.pool),
                (false, _) => eprintln!("volume {name} is being copied; follow it with `pflex volume moves`"),
            }
            return print(env, shown);
        }
        let Some(moving) = shown.moving.filter(|moving| moving.to_tree_id == to_tree) else {
            let why = format!("{what}: the operation was cancelled, and the volume is still in pool {}", shown.pool);
            return Err(Failure::new(Exit::Conflict, why).remedy("`pflex event list` has the reason"));
        };
        if env.options.timeout.is_some_and(|limit| started.elapsed() >= limit) {
            return Err(Failure::new(Exit::TimedOut, format!("{what}: still running, {}", progress(&moving)))
                .remedy(format!("follow it with `pflex volume move {name} --status`, or stop it with --cancel")));
        }
        if bar.is_visible() {
            if total.is_none() {
                total = estimate_bytes(session, &name, is_flatten).await;
            }
            // Later rounds copy what was written meanwhile, which the estimate does not cover.
            bar.set(moving.copied_bytes, total.filter(|_| moving.round <= 1));
            let round = (moving.round > 1).then(|| format!("round {}", moving.round));
            bar.describe(round.as_slice(), &[moving.trouble]);
        } else if last_report.elapsed() >= PROGRESS_INTERVAL {
            last_report = Instant::now();
            eprintln!("{}", progress(&moving));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Estimates the bytes that the first round copies; `None` until the servers have counted the volume's data.
async fn estimate_bytes(session: &Session, name: &str, is_flatten: bool) -> Option<u64> {
    session.leader().await.ok()?.bytes_to_move(name, is_flatten).await.filter(|bytes| *bytes > 0)
}

async fn fetch_move(session: &Session, what: &str, name: &str) -> Result<ShowMoveReply, Failure> {
    mdm_read!(session, what, Freshness::Linearizable, Relocation.show_move(ShowMoveRequest { volume: name.to_owned() }))
}

pub(in crate::cli) fn progress(TreeMoveStatus { round, copied_bytes, trouble, .. }: &TreeMoveStatus) -> String {
    let waits = if trouble.is_empty() { String::new() } else { format!("; waiting: {trouble}") };
    format!("{} copied, round {round}{waits}", format_size(*copied_bytes))
}

fn print(env: &CommandEnv, shown: ShowMoveReply) -> Result<(), Failure> {
    env.print(&Document::One(record(shown)))
}

fn record(ShowMoveReply { volume, pool, moving }: ShowMoveReply) -> Record {
    let name = volume.unwrap_or_default().name;
    let moving = moving.as_ref();
    Record::named(&name)
        .column("name", "NAME", &name)
        .column("pool", "POOL", &pool)
        .column("moving_to", "MOVING TO", moving.map(|moving| &moving.to_pool))
        .column("round", "ROUND", moving.map(|moving| moving.round))
        .column("copied_bytes", "COPIED", moving.map(|moving| Value::Bytes(moving.copied_bytes)))
        .column("trouble", "PROBLEM", moving.map(|moving| &moving.trouble).filter(|trouble| !trouble.is_empty()))
        .column("kind", "KIND", moving.map(|moving| kind(&pool, moving)))
}
