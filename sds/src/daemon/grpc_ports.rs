//! The control and management ports. Each has its own thread and its own limits on connections and requests, so that
//! load on one costs the other, and the data plane, no more than a share of the CPU.

use std::{io, sync::Arc, time::Duration};

use pflex_common::{
    map::Watcher,
    net::{self, Listener, TlsContext},
    telemetry::{http_pages::Pages, logs, rpc::ServerLayer},
};
use pflex_proto::pb::{self, sds_management_server::SdsManagementServer, witness_server::WitnessServer};
use tokio::sync::oneshot;
use tonic::{service::Routes, transport::Server as Grpc};
use tracing::error;

use super::{
    Server,
    grace::AttestService,
    health_report_and_stats::{self, ManagementService},
};

/// Concurrent gRPC requests per connection. The control and management ports serve only small requests.
const REQUESTS_PER_CONNECTION: usize = 16;
/// Timeout for a gRPC request to the control or management port.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A port that is served by its own thread until this handle is dropped or ended.
pub(super) struct GrpcPort {
    stop: Option<oneshot::Sender<()>>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl GrpcPort {
    /// Serves gRPC `routes` on a port, with the common limits, and `pages` to plain HTTP clients.
    fn serve(
        name: &'static str,
        listener: Listener,
        tls: TlsContext,
        routes: Routes,
        pages: Option<Pages>,
    ) -> io::Result<Self> {
        // Detach the listener from this async runtime, so that the port's thread can register it with its own.
        let listener = listener.into_std()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = oneshot::channel();
        let serving = move || {
            runtime.block_on(async move {
                let served = async {
                    let incoming = net::incoming(Listener::from_std(listener)?, &tls);
                    let incoming = match pages {
                        Some(pages) => incoming.with_pages(pages),
                        None => incoming,
                    };
                    grpc_with_limits()
                        .layer(ServerLayer::with_timeout(TIMEOUT))
                        .add_routes(routes)
                        .serve_with_incoming(incoming)
                        .await
                        .map_err(io::Error::other)
                };
                tokio::select! {
                    // Dropping the sender of the stop signal also stops the gRPC server.
                    _ = stopped => {}
                    ended = served => {
                        if let Err(error) = ended {
                            error!(plane = name, %error, "a gRPC port has stopped serving");
                        }
                    }
                }
            });
        };
        let thread = std::thread::Builder::new().name(format!("sds-{name}")).spawn(serving)?;
        Ok(Self { stop: Some(stop), thread: Some(thread) })
    }

    /// Stops the gRPC server on the control or management port, and waits until the port is closed.
    pub(super) async fn close(mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // Ignore the join result: if the port's thread panicked, it has already printed the panic.
            drop(tokio::task::spawn_blocking(move || thread.join()).await);
        }
    }
}

fn grpc_with_limits() -> Grpc {
    Grpc::builder().concurrency_limit_per_connection(REQUESTS_PER_CONNECTION)
}

/// Starts serving the control and management ports.
pub(super) async fn serve(
    server: Arc<Server>,
    map: Watcher,
    log_reporter: logs::Reporter,
    control: Listener,
    management: Listener,
) -> io::Result<[GrpcPort; 2]> {
    let (reporter, health) = tonic_health::server::health_reporter();
    reporter.set_service_status("", tonic_health::ServingStatus::Serving).await;
    let reflection = || {
        let service =
            tonic_reflection::server::Builder::configure().register_encoded_file_descriptor_set(pb::DESCRIPTORS);
        service.build_v1().expect("the built-in protobuf descriptors are valid")
    };
    let routes = |health| Routes::new(health).add_service(reflection());
    let pages = Pages::new({
        let server = Arc::downgrade(&server);
        move || server.upgrade().map(|server| health_report_and_stats::check(&server)).unwrap_or_default()
    });
    let tls = server.client.tls().clone();
    let attester = WitnessServer::new(AttestService(Arc::clone(&server)));
    let managed = routes(health.clone()).add_service(SdsManagementServer::new(ManagementService { server, map }));
    Ok([
        GrpcPort::serve(
            "control",
            control,
            tls.clone(),
            routes(health).add_service(logs::service(log_reporter)).add_service(attester),
            None,
        )?,
        GrpcPort::serve("management", management, tls, managed, Some(pages))?,
    ])
}
