//! The SDC process: registers with the MDM, follows the map, keeps tokens, and serves NBD.
//!
//! Block IO has a runtime of its own, so that nothing the control plane does delays it. Order at the start: the boot
//! counter is raised and synced before anything else (S9), ports are taken before the cluster is asked for anything, and
//! clients are served once the first map is there.
//!
//! At the end clients come first: what runs is finished and what is in memory flushed, and until then map and tokens go on,
//! because either may take a primary that has moved or a token that must be renewed. Whatever asks for the end (a signal,
//! another process of this client, a registration that is refused) takes this way.

mod config;
mod data_plane;
mod exports;
mod kept;
mod keys;
mod management;
mod mdm;
mod rates;
mod reach;
mod serve;
mod state;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use pflex_common::net;
use pflex_common::shutdown::Shutdown;
use pflex_common::tls::TlsError;
use pflex_proto::ids::ClusterId;

pub use config::{ConfigError, ConfigFile, NbdTls, SdcConfig};
pub use exports::MappedVolumes;
pub use state::StateError;

/// Why the SDC does not run.
#[derive(Debug, thiserror::Error)]
pub enum SdcError {
    /// Its own files.
    #[error(transparent)]
    State(#[from] StateError),
    /// A port.
    #[error(transparent)]
    Listen(#[from] net::ListenError),
    /// The unix socket.
    #[error("cannot listen on unix socket {path}")]
    Socket {
        /// Which.
        path: PathBuf,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// Its certificates.
    #[error("no TLS for NBD: {0}")]
    Tls(#[from] TlsError),
    /// The runtime of the data plane.
    #[error("cannot start the data-plane threads")]
    Threads(#[source] io::Error),
    /// The MDMs belong to another cluster than this client's data directory.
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
    /// There is no key for encrypted volumes where the configuration says.
    #[error(transparent)]
    VolumeKey(#[from] pflex_common::volume_key::KeyError),
    /// The MDM refuses this client for good.
    #[error("the MDM refuses SDC {name}: {why}")]
    Refused {
        /// Its name.
        name: String,
        /// What the MDM says.
        why: String,
    },
    /// Another process of this SDC has registered, and tokens go to that one (S9).
    #[error("SDC {name} runs elsewhere: {why}; this process ends")]
    Superseded {
        /// Its name.
        name: String,
        /// What the MDM says.
        why: String,
    },
}

/// Runs an SDC until `shutdown`.
///
/// # Errors
/// See [`SdcError`]; the process should end with its message.
///
/// Boxed, so that the whole process is compiled with its own crate and not again with whoever runs it.
pub fn run(config: SdcConfig, shutdown: Shutdown) -> BoxFuture<'static, Result<(), SdcError>> {
    Box::pin(serve::serve(config, None, shutdown))
}

/// What an SDC inside an application's process has in place of data threads and NBD.
#[derive(Debug)]
pub struct Embedding {
    /// Where block IO runs. Somebody must drive it until the SDC has ended.
    pub data: tokio::runtime::Handle,
    /// Gets the volumes once the first map is there.
    pub ready: tokio::sync::oneshot::Sender<Arc<MappedVolumes>>,
}

/// Runs an SDC inside an application until `shutdown`, with a configuration from [`ConfigFile::embedded`].
///
/// # Errors
/// See [`SdcError`]. Unlike the daemon it does not wait for an operator to add its name to the cluster.
pub fn run_embedded(
    config: SdcConfig,
    embedding: Embedding,
    shutdown: Shutdown,
) -> BoxFuture<'static, Result<(), SdcError>> {
    Box::pin(serve::serve(config, Some(embedding), shutdown))
}
