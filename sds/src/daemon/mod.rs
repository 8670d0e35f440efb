//! The SDS process: learns its cluster, opens its devices, registers, and serves.
//!
//! Startup order: first the ports are bound. Then the MDMs are asked for the cluster's identity, because a device of
//! another cluster must be refused before it is opened. Each device is opened (its incarnation is raised and synced,
//! S2) before it is registered. Its data thread starts with the id that the MDM assigned. If the MDMs are not up yet,
//! the process waits for them.

mod cluster_id_and_generation;
mod config;
mod data_port;
mod devices;
mod grace;
mod grpc_ports;
mod health_report_and_stats;
mod heartbeat;
mod lifecycle;
mod mdm_reports;
mod memory;
mod recovery;
mod registration;
mod snapshot_barrier_relay;

use std::{collections::BTreeSet, io, path::PathBuf, sync::Arc, time::Instant};

use futures::future::BoxFuture;
use pflex_common::{
    durable_file::DurableError,
    mdm::MdmClient,
    net::{self, TlsContext},
    registration::Takeover,
    shutdown::Shutdown,
};
use pflex_proto::ids::{ClusterGeneration, ClusterId, DeviceUuid, ProcessId, SdsId};
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

pub use cluster_id_and_generation::cluster_of;
pub use config::{ConfigError, ConfigFile, DeviceFile, MIN_SIZE_BYTES, SdsConfig};
pub use devices::{
    check_new_device,
    content::DiskContent,
    growth::DiskSize,
    hot_add::Reload,
    known_disks::{KnownDisk, KnownDisks},
};
pub use health_report_and_stats::RELOADS_KEY;
pub use recovery::map_catalog::read_device_catalog;

use crate::{
    store::{MetaError, OpenError},
    worker::DeviceHandle,
};

/// An error that stops the SDS.
#[derive(Debug, thiserror::Error)]
pub enum SdsError {
    /// The server cannot bind one of its listening ports.
    #[error(transparent)]
    Listen(#[from] net::ListenError),
    /// A file in the server's data directory cannot be read or written.
    #[error(transparent)]
    File(#[from] DurableError),
    /// The data directory's `identity.json`, which names its cluster, is damaged or has an unknown version.
    #[error(
        "{path} is damaged or was written by a newer release: {why}; restore it from a backup, or remove only this \
         file"
    )]
    Identity {
        /// The path of the server's unusable identity file.
        path: PathBuf,
        /// What is wrong with the identity file in the server's data directory.
        why: String,
    },
    /// The server's metadata database, `sds_local.db`, cannot be opened.
    #[error("cannot open {path}")]
    Meta {
        /// The path of the server's metadata database that cannot be opened.
        path: PathBuf,
        /// Why the server's metadata database cannot be opened.
        #[source]
        source: MetaError,
    },
    /// A device cannot be opened. It was left untouched.
    #[error("device {path} is refused: {source}")]
    Device {
        /// The path of the device that the server cannot open.
        path: PathBuf,
        /// Why the device cannot be opened.
        source: OpenError,
    },
    /// The MDMs belong to a different cluster than the data directory.
    #[error(
        "{dir} belongs to cluster {ours}, but the MDMs at {members} belong to {theirs}; use another data \
             directory or list of MDMs"
    )]
    OtherCluster {
        /// The server's data directory, which belongs to a different cluster than the MDMs.
        dir: PathBuf,
        /// The id of the cluster that the data directory belongs to.
        ours: ClusterId,
        /// The addresses of the configured MDMs, which belong to a different cluster than this server.
        members: String,
        /// The id of the foreign cluster that the configured MDMs belong to, or their error message.
        theirs: String,
    },
    /// The MDM refuses this server permanently.
    #[error("the MDM refuses server {name}: {why}")]
    Refused {
        /// The name of the server that the MDM permanently refuses to register.
        name: String,
        /// The MDM's reason for refusing the server.
        why: String,
    },
    /// Another process has registered as this SDS, so this one must stop (safety rule S2).
    #[error("another process has registered as server {name}: {why}; this process exits")]
    Superseded {
        /// The name of this server, under which another process has now registered.
        name: String,
        /// The MDM's explanation of why this process is superseded.
        why: String,
    },
    /// The devices must be reopened, but one of them hangs and cannot be closed.
    #[error(
        "server {name} is exiting: a hung device cannot be closed and reopened; check the disk, then restart \
             the server"
    )]
    DeviceHung {
        /// The name of the server that exits because a hung device cannot be closed.
        name: String,
    },
    /// The thread of a device or of a port cannot be started.
    #[error("cannot start a thread for a device or a port")]
    Threads(#[source] io::Error),
}

