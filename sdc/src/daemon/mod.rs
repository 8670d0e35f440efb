//! The SDC process: registers with the MDM, follows the map, keeps tokens, and serves NBD.
//!
//! Block IO has a runtime of its own, so that nothing the control plane does delays it. Order at the start: the boot
//! counter is raised and synced before anything else (S9), ports are taken before the cluster is asked for anything,
//! and clients are served once the first map is there.
//!
//! At shutdown, in-flight requests are drained and unflushed writes are flushed first. The map watch and token renewal
//! run until then, because a primary may move or a token may expire. Every cause of shutdown (a signal, takeover by
//! another process, a refused registration) follows this order.

mod cluster_id_and_boot_count;
mod config;
mod detect_unreachable_sds;
mod exports;
mod health_and_stats_services;
mod io_rates;
mod io_runtime_and_ports;
mod lifecycle;
mod mdm_requests;
mod offline_cache;
mod wrapping_key_reload;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use pflex_common::net::{self, TlsContext};
use pflex_common::shutdown::Shutdown;
use pflex_common::tls_pem_files::TlsError;
use pflex_proto::ids::ClusterId;

pub use cluster_id_and_boot_count::StateError;
pub use config::{ConfigError, ConfigFile, NbdTls, SdcConfig};
pub use exports::MappedVolumes;

/// A fatal SDC error.
#[derive(Debug, thiserror::Error)]
pub enum SdcError {
    /// The data directory cannot be used.
    #[error(transparent)]
    State(#[from] StateError),
    /// A TCP port cannot be bound.
    #[error(transparent)]
    Listen(#[from] net::ListenError),
    /// The unix socket cannot be bound.
    #[error("cannot listen on unix socket {path}")]
    Socket {
        /// The socket path.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The NBD certificates cannot be loaded.
    #[error("cannot set up TLS for NBD: {0}")]
    Tls(#[from] TlsError),
    /// The data-plane runtime cannot be started.
    #[error("cannot start the data-plane threads")]
    Threads(#[source] io::Error),
    /// The MDMs belong to another cluster than this client's data directory.
    #[error(
        "{dir} belongs to cluster {ours}, but the MDMs at {members} belong to {theirs}; use another data \
             directory or list of MDMs"
    )]
    OtherCluster {
        /// The data directory.
        dir: PathBuf,
        /// The cluster that the data directory belongs to.
        ours: ClusterId,
        /// The configured MDMs.
        members: String,
        /// The MDMs' cluster id, or their error message.
        theirs: String,
    },
    /// The configured volume key file cannot be loaded.
    #[error(transparent)]
    VolumeKey(#[from] pflex_common::volume_wrapping_keys::KeyError),
    /// The MDM permanently refuses this client.
    #[error("the MDM refuses client {name}: {why}")]
    Refused {
        /// The SDC's name.
        name: String,
        /// The MDM's reason.
        why: String,
    },
    /// Another process has registered as this SDC, and the MDM issues IO tokens only to that one (S9).
    #[error("another process has registered as client {name}, so this one exits: {why}")]
    Superseded {
        /// The SDC's name.
        name: String,
        /// The MDM's reason.
        why: String,
    },
}

/// Runs an SDC until `shutdown`.
///
/// # Errors
/// See [`SdcError`]; the process should end with its message.
///
/// Boxed, so that the whole process is compiled with its own crate and not again with whoever runs it.
pub fn run(config: SdcConfig, tls: TlsContext, shutdown: Shutdown) -> BoxFuture<'static, Result<(), SdcError>> {
    Box::pin(lifecycle::serve(config, tls, None, shutdown))
}

/// What an SDC that is embedded in an application uses in place of its own IO threads and NBD server.
#[derive(Debug)]
pub struct Embedding {
    /// The runtime for block IO. The application must drive it until the SDC has stopped.
    pub data: tokio::runtime::Handle,
    /// Receives the mapped volumes once the first cluster map has arrived.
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
    Box::pin(lifecycle::serve(config, tls, Some(embedding), shutdown))
}
