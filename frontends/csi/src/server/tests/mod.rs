//! The server with a mock service: its socket, logs, telemetry and shutdown.

mod raw_client;

use std::{
    fs, io,
    os::unix::fs::PermissionsExt as _,
    sync::{Arc, LazyLock, Mutex},
};

use pflex_common::telemetry::trace::Context;
use tempfile::TempDir;
use tokio::{net::UnixStream, sync::Notify, task::JoinHandle};
use tonic::{Code, Request, Response, Status, transport::Channel};

use super::*;
use crate::operations::Operations;
use crate::pb::{
    group_controller_client::GroupControllerClient,
    group_controller_server::{GroupController, GroupControllerServer},
    identity_client::IdentityClient,
    *,
};

/// A timeout that no test reaches.
const NEVER: Duration = Duration::from_secs(3600);

/// The log of all tests in this process.
static LOG: LazyLock<Log> = LazyLock::new(|| {
    let log = Log::default();
    let writer = log.clone();
    tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone()).init();
    log
});

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    fn count(&self, text: &str) -> usize {
        String::from_utf8_lossy(&self.0.lock().unwrap()).matches(text).count()
    }
}

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A service whose deletion is an operation that waits for `release`, and then fails.
#[derive(Default)]
struct Mock {
    operations: Operations,
    started: Notify,
    release: Notify,
    /// Notified when a call returns or is cancelled.
    left: Notify,
    trace: Mutex<Option<Context>>,
}

struct NotifyOnDrop<'a>(&'a Notify);

impl Drop for NotifyOnDrop<'_> {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

#[tonic::async_trait]
impl GroupController for Arc<Mock> {
    async fn delete_volume_group_snapshot(
        &self,
        request: Request<DeleteVolumeGroupSnapshotRequest>,
    ) -> Result<Response<DeleteVolumeGroupSnapshotResponse>, Status> {
        let mock = Arc::clone(self);
        let id = request.into_inner().group_snapshot_id;
        let _left = NotifyOnDrop(&self.left);
        let work = async move {
            *mock.trace.lock().unwrap() = Context::current();
            mock.started.notify_one();
            mock.release.notified().await;
            Err(Status::failed_precondition(format!("{id} is in use")))
        };
        self.operations.run("key", work).await
    }

    async fn group_controller_get_capabilities(
        &self,
        _: Request<GroupControllerGetCapabilitiesRequest>,
    ) -> Result<Response<GroupControllerGetCapabilitiesResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn create_volume_group_snapshot(
        &self,
        _: Request<CreateVolumeGroupSnapshotRequest>,
    ) -> Result<Response<CreateVolumeGroupSnapshotResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn get_volume_group_snapshot(
        &self,
        _: Request<GetVolumeGroupSnapshotRequest>,
    ) -> Result<Response<GetVolumeGroupSnapshotResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

struct Running {
    options: ServerOptions,
    mock: Arc<Mock>,
    shutdown: Shutdown,
    task: JoinHandle<Result<(), String>>,
}

impl Running {
    async fn start(options: ServerOptions, drain_timeout: Duration) -> Self {
        LazyLock::force(&LOG);
        let mock = Arc::new(Mock::default());
        let shutdown = Shutdown::new();
        let own = options.clone();
        let token = shutdown.clone();
        let routes = Routes::new(GroupControllerServer::new(Arc::clone(&mock)));
        let task = tokio::spawn(async move { serve_with_drain_timeout(&own, routes, token, drain_timeout).await });
        while UnixStream::connect(&options.socket).await.is_err() {
            assert!(!task.is_finished(), "{:?}", task.await);
            tokio::task::yield_now().await;
        }
        Self { options, mock, shutdown, task }
    }

    fn channel(&self) -> Channel {
        let address = format!("unix://{}", self.options.socket.display());
        tonic::transport::Endpoint::from_shared(address).unwrap().connect_lazy()
    }

