//! One SDC inside this process, from its registration to its end.
//!
//! A control thread runs the daemon's own code for the map, health reports, certificates and the management port. Block
//! IO runs in the [`Driver`]. Each client has its own threads and TLS context, so a process may have several.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::{Arc, Once, OnceLock},
    thread::{self, JoinHandle},
    time::Duration,
};

use pflex_common::{
    net::{Endpoint, TlsContext},
    shutdown::Shutdown,
    telemetry,
};
use pflex_sdc::{
    block::Exports as _,
    daemon::{self, Embedding, MappedVolumes},
};
use tokio::sync::oneshot;

use crate::{Error, Volume, config::Config, io_driver::Driver};

/// How long a pending DNS lookup or file write may delay the shutdown of the embedded SDC.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// A registered SDC. Dropping it ends the SDC; requests on its volumes then fail.
#[derive(Debug)]
pub struct Client {
    volumes: Arc<MappedVolumes>,
    control: ControlThread,
}

impl Client {
    /// Starts the threads of the SDC that a configuration file describes. They inherit this thread's signal mask.
    ///
    /// # Errors
    /// When the configuration or its certificates are invalid.
    pub fn start(config: &Path) -> Result<Connecting, Error> {
        let config = Config::read(config)?;
        prepare_process();
        let tls = pflex_credentials::tls_context("sdc", config.tls.as_ref(), config.data_plane);
        let tls = tls.map_err(|error| Error::with_sources(libc::EINVAL, &error))?;
        tls.networks().configure(pflex_common::networks::Dialer::Client, config.networks.clone());
        let no_thread = |error| Error::io("start a thread", &error);
        let shared = Shared {
            driver: Arc::new(Driver::start(config.sdc.busy_poll).map_err(no_thread)?),
            exit_reason: Arc::default(),
        };
        let mdms = config.sdc.mdm.clone();
        let (ready, volumes) = oneshot::channel();
        let shutdown = Shutdown::new();
        let embedding = Embedding { data: shared.driver.handle(), ready };
        let ended = Arc::clone(&shared.exit_reason);
        let stop = shutdown.clone();
        let context = tls.clone();
        let thread = thread::Builder::new().name("pflex-control".into()).spawn(move || {
            let why = catch_unwind(AssertUnwindSafe(|| run_control(config, context, embedding, stop)));
            ended.get_or_init(|| why.unwrap_or_else(|_panic| Error::panicked()));
        });
        let control = ControlThread { shared, shutdown, thread: Some(thread.map_err(no_thread)?) };
        Ok(Connecting { volumes, control, mdms, tls })
    }

    /// Opens a volume that is mapped to this client. Its submitted requests carry tags of type `T`.
    ///
    /// # Errors
    /// When it is not mapped, or its key is missing.
    pub fn open<T: Send>(&self, name: &str) -> Result<Volume<T>, Error> {
        if name.is_empty() {
            return Err(Error::invalid("the application passed an empty volume name to libpflex"));
        }
        let shared = &self.control.shared;
        shared.check_running()?;
        Ok(Volume::new(shared.driver.block_on(self.volumes.open(name))?, shared.clone()))
    }

    /// Returns how many volume handles the application has open on this client.
    pub fn open_volumes(&self) -> usize {
        Arc::strong_count(&self.control.shared.driver) - 1
    }
}

/// An SDC embedded in an application that has started but has not registered with the MDM yet.
#[derive(Debug)]
pub struct Connecting {
    volumes: oneshot::Receiver<Arc<MappedVolumes>>,
    control: ControlThread,
    mdms: Vec<Endpoint>,
    tls: TlsContext,
}

impl Connecting {
    /// Waits until the client knows its volumes.
    ///
    /// # Errors
    /// When the SDC cannot start, or the timeout is over.
    pub fn wait(self, timeout: Option<Duration>) -> Result<Client, Error> {
        let Self { volumes, mut control, mdms, tls } = self;
        let timeout = timeout.unwrap_or(Duration::MAX);
        match control.shared.driver.block_on(async { tokio::time::timeout(timeout, volumes).await }) {
            Ok(Ok(volumes)) => Ok(Client { volumes, control }),
            Ok(Err(_ended)) => {
                control.stop();
                Err(control.shared.exit_reason.get().cloned().unwrap_or_else(Error::panicked))
            }
            Err(_elapsed) => {
                // Stop the SDC first, so that a data directory in use is reported as EBUSY rather than as a timeout.
                control.stop();
                if let Some(busy) = control.shared.exit_reason.get().filter(|why| why.errno() == libc::EBUSY) {
                    return Err(busy.clone());
                }
                let why = tls
                    .certificate_problem(&mdms)
                    .map_or_else(|| "; set PFLEX_LOG=debug to see why".to_owned(), |problem| format!(": {problem}"));
                let mdms = mdms.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                Err(Error::new(
                    libc::ETIMEDOUT,
                    format!("not registered with the MDMs at {mdms} within {timeout:?}{why}"),
                ))
            }
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Shared {
    pub(crate) driver: Arc<Driver>,
    /// Why the thread that runs the embedded SDC has ended; unset while it runs.
    exit_reason: Arc<OnceLock<Error>>,
}

impl Shared {
    pub(crate) fn check_running(&self) -> Result<(), Error> {
        self.exit_reason.get().map_or(Ok(()), |why| Err(why.clone()))
    }
}

#[derive(Debug)]
struct ControlThread {
    shared: Shared,
    shutdown: Shutdown,
    thread: Option<JoinHandle<()>>,
}

impl ControlThread {
    /// Stops and joins the control thread; the library's standby IO thread runs the final flush meanwhile.
    fn stop(&mut self) {
        self.shutdown.cancel();
        drop(self.thread.take().map(JoinHandle::join));
    }
}

impl Drop for ControlThread {
    fn drop(&mut self) {
        self.stop();
    }
}

fn prepare_process() {
    // Standard error and the OTEL_ variables belong to the application, unless it opts in with PFLEX_LOG.
    if std::env::var_os("PFLEX_LOG").is_some() {
        // Telemetry runs to the end of the process, because a logger can be installed only once.
        static TELEMETRY: Once = Once::new();
        TELEMETRY.call_once(|| std::mem::forget(telemetry::start_in_application("pflex-sdc")));
    }
    // glibc keeps freed memory up to twice the largest block freed so far (mallopt(3), the dynamic mmap threshold).
    // Without this it gives the buffers of large requests back to the kernel, and the next ones fault their pages in
    // again.
    drop(std::hint::black_box(Vec::<u8>::with_capacity(16 << 20)));
}

/// Runs the embedded SDC on the control thread, and returns why it has ended.
fn run_control(
    Config { sdc, tls, .. }: Config,
    context: TlsContext,
    embedding: Embedding,
    shutdown: Shutdown,
) -> Error {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return Error::io("start the control thread", &error),
    };
    let outcome = runtime.block_on(async {
        pflex_credentials::maintain(
            "sdc",
            sdc.name.clone(),
            sdc.mdm.clone(),
            Some(&sdc.data_dir),
            tls.as_ref(),
            &context,
        );
        daemon::run_embedded(sdc, context, embedding, shutdown).await
    });
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    outcome.map_or_else(Error::from, |()| Error::new(libc::ESHUTDOWN, "this libpflex client was shut down"))
}
