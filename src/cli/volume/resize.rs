//! `pflex volume resize`.

use pflex_admin::Admin;
use pflex_common::input::NewSize;
use pflex_proto::pb::{ResizeVolumeRequest, ShrinkVolumeRequest};

use super::{find, print, warnings};
use crate::{
    base::{
        error::Failure,
        units::{format_size, parse_new_size},
    },
    cli::{attach, env::CommandEnv, help::name_completion::NameKind, snapshot},
    connection::session::{Freshness, Session},
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[arg(add = NameKind::Volumes.candidates())]
    name: String,
    /// The new size, like 20GiB, or an increase, like +5G; rounded up to a multiple of 4KiB.
    #[arg(long, value_parser = parse_new_size)]
    size: NewSize,
    /// Shrink even if data was written beyond the new size, and discard that data.
    #[arg(long)]
    discard_data: bool,
    /// Wait until this host's device of the volume, if it has one, has the new size. Requires root.
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// Grows or shrinks a volume. Shrinking needs confirmation, like a deletion.
pub(super) async fn run(args: Args, env: &CommandEnv, session: &Session) -> Result<(), Failure> {
    let Args { name, size, discard_data, wait, confirm } = args;
    let current = find(session, Freshness::Linearizable, "resize", &name).await?;
    let before = current.size_bytes;
    let size = size.resolve(before);
    let old = format_size(before);
    let new = format_size(size);
    let what = format!("resize volume {name}");
    let wait = wait.then(|| attach::SizeWait::new(env, &what)).transpose()?;
    let volume = if size < before {
        let attached = attach::where_attached(session, &current).await?;
        let attached = attached.map(|places| format!(" ({places})")).unwrap_or_default();
        let shrink = format!("shrink volume {name}{attached} from {old} to {new}");
        let action = match discard_data {
            true => format!("{shrink} and discard the data beyond the new size"),
            false => format!("{shrink} if it has no data beyond the new size"),
        };
        let request = ShrinkVolumeRequest { request: None, volume: name.clone(), size_bytes: size, discard_data };
        let shrink = async |session: &Session| session.change(&what, Admin::shrink_volume, request).await;
        run_confirmed(&snapshot::with_barrier_timeout(env, session), confirm, &action, &name, shrink).await?
    } else {
        let action = format!("resize volume {name} from {old} to {new}");
        let request = ResizeVolumeRequest { request: None, name: name.clone(), size_bytes: size };
        let grow = async |session: &Session| session.change(&what, Admin::grow_volume, request).await;
        run_confirmed(session, ConfirmArgs { yes: true, ..confirm }, &action, &name, grow).await?
    };
    let Some(volume) = volume else { return Ok(()) };
    if let Some(wait) = wait {
        wait.run(session, &volume).await?;
    }
    if size > before {
        warnings::warn_if_overcommitted(session, &volume).await;
        if let Ok(Some(places)) = attach::where_attached(session, &volume).await {
            eprintln!("note: it is {places}; grow its file system there with resize2fs or xfs_growfs");
        }
    }
    print(env, session, &volume).await
}