/// The state that the tasks of a storage server process share.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) name: String,
    pub(crate) id: SdsId,
    pub(crate) process: ProcessId,
    pub(crate) client: MdmClient,
    pub(crate) inventory: devices::serving_and_refused_list::DeviceInventory,
    pub(crate) memory: memory::MemoryLimit,
    pub(crate) started: Instant,
    /// Whether a newer process of this SDS has registered.
    pub(crate) takeover: Takeover,
    /// The MDMs' clock (log time), as last reported by an MDM leader.
    pub(crate) log_time: heartbeat::SharedLogTime,
    /// What this server attests, and has heard from the others, while no leader answers.
    pub(crate) grace: grace::Grace,
    /// The cluster generation (raised by each restore from backup) that this server registered with.
    pub(crate) generation: ClusterGeneration,
    /// Cancelled when the cluster turns out to have a newer generation, after a restore from backup.
    pub(crate) restored: CancellationToken,
    /// Cancelled when the server stops; no heartbeat is sent after that.
    pub(crate) stopping: CancellationToken,
    /// The connection on which an MDM leader last accepted the heartbeat stream.
    pub(crate) leader: tokio::sync::watch::Sender<Option<pflex_common::mdm::Connection>>,
    /// The probes of the other servers.
    pub(crate) links: pflex_common::links::Prober,
}

impl Server {
    /// Returns the state of this server's links, for the leader (safety rule S40).
    pub(crate) fn link_reports(&self) -> Vec<pflex_proto::pb::LinkReport> {
        [self.client.link_reports(), self.links.messages()].concat()
    }

    /// Returns the server's open devices.
    pub(crate) fn devices(&self) -> Arc<[DeviceHandle]> {
        self.inventory.open()
    }

    /// Returns the configured devices that could not be opened.
    pub(crate) fn refused(&self) -> Vec<devices::RefusedDevice> {
        self.inventory.refused()
    }
}

/// Why the storage server stopped serving, other than by an error.
enum ExitReason {
    Stopped,
    /// The cluster was restored from a backup, so the server must discard its in-memory state and start over.
    Restored,
    /// Some PGs cannot be served until their device is reopened.
    PgsStuck(String),
    /// No device could be opened, and some may now be usable, so opening is retried.
    DevicesAvailable(String),
}

/// The server's state that survives closing and reopening all its devices.
struct ReopenState {
    /// The devices in the server's configuration, including those added by a reload.
    entries: Vec<DeviceFile>,
    /// Devices to reinitialise as empty if they lack acknowledged data.
    to_reinitialize: BTreeSet<DeviceUuid>,
    backoff: devices::reopen_all_on_write_error::ReopenBackoff,
}

/// Runs an SDS until `shutdown`. Each `reload` request adds the devices that are new in the configuration, and
/// grows those with `grow_to`.
///
/// # Errors
/// See [`SdsError`]; the process should exit with its message.
///
/// The future is boxed so that the daemon is compiled once, in this crate, and not again in each caller.
pub fn run(
    mut config: SdsConfig,
    tls: TlsContext,
    mut reload: Reload,
    shutdown: Shutdown,
) -> BoxFuture<'static, Result<(), SdsError>> {
    if !pflex_proto::auth::io_token::IS_CHECKED {
        warn!("benchmark build: authorisation is disabled, so any client can read and write every volume");
    }
    Box::pin(async move {
        let mut reopen_state = ReopenState {
            entries: config.devices.clone(),
            to_reinitialize: BTreeSet::new(),
            backoff: devices::reopen_all_on_write_error::ReopenBackoff::default(),
        };
        KnownDisks::in_data_dir(&config.data_dir).retain(&config.devices);
        loop {
            reopen_state.entries = devices::locate(&config, reopen_state.entries).await;
            config.devices.clone_from(&reopen_state.entries);
            match lifecycle::serve(config.clone(), &tls, &mut reload, shutdown.clone(), &mut reopen_state).await? {
                ExitReason::Stopped => return Ok(()),
                ExitReason::DevicesAvailable(why) => {
                    warn!(sds = %config.name, why, "trying again to open the refused devices");
                }
                ExitReason::PgsStuck(why) => error!(sds = %config.name, why, "reopening all devices"),
                // Like a process restart: everything is closed, and all in-memory state is discarded.
                ExitReason::Restored => warn!(
                    sds = %config.name,
                    "the cluster was restored from a backup; restarting to report this server's state to the MDM"
                ),
            }
        }
    })
}
