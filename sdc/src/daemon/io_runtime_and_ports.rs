//! The runtime of block IO, and the ports that it serves applications on.

use std::io;
use std::path::PathBuf;

use pflex_common::net::{self, Endpoint};
use tokio::net::{TcpListener, UnixListener};
use tokio::runtime::{Handle, Runtime};

use super::SdcError;

/// The tokio runtime that runs block IO.
pub(super) struct DataPlane {
    handle: Handle,
    /// The IO runtime, if this process created it; `None` if the embedding application owns it.
    owned: Option<Runtime>,
}

impl DataPlane {
    pub(super) fn start(threads: usize) -> Result<Self, SdcError> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(threads).thread_name("sdc-data").enable_all().build();
        runtime
            .map(|runtime| Self { handle: runtime.handle().clone(), owned: Some(runtime) })
            .map_err(SdcError::Threads)
    }

    pub(super) const fn borrowed(handle: Handle) -> Self {
        Self { handle, owned: None }
    }

    pub(super) const fn runtime(&self) -> &Handle {
        &self.handle
    }

    pub(super) fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let _inside = self.runtime().enter();
        work()
    }

    /// Binds a TCP listener on the IO runtime, so that its connections are served there.
    pub(super) async fn listen(&self, endpoint: Endpoint) -> Result<TcpListener, SdcError> {
        let listening = self.runtime().spawn(async move { net::listen("NBD", &endpoint).await });
        Ok(listening.await.expect("binding does not panic")?)
    }

    /// Binds a unix socket, replacing a stale socket file left by a crash.
    pub(super) fn listen_unix(&self, path: PathBuf) -> Result<UnixListener, SdcError> {
        if std::os::unix::net::UnixStream::connect(&path)
            .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
        {
            let _ = std::fs::remove_file(&path);
        }
        self.enter(|| UnixListener::bind(&path)).map_err(|source| SdcError::Socket { path, source })
    }
}

impl Drop for DataPlane {
    fn drop(&mut self) {
        // Requests are already drained; remaining tasks may be waiting for an unreachable cluster.
        if let Some(runtime) = self.owned.take() {
            runtime.shutdown_background();
        }
    }
}
