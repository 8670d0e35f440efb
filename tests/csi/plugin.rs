//! A CSI plugin that runs on threads of its own, so that a test can end it in the middle of a call.

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use pflex_common::shutdown::Shutdown;
use pflex_csi::server::ServerOptions;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};

/// Dropping it ends all its tasks at once, as a kill would.
pub(crate) struct Plugin {
    runtime: Option<Runtime>,
    socket: PathBuf,
}

impl Plugin {
    /// Runs a plugin, and waits until it listens on `socket`.
    pub(crate) fn start<F>(socket: PathBuf, run: impl FnOnce(ServerOptions, Shutdown) -> F) -> Self
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        let _ = std::fs::remove_file(&socket);
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let runtime = runtime.expect("threads start");
        let options =
            ServerOptions { socket: socket.clone(), driver_name: "csi.pflex.io".into(), listen_metrics: None };
        let serving = run(options, Shutdown::new());
        let task = runtime.spawn(async { serving.await.expect("the plugin runs") });
        let plugin = Self { runtime: Some(runtime), socket };
        let started = Instant::now();
        while UnixStream::connect(&plugin.socket).is_err() {
            assert!(!task.is_finished() && started.elapsed() < Duration::from_secs(60), "the plugin does not listen");
            std::thread::sleep(Duration::from_millis(10));
        }
        plugin
    }

    /// Returns a connection on the caller's runtime.
    pub(crate) fn channel(&self) -> Channel {
        Endpoint::from_shared(format!("unix://{}", self.socket.display())).expect("a valid address").connect_lazy()
    }
}

impl Drop for Plugin {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
