//! The SDS process: learns its cluster, opens its devices, registers, and serves.
//!
//! Order at the start: ports are taken first; then the cluster is asked who it is, because a device of another cluster
//! must be refused before it is opened; a device is opened (its incarnation raised and synced, S2) before it is
//! registered; a data thread starts with the id that the MDM gave its device. MDMs may come up later than this process:
//! it waits for them.

mod acceptor;
mod catalog;
mod config;
mod cuts;
mod devices;
mod health;
mod identity;
mod incomplete;
mod liveness;
mod planes;
mod proposals;
mod recovery;
mod refused;
mod registration;
mod reload;
mod reopen;
mod reports;
mod roster;
mod serve;
mod service;
mod watchdog;

use std::{collections::BTreeSet, io, path::PathBuf, sync::Arc, time::Instant};

use futures::future::BoxFuture;
use pflex_common::{durable::DurableError, mdm::MdmClient, net, registration::Takeover, shutdown::Shutdown};
use pflex_proto::ids::{ClusterGeneration, ClusterId, DeviceUuid, ProcessId, SdsId};
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

pub use config::{ConfigError, ConfigFile, DeviceFile, SdsConfig};
pub use reload::Reload;

use crate::{
    store::{MetaError, OpenError},
    worker::DeviceHandle,
};

/// Why the SDS does not run.
#[derive(Debug, thiserror::Error)]
pub enum SdsError {
    /// A port.
    #[error(transparent)]
    Listen(#[from] net::ListenError),
    /// Its own small files.
    #[error(transparent)]
    File(#[from] DurableError),
    /// Its identity file is not one.
    #[error("{path} is damaged or of a newer release: {why}; put back a copy, or remove this one file")]
    Identity {
        /// Which.
        path: PathBuf,
        /// How.
        why: String,
    },
    /// `sds_local.db`.
    #[error("cannot open {path}")]
    Meta {
        /// Where.
        path: PathBuf,
        /// Why.
        #[source]
        source: MetaError,
    },
    /// A device is refused. It was left untouched.
    #[error("device {path} is refused: {source}")]
    Device {
        /// Which.
        path: PathBuf,
        /// Why.
        source: OpenError,
    },
    /// The MDMs belong to another cluster than the data directory.
    #[error(
        "{dir} belongs to cluster {ours}, the MDMs at {members} to {theirs}; use another data directory or list of MDMs"
    )]
    OtherCluster {
        /// The data directory.
        dir: PathBuf,
        /// Its cluster.
        ours: ClusterId,
        /// The configured MDMs.
        members: String,
        /// Their cluster, or what they say.
        theirs: String,
    },
    /// The MDM refuses this server for good.
    #[error("the MDM refuses SDS {name}: {why}")]
    Refused {
        /// Its name.
        name: String,
        /// What the MDM says.
        why: String,
    },
    /// Another process of this SDS has registered, so this one must not go on (S2).
    #[error("SDS {name} runs elsewhere: {why}; this process ends")]
    Superseded {
        /// Its name.
        name: String,
        /// What the MDM says.
        why: String,
    },
    /// Its devices are to be opened anew, and one of them cannot be closed.
    #[error(
        "SDS {name} cannot close a device that hangs, so it cannot open it anew; this process ends: start it again"
    )]
    Hangs {
        /// Its name.
        name: String,
    },
    /// No thread for a device, or for a port.
    #[error("cannot start the data thread of a device or that of a port")]
    Threads(#[source] io::Error),
}

/// What the tasks of this process share.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) name: String,
    pub(crate) id: SdsId,
    pub(crate) process: ProcessId,
    pub(crate) client: MdmClient,
    pub(crate) roster: roster::Roster,
    pub(crate) started: Instant,
    /// Whether a newer process of this SDS has registered.
    pub(crate) takeover: Takeover,
    /// Log time as the MDM leaders stamped it.
    pub(crate) log_time: liveness::Counted,
    /// The generation of the cluster that it registered with.
    pub(crate) generation: ClusterGeneration,
    /// Cancelled when the cluster is of a newer one.
    pub(crate) restored: CancellationToken,
    /// Cancelled when it stops: no beat is sent after that.
    pub(crate) leaving: CancellationToken,
    /// The connection on which a leader last took the beats.
    pub(crate) leader: tokio::sync::watch::Sender<Option<pflex_common::mdm::Connection>>,
}

impl Server {
    /// The devices that serve now.
    pub(crate) fn devices(&self) -> Arc<[DeviceHandle]> {
        self.roster.open()
    }

    /// Those that are configured and out of service.
    pub(crate) fn refused(&self) -> Vec<devices::RefusedDevice> {
        self.roster.refused()
    }
}

/// Why serving ended well.
enum Ended {
    /// It was told to.
    Stopped,
    /// The cluster was restored from a backup.
    Restored,
    /// Groups cannot be served before their device is opened anew.
    Stuck(String),
    /// No device was open, and some may be now.
    Waited(String),
}

/// What outlives that the devices are opened anew.
struct Carried {
    /// The device entries of the configuration, with those that came since.
    entries: Vec<DeviceFile>,
    /// Devices that begin anew if they are incomplete.
    emptied: BTreeSet<DeviceUuid>,
    pause: reopen::Pause,
}

/// Runs an SDS until `shutdown`. Whenever `reload` is asked for, devices that are new in the configuration are taken in.
///
/// # Errors
/// See [`SdsError`]; the process should end with its message.
///
/// Boxed, so that the whole process is compiled with its own crate and not again with whoever runs it.
pub fn run(mut config: SdsConfig, mut reload: Reload, shutdown: Shutdown) -> BoxFuture<'static, Result<(), SdsError>> {
    if !pflex_proto::token::IS_CHECKED {
        warn!("a build for benchmarks: nothing is authorised, anybody may read and write every volume");
    }
    Box::pin(async move {
        let mut carried =
            Carried { entries: config.devices.clone(), emptied: BTreeSet::new(), pause: reopen::Pause::default() };
        loop {
            config.devices.clone_from(&carried.entries);
            match serve::serve(config.clone(), &mut reload, shutdown.clone(), &mut carried).await? {
                Ended::Stopped => return Ok(()),
                Ended::Waited(why) => warn!(sds = %config.name, why, "opening the devices that were refused"),
                Ended::Stuck(why) => error!(sds = %config.name, why, "opening all devices anew"),
                // As after a restart of the process: everything is closed, and nothing that it held counts any more.
                Ended::Restored => warn!(
                    sds = %config.name,
                    "the cluster was restored from a backup; starting again to say what was known before"
                ),
            }
        }
    })
}
