//! Serves CSI on a unix socket.

use std::{net::SocketAddr, path::PathBuf};

use pflex_common::shutdown::Shutdown;
use tonic::service::Routes;

/// The options that both plugins take.
#[derive(clap::Args, Clone, Debug)]
pub struct ServerOptions {
    /// The unix socket on which to serve CSI.
    #[arg(long, value_name = "PATH")]
    pub socket: PathBuf,
    /// The name by which StorageClasses refer to the driver.
    #[arg(long, default_value = "csi.pflex.io", value_name = "NAME")]
    pub driver_name: String,
    /// Serve `/health` and `/metrics` over HTTP at this address.
    #[arg(long, value_name = "IP:PORT")]
    pub listen_metrics: Option<SocketAddr>,
}

/// Serves `routes` and the Identity service until `shutdown`.
pub(crate) async fn serve(options: &ServerOptions, routes: Routes, shutdown: Shutdown) -> Result<(), String> {
    let _ = std::fs::remove_file(&options.socket);
    let listener = tokio::net::UnixListener::bind(&options.socket).map_err(|error| error.to_string())?;
    let incoming = tokio_stream::wrappers::UnixListenerStream::new(listener);
    let server = tonic::transport::Server::builder().add_routes(routes);
    server.serve_with_incoming_shutdown(incoming, shutdown.cancelled()).await.map_err(|error| error.to_string())
}
