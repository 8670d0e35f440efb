//! Serves CSI on a unix socket, and `/health` and `/metrics` on a TCP port.

mod authority;
mod calls;
mod socket;
#[cfg(test)]
mod tests;

use std::{convert::Infallible, error::Error as _, net::SocketAddr, path::PathBuf, time::Duration};

use futures::StreamExt as _;
use pflex_common::{
    display::format_duration,
    net::{self, Incoming, TlsContext},
    shutdown::Shutdown,
    telemetry::{
        http_pages::{Health, Pages},
        rpc::ServerLayer,
    },
};
use tokio_util::task::TaskTracker;
use tonic::{service::Routes, transport::Server};

use crate::{identity::Identity, pb::identity_server::IdentityServer};
use calls::LoggedCalls;
pub(crate) use calls::run_to_completion;
use socket::Socket;

/// How long running calls may delay the exit. The kubelet kills a container 30 s after SIGTERM, by default.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Concurrent calls on one connection; a client queues further ones. A sidecar has at most 100 workers by default.
const MAX_CALLS_PER_CONNECTION: u32 = 1024;

/// The options that both plugins take.
#[derive(clap::Args, Clone, Debug)]
pub struct ServerOptions {
    /// The unix socket on which to serve CSI. Only the process's user and group may connect.
    #[arg(long, value_name = "PATH")]
    pub socket: PathBuf,
    /// The name by which StorageClasses refer to the driver.
    #[arg(long, default_value = "csi.pflex.io", value_name = "NAME")]
    pub driver_name: String,
    /// Serve `/health` and `/metrics` over HTTP at this address.
    #[arg(long, value_name = "IP:PORT")]
    pub listen_metrics: Option<SocketAddr>,
}

/// Serves `routes` and the Identity service until `shutdown`, and then lets running calls finish.
pub(crate) async fn serve(options: &ServerOptions, routes: Routes, shutdown: Shutdown) -> Result<(), String> {
    serve_with_drain_timeout(options, routes, shutdown, DRAIN_TIMEOUT).await
}

async fn serve_with_drain_timeout(
    options: &ServerOptions,
    routes: Routes,
    shutdown: Shutdown,
    drain_timeout: Duration,
) -> Result<(), String> {
    let routes = routes.add_service(IdentityServer::new(Identity::new(&options.driver_name)?));
    let socket = Socket::listen(&options.socket).await?;
    let pages = match options.listen_metrics {
        Some(address) => Some(listen_for_pages(address, shutdown.clone()).await?),
        None => None,
    };
    tracing::info!("serving the CSI driver {} on {}", options.driver_name, options.socket.display());

    let tasks = TaskTracker::new();
    let server = Server::builder()
        .max_concurrent_streams(MAX_CALLS_PER_CONNECTION)
        .layer(ServerLayer::default())
        .layer(tower::layer::layer_fn(|service| LoggedCalls::new(service, tasks.clone())))
        .add_routes(routes)
        .serve_with_incoming_shutdown(socket.connections(), shutdown.cancelled());
    let drained = async {
        server.await.map_err(|error| format!("the CSI server stopped: {error}"))?;
        tasks.close();
        tasks.wait().await;
        Ok::<(), String>(())
    };
    let timed_out = async {
        shutdown.cancelled().await;
        tokio::time::sleep(drain_timeout).await;
    };
    tokio::select! {
        result = drained => result?,
        () = timed_out => {
            let waited = format_duration(drain_timeout);
            tracing::warn!("interrupting the calls that are still running after {waited}; Kubernetes will repeat them");
        }
        never = serve_pages(pages) => match never {},
    }
    // The socket stays open until here, so that a new plugin cannot start while calls of this one are running.
    socket.remove();
    Ok(())
}

async fn listen_for_pages(address: SocketAddr, shutdown: Shutdown) -> Result<Incoming, String> {
    let listener = net::listen("metrics", &address.to_string().parse().map_err(|error| format!("{error}"))?).await;
    let listener = listener.map_err(|error| match error.source() {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    })?;
    let pages = Pages::new(move || {
        let is_serving = !shutdown.is_cancelled();
        Health::default().check("socket", is_serving, if is_serving { "serving" } else { "shutting down" })
    });
    Ok(net::incoming(listener, &TlsContext::plaintext()).with_pages(pages))
}

async fn serve_pages(pages: Option<Incoming>) -> Infallible {
    if let Some(mut incoming) = pages {
        // `Incoming` serves the pages itself, and yields gRPC connections. CSI has no authentication, so close those.
        while incoming.next().await.is_some() {}
    }
    std::future::pending().await
}
