//! The SDC process: registers with the MDM, follows the map, keeps tokens, and serves NBD.
//!
//! Block IO has a runtime of its own, so that nothing the control plane does delays it. Order at the start: the boot
//! counter is raised and synced before anything else (safety rule S9), ports are taken before the cluster is asked for
//! anything, and clients are served once the first map is there.
//!
//! At shutdown, in-flight requests are drained and unflushed writes are flushed first. The map watch and token renewal
//! run until then, because a primary may move or a token may expire. Every cause of shutdown (a signal, takeover by
//! another process, a refused registration) follows this order.

mod cluster_id_and_boot_count;
mod config;
mod detect_unreachable_sds;
mod exports;
mod health_and_stats_services;
mod internal_volumes;
mod io_rates;
mod io_runtime_and_ports;
mod lifecycle;
mod mdm_requests;
mod nvme_gateway;
mod offline_cache;
mod wrapping_key_reload;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use pflex_common::mdm::MdmClient;
use pflex_common::net::{self, TlsContext};
use pflex_common::shutdown::Shutdown;
use pflex_common::tls_pem_files::TlsError;
use pflex_proto::ids::{ClusterId, SdcId};

pub use self::wrapping_key_reload::WrappingKeys;
pub use cluster_id_and_boot_count::StateError;
pub use config::{ConfigError, ConfigFile, NbdTls, SdcConfig};
pub(crate) use exports::MappedVolume;
pub use exports::MappedVolumes;
pub use internal_volumes::{InternalVolume, InternalVolumes};
pub(crate) use nvme_gateway::{HostClient, HostClients};

/// Why the SDC process cannot start or must exit.
#[derive(Debug, thiserror::Error)]
pub enum SdcError {
    /// The SDC's data directory cannot be used.
    #[error(transparent)]
    State(#[from] StateError),
    /// The SDC cannot bind one of its TCP ports.
    #[error(transparent)]
    Listen(#[from] net::ListenError),
    /// The SDC cannot bind its unix socket for NBD clients.
    #[error("cannot listen on unix socket {path}")]
    Socket {
        /// The path of the NBD unix socket that the SDC could not bind.
        path: PathBuf,
        /// The OS error from binding the SDC's unix socket for NBD clients.
        #[source]
        source: io::Error,
    },
    /// The SDC cannot load its certificates for NBD over TLS.
    #[error("cannot set up TLS for NBD: {0}")]
    Tls(#[from] TlsError),
    /// The SDC cannot start the threads that run block IO.
    #[error("cannot start the data-plane threads")]
    Threads(#[source] io::Error),
    /// The MDMs belong to another cluster than this client's data directory.
    #[error(
        "{dir} belongs to cluster {ours}, but the MDMs at {members} belong to {theirs}; use another data \
             directory or list of MDMs"
    )]
    OtherCluster {
        /// The SDC's data directory, which belongs to another cluster than the configured MDMs.
        dir: PathBuf,
        /// The cluster that the SDC's data directory belongs to, which is not that of the configured MDMs.
        ours: ClusterId,
        /// The addresses of the SDC's configured MDMs, which belong to another cluster than its data directory.
        members: String,
        /// The id of the other cluster that the SDC's configured MDMs belong to, or their error message.
        theirs: String,
    },
    /// The SDC cannot load its configured file of wrapping keys for encrypted volumes.
    #[error(transparent)]
    VolumeKey(#[from] pflex_common::volume_wrapping_keys::KeyError),
    /// The MDM permanently refuses this client.
    #[error("the MDM refuses client {name}: {why}")]
    Refused {
        /// The name of the client that the MDM permanently refuses.
        name: String,
        /// The MDM's reason for permanently refusing this client.
        why: String,
    },
    /// Another process has registered as this SDC, and the MDM issues IO tokens only to that one (safety rule S9).
    #[error("another process has registered as client {name}, so this one exits: {why}")]
    Superseded {
        /// The client name under which another process has registered, superseding this one.
        name: String,
        /// The MDM's message that another process has registered as this client.
        why: String,
    },
}

/// Runs an SDC until `shutdown`.
///
/// # Errors
/// See [`SdcError`]; the process should end with its message.
///
/// Boxed, so that the whole process is compiled with its own crate and not again with its caller.
pub fn run(config: SdcConfig, tls: TlsContext, shutdown: Shutdown) -> BoxFuture<'static, Result<(), SdcError>> {
    Box::pin(lifecycle::serve(config, tls, None, None, shutdown))
}

/// What an SDC gives its transfer worker, which moves the data of backups and replication.
#[derive(Debug)]
pub struct WorkerInputs {
    /// The SDC's client of the MDMs.
    pub mdm: MdmClient,
    /// The id of the SDC.
    pub sdc: SdcId,
    /// The cluster that the SDC belongs to.
    pub cluster: ClusterId,
    /// The volumes that the MDMs map to the worker.
    pub volumes: Arc<InternalVolumes>,
    /// Tells the MDMs which standby volumes this client could read.
    pub keys: WrappingKeys,
}

/// Runs a transfer worker until the shutdown. Passed as a function, because the worker's crate depends on this one.
pub type Worker = fn(WorkerInputs, Shutdown) -> BoxFuture<'static, ()>;

/// Like [`run`], and runs `worker` on the control plane's runtime while the SDC serves applications.
///
/// # Errors
/// See [`SdcError`].
pub fn run_with_worker(
    config: SdcConfig,
    tls: TlsContext,
    worker: Worker,
    shutdown: Shutdown,
) -> BoxFuture<'static, Result<(), SdcError>> {
    Box::pin(lifecycle::serve(config, tls, None, Some(worker), shutdown))
}

/// What an SDC that is embedded in an application uses in place of its own IO threads and NBD server.
#[derive(Debug)]
pub struct Embedding {
    /// The runtime for block IO. The application must drive it until the SDC has stopped.
    pub data: tokio::runtime::Handle,
    /// Hands the mapped volumes to the application that embeds the SDC, once the first cluster map has arrived.
    pub ready: tokio::sync::oneshot::Sender<Arc<MappedVolumes>>,
}

/// Runs an SDC inside an application until `shutdown`, with a configuration from [`ConfigFile::embedded`].
///
/// # Errors
/// See [`SdcError`]. Unlike the daemon it does not wait for an operator to add its name to the cluster.
pub fn run_embedded(
    config: SdcConfig,
    tls: TlsContext,
    embedding: Embedding,
    shutdown: Shutdown,
) -> BoxFuture<'static, Result<(), SdcError>> {
    Box::pin(lifecycle::serve(config, tls, Some(embedding), None, shutdown))
}
