//! The service process: takes over from its predecessor, serves `SdcAttachments`, and keeps the devices up to date.

mod pid_lock;
mod registry;
mod restarter;

use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use pflex_common::{attach::with_socket_path, readiness_signal, shutdown::Shutdown};
use pflex_proto::pb::{
    self,
    sdc_attachments_client::SdcAttachmentsClient,
    sdc_attachments_server::{SdcAttachments, SdcAttachmentsServer},
};
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response, Status};
use tracing::info;

use self::{registry::Registry, restarter::Restarter};
use crate::{Paths, device_node};

const SOCKET_FILE: &str = "service.sock";
/// With `exit_when_idle`, how long the service stays without attachments and calls.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Why the attach service cannot run.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    /// Another process is the attach service.
    #[error("the attach service is already running (pid {pid})")]
    AlreadyRunning {
        /// The other process.
        pid: u32,
    },
    /// A file or directory of the service cannot be used.
    #[error("cannot use {}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

/// Runs the attach service until `shutdown`. The process must then exit: threads serve the devices until it does.
///
/// # Errors
/// See [`ServiceError`].
pub async fn run(paths: Paths, exit_when_idle: bool, shutdown: Shutdown) -> Result<(), ServiceError> {
    let at = |path: &std::path::Path| {
        let path = path.to_owned();
        move |source| ServiceError::Io { path, source }
    };
    for dir in [paths.run_dir(), paths.state_dir()] {
        dir.parent().map_or(Ok(()), std::fs::create_dir_all).map_err(at(dir))?;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(at(dir))?;
        // Only if needed: the devices must be served even if the file system has become read-only.
        if std::fs::metadata(dir).map_err(at(dir))?.permissions().mode() & 0o077 != 0 {
            std::fs::set_permissions(dir, PermissionsExt::from_mode(0o700)).map_err(at(dir))?;
        }
    }
    pid_lock::hold_until_exit(&paths.run_dir().join("pid")).await?;
    let registry = Registry::start(paths.clone()).map_err(at(paths.state_dir()))?;
    let socket = paths.run_dir().join(SOCKET_FILE);
    device_node::remove_if_exists(&socket).map_err(at(&socket))?;
    let listener = with_socket_path(paths.run_dir(), SOCKET_FILE, UnixListener::bind).map_err(at(&socket))?;
    readiness_signal::announce_listening();
    info!("attach service started");

    let restarter = Arc::new(Restarter::new(exit_when_idle));
    let server = Server::builder()
        .add_service(SdcAttachmentsServer::new(Service(Arc::clone(&registry), Arc::clone(&restarter))));
    let idle = async {
        while !(exit_when_idle && registry.close_if_idle_for(IDLE_TIMEOUT)) {
            restarter.arm_if(|| registry.has_io_deadline());
            tokio::time::sleep(IDLE_TIMEOUT / 6).await;
        }
    };
    tokio::select! {
        served = server.serve_with_incoming(UnixListenerStream::new(listener)) => {
            served.map_err(io::Error::other).map_err(at(&socket))?;
        }
        () = shutdown.cancelled() => {}
        () = idle => {}
    }
    restarter.arm_if(|| false);
    let _ = std::fs::remove_file(socket);
    info!("attach service stopped");
    Ok(())
}

/// Connects to the attach service.
///
/// # Errors
/// If it is not running, or the caller is not root.
pub async fn connect(paths: &Paths) -> io::Result<SdcAttachmentsClient<Channel>> {
    let stream = with_socket_path(paths.run_dir(), SOCKET_FILE, std::os::unix::net::UnixStream::connect)?;
    stream.set_nonblocking(true)?;
    let mut stream = Some(TokioIo::new(UnixStream::from_std(stream)?));
    let connector = tower::service_fn(move |_| {
        std::future::ready(stream.take().ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected)))
    });
    let channel = Endpoint::from_static("http://localhost").connect_with_connector(connector).await;
    Ok(SdcAttachmentsClient::new(channel.map_err(|error| io::Error::new(io::ErrorKind::ConnectionReset, error))?))
}

struct Service(Arc<Registry>, Arc<Restarter>);

impl Service {
    async fn blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Registry) -> Result<T, Status> + Send + 'static,
    ) -> Result<Response<T>, Status> {
        let registry = Arc::clone(&self.0);
        let outcome = tokio::task::spawn_blocking(move || call(&registry)).await;
        self.1.arm_if(|| self.0.has_io_deadline());
        outcome.map_err(|error| Status::internal(error.to_string()))?.map(Response::new)
    }
}

#[tonic::async_trait]
impl SdcAttachments for Service {
    async fn attach(&self, request: Request<pb::AttachRequest>) -> Result<Response<pb::Attachment>, Status> {
        self.blocking(move |registry| registry.attach(request.get_ref())).await
    }

    async fn detach(&self, request: Request<pb::DetachRequest>) -> Result<Response<pb::DetachReply>, Status> {
        self.blocking(move |registry| registry.detach(request.get_ref())).await
    }

    async fn list(&self, _: Request<pb::ListAttachmentsRequest>) -> Result<Response<pb::ListAttachmentsReply>, Status> {
        self.blocking(|registry| Ok(pb::ListAttachmentsReply { attachments: registry.list() })).await
    }
}
