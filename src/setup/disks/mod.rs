//! `pflex setup disks`, `add-disk`, `grow-disk`, `replace-disk`, `remove-disk` and `wipe-disk`: this host's disks.
//!
//! Like the rest of `pflex setup`, they keep no state of their own. Each step is skipped if the configuration or the
//! cluster shows that it is done, so an interrupted command can be repeated.

mod add;
mod entries;
mod grow;
mod list;
mod local_server;
mod remove;
pub(super) mod survey;
mod wipe;

use std::path::PathBuf;

use pflex_admin::mdm_read;
use pflex_proto::pb::{ListRequest, SdsRow};

pub(super) use self::{
    add::add,
    grow::grow,
    list::{list, warn_of_absent},
    remove::{remove, replace},
    wipe::wipe,
};
use super::DirArg;
use crate::{
    args::target::Target,
    base::{error::Failure, units::parse_size},
    connection::session::{Freshness, Session},
    terminal::confirm::ConfirmArgs,
};

#[derive(clap::Args, Debug)]
pub(crate) struct ListArgs {
    /// Only these disks or files.
    #[arg(value_name = "DISK")]
    disks: Vec<PathBuf>,
    /// Only disks that can be added: blank ones, and devices that keep their data.
    #[arg(long)]
    unused: bool,
    #[command(flatten)]
    dir: DirArg,
    #[command(flatten)]
    target: Target,
}

#[derive(clap::Args, Debug)]
pub(crate) struct AddArgs {
    /// A blank disk to format, a file to create, or a device of this cluster, which keeps its data.
    #[arg(value_name = "DISK", required = true)]
    disks: Vec<PathBuf>,
    /// The pool of new devices [default: the first pool of the server's protection domain].
    #[arg(long)]
    pool: Option<String>,
    /// Size of newly created device files, like 100GiB [default: 16GiB].
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    device_size: Option<u64>,
    #[command(flatten)]
    dir: DirArg,
    #[command(flatten)]
    target: Target,
}

#[derive(clap::Args, Debug)]
pub(crate) struct GrowArgs {
    /// A disk or device file that is in service on this host's server.
    #[arg(value_name = "DISK", required = true)]
    disks: Vec<PathBuf>,
    /// New size of device files, like 200GiB [default: their present size].
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    device_size: Option<u64>,
    #[command(flatten)]
    dir: DirArg,
}

#[derive(clap::Args, Debug)]
pub(crate) struct RemoveArgs {
    /// The disk to remove: its device id, or its path. It may be dead or missing.
    old: String,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    dir: DirArg,
    #[command(flatten)]
    target: Target,
}

#[derive(clap::Args, Debug)]
pub(crate) struct ReplaceArgs {
    #[command(flatten)]
    old: RemoveArgs,
    /// The disk to add, as for `add-disk`. It joins the pool of the old one.
    new: PathBuf,
    /// Size of a newly created device file, like 100GiB [default: 16GiB].
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    device_size: Option<u64>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct WipeArgs {
    /// A raw disk that holds a pflex device.
    disk: PathBuf,
    /// Do not ask the device's cluster, because that is gone for good.
    #[arg(long)]
    without_cluster: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    target: Target,
}

/// Lists every server with its devices, so that a device that is not listed is known to be removed.
async fn all_servers(session: &Session) -> Result<Vec<SdsRow>, Failure> {
    let what = "list devices";
    session.require_whole_cluster(what).await?;
    Ok(mdm_read!(session, what, Freshness::Linearizable, Admin.list_sds(ListRequest::default()))?.sds)
}
