//! `pflex pool set-copies`: changes a pool's replica count online.

use std::time::{Duration, Instant};

use pflex_admin::Admin;
use pflex_proto::pb::SetCopiesRequest;

use crate::{
    base::error::{Exit, Failure},
    cli::env::CommandEnv,
    connection::session::Session,
    steps::{change::run_confirmed, pool::fetch_pool, rebuild_progress},
    terminal::confirm::ConfirmArgs,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// The number of copies. Each is stored on a different server or fault set.
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    copies: u32,
    /// Wait until all replicas are in sync.
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// Changes a pool's number of copies. Reducing it needs confirmation, like a deletion.
pub(crate) async fn run(env: &CommandEnv, session: &Session, name: &str, args: Args) -> Result<(), Failure> {
    let Args { copies, wait, confirm } = args;
    let started = Instant::now();
    let what = format!("set the copies of pool {name}");
    let before = fetch_pool(session, &what, name).await?.pool.unwrap_or_default().copies;
    let confirm = ConfirmArgs { yes: confirm.yes || copies >= before, ..confirm };
    let action = format!("change the copies of pool {name} from {before} to {copies}");
    let request = SetCopiesRequest { request: None, pool: name.to_owned(), copies };
    let set = async |session: &Session| session.change(&what, Admin::set_copies, request).await;
    let Some(pool) = run_confirmed(session, confirm, &action, name, set).await? else { return Ok(()) };
    super::warn_of_min_in_sync(&pool);
    if copies > before {
        eprintln!("the new replicas are resyncing; follow the progress with `pflex rebuild list`");
    }
    let mut bar = rebuild_progress::bar("resync");
    while wait && fetch_pool(session, &what, name).await.map(|row| row.pgs_degraded + row.pgs_unavailable)? > 0 {
        if env.options.timeout.is_some_and(|limit| started.elapsed() >= limit) {
            return Err(Failure::new(
                Exit::TimedOut,
                format!("{what}: the number of copies is changed, but not all replicas are in sync yet"),
            )
            .remedy("follow the progress with `pflex rebuild list`"));
        }
        rebuild_progress::show_pool(&mut bar, session, name).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
