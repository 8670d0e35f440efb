//! `pflex volume attach`, `detach` and `attachments`: volumes as block devices of this host.
//!
//! The attach service owns the devices. These commands add what needs the MDMs: the mapping, and the check that no
//! other host uses the volume.

mod attachment;
mod conflict;
mod detach;
mod host_client;
mod notes;
mod output_record;
mod revocation;
mod size;
mod take_over;

use std::{path::PathBuf, time::Duration};

use pflex_proto::pb::{AttachDriver, Attachment, AttachmentState, Volume};

use super::{CommandEnv, help::name_completion::NameKind, shared::view::WatchArgs};
use crate::{
    base::{
        error::{Exit, Failure},
        units::parse_timeout,
    },
    connection::session::{DEFAULT_TIMEOUT, Session},
    host::attach_service::AttachService,
    output::Document,
};
pub(super) use attachment::attach;
pub(super) use detach::detach;
pub(super) use output_record::with_attachments;
pub(super) use size::SizeWait;

#[derive(clap::Args, Debug)]
pub(super) struct AttachArgs {
    #[arg(add = NameKind::Volumes.candidates())]
    volume: String,
    /// Create a read-only device. That of a read-only snapshot always is.
    #[arg(long)]
    read_only: bool,
    /// Attach the volume again at each boot, so that /etc/fstab can name it.
    #[arg(long)]
    persistent: bool,
    /// Keep this host from starting LVM or RAID on a persistent attachment, as for the disk of a virtual machine.
    #[arg(long)]
    no_activation: bool,
    /// The kernel interface that provides the device.
    #[arg(long, value_enum, default_value_t = Driver::Auto)]
    driver: Driver,
    /// Fail IO that has waited this long for the cluster, like 5m [default: IO waits indefinitely].
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    io_deadline: Option<Duration>,
    /// Attach even if another client uses the volume. Ordinary file systems do not survive that.
    #[arg(long)]
    shared: bool,
    /// Revoke the access of all other clients first, and wait until no server accepts their IO. If a server is
    /// unreachable, that takes up to 70 s, whatever the --timeout; if most are, up to the cluster's grace.
    #[arg(long, conflicts_with = "shared")]
    take_over: bool,
    /// The client to use, if this host has several [default: one that the volume is mapped to, else the first].
    #[arg(long, value_name = "NAME", add = NameKind::Clients.candidates())]
    sdc: Option<String>,
    /// The client's data directory [default: from /etc/pflex/sdc.toml, else from the cluster of `pflex up`].
    #[arg(long, value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    client_dir: Option<PathBuf>,
}

#[derive(clap::Args, Debug)]
pub(super) struct DetachArgs {
    #[arg(add = NameKind::Volumes.candidates())]
    volume: String,
    /// Detach even if the device is in use. Waiting IO fails, and unwritten data is lost.
    #[arg(long)]
    force: bool,
}

#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Driver {
    /// The first of the following that this host has.
    Auto,
    /// The kernel's ublk driver; needs Linux 6.5.
    Ublk,
    /// The kernel's NBD driver.
    Nbd,
    /// FUSE and a loop device; slower.
    Fuse,
}

impl From<Driver> for AttachDriver {
    fn from(driver: Driver) -> Self {
        match driver {
            Driver::Auto => Self::Auto,
            Driver::Ublk => Self::Ublk,
            Driver::Nbd => Self::Nbd,
            Driver::Fuse => Self::Fuse,
        }
    }
}

/// `pflex volume attachments`.
pub(super) async fn list(watch: &WatchArgs, env: &CommandEnv) -> Result<(), Failure> {
    let what = "list this host's attachments";
    let service = service(env, what)
        .map_err(|failure| failure.add_remedy(Some("`pflex volume show` needs no root".to_owned())))?;
    watch
        .repeat(async || {
            let records = service.list(what).await?.iter().map(output_record::record).collect();
            env.print(&Document::List("attachments", records))
        })
        .await
}

/// Returns the attach service, which only root may use.
fn service(env: &CommandEnv, what: &str) -> Result<AttachService, Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(Exit::NotAllowed, format!("{what}: this requires root")).remedy("run it with sudo"));
    }
    Ok(AttachService::new(env.options.timeout))
}

/// Whether the attachment has a device that has not failed. A persistent one may still be waiting for its device.
fn has_device(attachment: &Attachment) -> bool {
    attachment.state() != AttachmentState::Failed && !attachment.device.is_empty()
}

fn timeout(env: &CommandEnv) -> Duration {
    env.options.timeout.unwrap_or(DEFAULT_TIMEOUT)
}

/// Says where the volume is or may be attached.
pub(super) async fn where_attached(session: &Session, volume: &Volume) -> Result<Option<String>, Failure> {
    session.leader().await?.where_attached(volume).await.map_err(session.failed("list clients"))
}
