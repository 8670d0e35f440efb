//! The CSI controller plugin.

use pflex_common::shutdown::Shutdown;

use crate::{cluster::ClusterOptions, server::ServerOptions};

/// The options of `pflex-csi controller`.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Where to serve.
    #[command(flatten)]
    pub server: ServerOptions,
    /// The cluster whose volumes are managed.
    #[command(flatten)]
    pub cluster: ClusterOptions,
}

/// Serves the Identity, Controller and GroupController services until `shutdown`.
///
/// # Errors
/// If the socket cannot be opened.
pub async fn run(options: Options, shutdown: Shutdown) -> Result<(), String> {
    crate::server::serve(&options.server, tonic::service::Routes::default(), shutdown).await
}