    /// Calls the deletion, and returns once its operation has started.
    async fn delete(&self, id: &str, trace: Context) -> JoinHandle<Status> {
        let request = DeleteVolumeGroupSnapshotRequest { group_snapshot_id: id.into(), snapshot_ids: Vec::new() };
        let mut request = Request::new(request);
        let mut client = GroupControllerClient::new(self.channel());
        request.metadata_mut().insert(Context::HEADER, trace.to_string().parse().unwrap());
        let call = tokio::spawn(async move { client.delete_volume_group_snapshot(request).await.unwrap_err() });
        self.mock.started.notified().await;
        call
    }
}

fn options(dir: &TempDir) -> ServerOptions {
    ServerOptions { socket: dir.path().join("csi.sock"), driver_name: "csi.pflex.io".into(), listen_metrics: None }
}

/// Returns the error of a server that must not start.
async fn refusal(options: &ServerOptions) -> String {
    let stopped = Shutdown::new();
    stopped.cancel();
    serve(options, Routes::default(), stopped).await.unwrap_err()
}

#[tokio::test]
async fn a_stale_socket_is_replaced_but_not_a_live_one_or_another_file() {
    let dir = TempDir::new().unwrap();
    let options = options(&dir);
    // A socket that never listened is stale even while a forked child of another test shares it.
    tokio::net::UnixSocket::new_stream().unwrap().bind(&options.socket).unwrap();
    let server = Running::start(options.clone(), NEVER).await;
    assert_eq!(fs::metadata(&options.socket).unwrap().permissions().mode() & 0o777, 0o660);

    assert!(refusal(&options).await.contains("another plugin is serving it"));
    let probe = IdentityClient::new(server.channel()).probe(ProbeRequest {}).await.unwrap();
    assert_eq!(probe.into_inner().ready, Some(true));

    server.shutdown.cancel();
    server.task.await.unwrap().unwrap();
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    fs::write(&options.socket, "data").unwrap();
    assert!(refusal(&options).await.contains("is not a socket"));
    assert_eq!(fs::read(&options.socket).unwrap(), b"data");
}

#[tokio::test]
async fn a_call_keeps_its_trace_finishes_during_shutdown_and_is_logged_once() {
    let dir = TempDir::new().unwrap();
    let trace = Context::root();
    let server = Running::start(options(&dir), NEVER).await;
    let call = server.delete("awaited", trace).await;
    assert_eq!(server.mock.trace.lock().unwrap().map(Context::trace), Some(trace.trace()));
    server.shutdown.cancel();
    assert!(refusal(&server.options).await.contains("another plugin is serving it"));
    server.mock.release.notify_one();
    assert_eq!(call.await.unwrap().code(), Code::FailedPrecondition);
    server.task.await.unwrap().unwrap();
    assert_eq!(LOG.count("DeleteVolumeGroupSnapshot failed: awaited is in use"), 1);
}

#[tokio::test]
async fn an_abandoned_operation_delays_shutdown_and_is_logged_once() {
    let dir = TempDir::new().unwrap();
    let mut server = Running::start(options(&dir), NEVER).await;
    server.delete("abandoned", Context::root()).await.abort();
    server.mock.left.notified().await;
    server.shutdown.cancel();
    assert!(tokio::time::timeout(Duration::from_millis(200), &mut server.task).await.is_err());
    server.mock.release.notify_one();
    server.task.await.unwrap().unwrap();
    assert_eq!(LOG.count("DeleteVolumeGroupSnapshot failed: abandoned is in use"), 1);
    assert!(LOG.count("the caller of DeleteVolumeGroupSnapshot gave up") > 0);
}

#[tokio::test]
async fn a_stuck_call_does_not_prevent_shutdown() {
    let dir = TempDir::new().unwrap();
    let server = Running::start(options(&dir), Duration::from_millis(10)).await;
    let _call = server.delete("stuck", Context::root()).await;
    server.shutdown.cancel();
    tokio::time::timeout(Duration::from_secs(60), server.task).await.unwrap().unwrap().unwrap();
    assert_eq!(LOG.count("interrupting the calls that are still running"), 1);
}

#[tokio::test]
async fn the_metrics_port_serves_pages_but_not_csi() {
    let dir = TempDir::new().unwrap();
    // A bound socket that does not listen reserves the port, and still lets the server bind it.
    let reserved = tokio::net::TcpSocket::new_v4().unwrap();
    reserved.set_reuseaddr(true).unwrap();
    reserved.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = reserved.local_addr().unwrap();
    let server = Running::start(ServerOptions { listen_metrics: Some(address), ..options(&dir) }, NEVER).await;
    IdentityClient::new(server.channel()).probe(ProbeRequest {}).await.unwrap();

    let endpoint = address.to_string().parse().unwrap();
    let tls = TlsContext::plaintext();
    assert_eq!(net::fetch_page(&endpoint, "/health", &tls).await.unwrap().0, 200);
    let metrics = String::from_utf8(net::fetch_page(&endpoint, "/metrics", &tls).await.unwrap().1).unwrap();
    assert!(metrics.contains("csi.v1.Identity/Probe"), "{metrics}");
    let over_tcp = tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy();
    assert!(IdentityClient::new(over_tcp).probe(ProbeRequest {}).await.is_err());

    let other = TempDir::new().unwrap();
    assert!(refusal(&ServerOptions { listen_metrics: Some(address), ..options(&other) }).await.contains("is taken"));
}
