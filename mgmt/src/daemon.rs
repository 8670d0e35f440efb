//! The console daemon: opens the database, polls the cluster, serves pages. It binds the port and opens the database
//! before contacting the cluster, so that configuration errors are reported at once.

use std::{io, path::PathBuf, sync::Arc};

use futures::future::BoxFuture;
use pflex_common::{
    input::text_file,
    mdm::MdmClient,
    net::{self, ListenError, TlsContext},
    shutdown::Shutdown,
    telemetry::{self, http_pages::Pages},
};
use pflex_proto::auth::bearer::ParseBearerError;
use tokio::sync::{Semaphore, mpsc};

use crate::{
    alert::AlertTracker,
    cluster::{Caller, CertificateReader, MAX_QUEUED_NOTIFICATIONS, Monitor, POLL_CALL_TIMEOUT},
    config::MgmtConfig,
    heartbeat,
    https_certificate::{self, HttpsError},
    login::Sessions,
    notify::{Notifier, Sharing},
    powerflex_api::Gateway,
    store::{Store, StoreError},
    web::{App, Catalog, Connections, MAX_STREAMS, TcpPeer, health, router},
};

/// Why the console failed to start or stopped.
#[derive(Debug, thiserror::Error)]
pub enum MgmtError {
    /// The console's database cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The console's HTTP port cannot be bound.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The web console's HTTPS certificate is unusable.
    #[error(transparent)]
    Https(#[from] HttpsError),
    /// The file with the web console's API key for the cluster cannot be read.
    #[error("cannot read the API key file {path}")]
    Key {
        /// The web console's API key file, which cannot be read.
        path: PathBuf,
        /// The I/O error from reading the web console's API key file.
        #[source]
        source: io::Error,
    },
    /// The web console's key file does not contain an API key.
    #[error("{path} does not contain an API key; create one with `pflex key create`")]
    NoKey {
        /// The web console's key file, which holds no valid API key.
        path: PathBuf,
        /// Why the content of the web console's key file is not an API key.
        #[source]
        source: ParseBearerError,
    },
    /// The web console's HTTP server failed.
    #[error("the console's HTTP server failed")]
    Serve(#[from] io::Error),
}

/// Runs a console until `shutdown`.
///
/// # Errors
/// See [`MgmtError`]; the process should end with its message.
pub fn run(
    config: MgmtConfig,
    cluster_tls: TlsContext,
    shutdown: Shutdown,
) -> BoxFuture<'static, Result<(), MgmtError>> {
    Box::pin(serve(config, cluster_tls, shutdown))
}

async fn serve(config: MgmtConfig, cluster_tls: TlsContext, shutdown: Shutdown) -> Result<(), MgmtError> {
    telemetry::set_attribute(telemetry::INSTANCE, &config.name);
    let listener = net::listen("console", &config.listen).await?;
    let store = Store::open(&config.data_dir)?;
    let tls = https_certificate::config(&config.data_dir.join("https"), &config.listen)?;
    let mdm = MdmClient::with_members_file(
        config.name.clone(),
        config.mdm.clone(),
        config.data_dir.join(MdmClient::MEMBERS_FILE),
        &cluster_tls,
    );
    // An API key stands for a user, and only a process of the cluster may register.
    let may_register = config.key_file.is_none();
    if let Some(path) = config.key_file {
        let read = text_file::read_secret(&path).map_err(|source| MgmtError::Key { path: path.clone(), source })?;
        let key = read.parse().map_err(|source| MgmtError::NoKey { path, source })?;
        mdm.set_token(Some(&key)).await;
    }
    let (open, next_id) = store.open_alerts().await?;
    pflex_common::readiness_signal::announce_listening();
    let (notification_sender, notification_queue) = mpsc::channel(MAX_QUEUED_NOTIFICATIONS);
    let monitor = Monitor::new(store.clone(), AlertTracker::new(open, next_id), notification_sender);
    let notifier = Notifier::new(store.clone(), &config.name);
    let certificates = CertificateReader::new(&config.name, &config.listen, &cluster_tls);
    let sessions = Sessions::open(store.clone(), config.name.clone(), mdm.clone(), config.idle_timeout).await?;
    let live_streams = Arc::new(Semaphore::new(MAX_STREAMS));

    let caller = Caller::for_console(mdm.clone()).with_deadline(POLL_CALL_TIMEOUT);
    let sharing = Sharing::open(notifier.clone(), monitor.clone(), may_register.then(|| caller.clone())).await?;
    let sharing_task = tokio::spawn(sharing.clone().run());
    let monitor_task = tokio::spawn(monitor.clone().run(mdm.clone(), caller, certificates, shutdown.clone()));
    if may_register {
        let heartbeats = heartbeat::run(config.name, config.listen.clone(), mdm.clone(), monitor.clone());
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(heartbeats));
    }
    let notifier_task = tokio::spawn(notifier.clone().run(notification_queue));
    if config.listen.is_wildcard() || !config.listen.is_local() {
        tracing::warn!(
            "the console listens on {}: connect with https://, because http:// sends passwords unencrypted",
            config.listen
        );
    }
    tracing::info!("the console is at http://{}/", config.listen.wildcard_to_loopback());
    let cookie = format!("pflex_{}", config.listen.port());
    let telemetry = Pages::new({
        let monitor = monitor.clone();
        let store = store.clone();
        move || health(&monitor.view(), store.is_healthy())
    });
    let tls_proxy = config.tls_proxy;
    let gateway = Gateway::new(config.powerflex_version);
    let backups = Catalog::default();
    let app = App {
        gateway,
        backups,
        monitor,
        sessions,
        store,
        mdm,
        notifier,
        sharing,
        cookie,
        tls_proxy,
        telemetry,
        live_streams,
    };
    let pages = router(Arc::new(app)).into_make_service_with_connect_info::<TcpPeer>();
    // The HTTP server is not shut down gracefully: the pages' open live-update streams would block that, and dropping
    // them loses nothing.
    let served = tokio::select! {
        served = axum::serve(Connections::new(listener, tls, &cluster_tls)?, pages).into_future() => served,
        () = shutdown.cancelled() => Ok(()),
    };
    monitor_task.abort();
    notifier_task.abort();
    sharing_task.abort();
    Ok(served?)
}
