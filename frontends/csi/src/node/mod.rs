//! The CSI node plugin.

use std::path::PathBuf;

use pflex_common::shutdown::Shutdown;

use crate::server::ServerOptions;

/// The options of `pflex-csi node`.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Where to serve.
    #[command(flatten)]
    pub server: ServerOptions,
    /// The name of this node's client (SDC), which is the node's id in CSI.
    #[arg(long, value_name = "NAME")]
    pub client_name: String,
    /// The client's data directory, at the path where the attach service sees it.
    #[arg(long, value_name = "DIR")]
    pub client_dir: PathBuf,
    /// The directory of a private attach service.
    #[arg(long, env = "PFLEX_ATTACH_ROOT", value_name = "DIR")]
    pub attach_root: Option<PathBuf>,
    /// Where the plugin records what it has staged. It must outlive the plugin's container.
    #[arg(long, value_name = "DIR")]
    pub state_dir: PathBuf,
    /// The client's `volume_key_file`, to which the plugin adds the keys of encrypted volumes.
    #[arg(long, value_name = "FILE")]
    pub volume_key_file: Option<PathBuf>,
}

/// Serves the Identity and Node services until `shutdown`.
///
/// # Errors
/// If the socket cannot be opened.
pub async fn run(options: Options, shutdown: Shutdown) -> Result<(), String> {
    crate::server::serve(&options.server, tonic::service::Routes::default(), shutdown).await
}
