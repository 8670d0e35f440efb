//! `pflex pool set-copies`: a pool keeps more or fewer copies, while IO goes on.

use std::time::{Duration, Instant};

use pflex_proto::pb::{SetCopiesRequest, admin_client::AdminClient};

use super::{Tool, doubling::look};
use crate::{
    client::{Session, change},
    confirm::{ConfirmArgs, confirmed},
    error::{Exit, Failure},
};

/// Between two looks.
const PAUSE: Duration = Duration::from_millis(500);

#[derive(clap::Args, Debug)]
pub(super) struct Args {
    /// Each is on another server or fault set.
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    copies: u32,
    /// Return when all copies are in sync.
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// Fewer copies are asked about like a deletion.
pub(super) async fn run(tool: &Tool, session: &Session, name: &str, args: Args) -> Result<(), Failure> {
    let (Args { copies, wait, confirm }, started) = (args, Instant::now());
    let what = format!("set the copies of pool {name}");
    let before = look(session, &what, name).await?.pool.unwrap_or_default().copies;
    let confirm = ConfirmArgs { yes: confirm.yes || copies >= before, ..confirm };
    let action = format!("change the copies of pool {name} from {before} to {copies}");
    let request = SetCopiesRequest { request: None, pool: name.to_owned(), copies };
    let set = async |session: &Session| change!(session, &what, AdminClient.set_copies(request));
    if confirmed(session, confirm, &action, name, set).await?.is_none() {
        return Ok(());
    }
    if copies > before {
        eprintln!("the new copies are being filled; `pflex rebuild list` shows how far that is");
    }
    while wait && look(session, &what, name).await.map(|row| row.pgs_degraded + row.pgs_unavailable)? > 0 {
        if tool.options.timeout.is_some_and(|limit| started.elapsed() >= limit) {
            return Err(Failure::new(Exit::TimedOut, format!("{what}: they are set, but not all are in sync yet"))
                .remedy("`pflex rebuild list` shows what they wait for"));
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}
