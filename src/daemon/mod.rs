//! `pflex mdm|sds|sdc|mgmt|attachd`: runs one daemon in this process until SIGTERM or SIGINT.
//!
//! The component crates do the work. This module has what all daemons share: configuration from file, environment and
//! flags, the pid file, logging, signals and the exit status.

mod attachd;
mod config;
pub(crate) mod config_check;
mod config_keys;
mod disk_catalog;
mod exit_status;
mod io_flusher;
mod join;
pub(crate) mod join_flags;
mod legacy_keys;
mod pid_file;
mod restart;
mod systemd_notify;

use std::{error::Error, os::unix::process::CommandExt as _, path::PathBuf, process::Command, time::Duration};

use pflex_common::{
    net::TlsContext,
    networks::Dialer,
    shutdown::{self, Shutdown},
    telemetry::{self, Telemetry},
};

use crate::{
    args::target::Target,
    base::{
        error::{Exit, Failure},
        role::Role,
    },
};
pub(crate) use attachd::{AttachdArgs, attachd};
pub(crate) use config::{PID_FILE, Settings, set_certificate_dir};
pub(crate) use disk_catalog::DiskCatalog;
use exit_status::fatal_error;
use join::{DeviceArgs, JoinArgs};
pub(crate) use join::{JoinTarget, device_entry, make_private};
pub(crate) use pflex_credentials::{Certificates, RENEWAL_DUE};
use pflex_mdm::daemon::{DaemonError, MdmConfig, MdmConfigFile};
pub(crate) use pflex_mdm::daemon_ports::{MDM_API_PORT, MDM_RAFT_PORT};
use pflex_mdm_raft::StoreError;
pub(crate) use pid_file::{PidFile, RunningDaemon};
pub(crate) use restart::restartable;

/// Flags of each daemon. Every key of the file can be given by `--set KEY=VALUE` or by a variable `PFLEX_<KIND>_<KEY>`.
#[derive(clap::Args, Debug)]
#[command(next_help_heading = "Running the daemon")]
pub(crate) struct DaemonArgs {
    /// Run the daemon with this configuration.
    #[arg(long, value_name = "FILE", group = "source")]
    config: Option<PathBuf>,
    /// Override a configuration key. Precedence: this flag, the variable PFLEX_<KIND>_<KEY>, the file.
    #[arg(long, value_name = "KEY=VALUE", requires = "source")]
    set: Vec<String>,
    /// Start a new session, so that closing the terminal does not stop the daemon.
    #[arg(long, hide = true, requires = "source")]
    detach: bool,
    /// Join (with --join) and read the configuration, then exit instead of running.
    #[arg(long, requires = "source")]
    no_start: bool,
}

/// The flags of `pflex sds --config FILE`, which runs a storage server.
#[derive(clap::Args, Debug)]
pub(crate) struct SdsArgs {
    #[command(flatten)]
    daemon: DaemonArgs,
    #[command(flatten)]
    join: JoinArgs,
    #[command(flatten)]
    devices: DeviceArgs,
}

/// The flags of `pflex sdc --config FILE`, which runs a storage client.
#[derive(clap::Args, Debug)]
pub(crate) struct SdcArgs {
    #[command(flatten)]
    daemon: DaemonArgs,
    #[command(flatten)]
    join: JoinArgs,
}

/// The flags of `pflex mdm --config FILE`, which runs an MDM.
#[derive(clap::Args, Debug)]
pub(crate) struct MdmArgs {
    #[command(flatten)]
    daemon: DaemonArgs,
    #[command(flatten)]
    join: JoinArgs,
    /// Join as a spare, which votes only in place of an MDM that has failed.
    #[arg(long, requires = "join")]
    spare: bool,
}

/// The flags of `pflex mgmt --config FILE`, which runs a console.
#[derive(clap::Args, Debug)]
pub(crate) struct MgmtArgs {
    #[command(flatten)]
    daemon: DaemonArgs,
    #[command(flatten)]
    join: JoinArgs,
}

pub(crate) fn mgmt(args: MgmtArgs, target: Target) -> Result<(), Failure> {
    let args = join::join_if_needed(Role::Mgmt, args.daemon, &args.join, &DeviceArgs::default())?;
    let settings = Settings::load::<pflex_mgmt::ConfigFile>("mgmt", &args, target.mdm)?;
    let (tls, _running) = start(&args, &settings)?;
    let file: pflex_mgmt::ConfigFile = settings.parse()?;
    let name = file.name.clone();
    let config = file.validate().map_err(|error| settings.invalid(error))?;
    serve(&settings, &tls, name, async |shutdown| pflex_mgmt::run(config, tls.clone(), shutdown).await)
}

pub(crate) fn mdm(mut args: MdmArgs) -> Result<(), Failure> {
    args.join.spare = args.spare;
    let flusher = io_flusher::enable();
    let args = join::join_if_needed(Role::Mdm, args.daemon, &args.join, &DeviceArgs::default())?;
    let settings = Settings::load::<MdmConfigFile>("mdm", &args, None)?;
    let (tls, running) = start(&args, &settings)?;
    io_flusher::log_failure(flusher);
    let file: MdmConfigFile = settings.parse()?;
    let name = format!("mdm{}", file.id);
    let config = MdmConfig::try_from(file).map_err(|error| settings.invalid(error))?;
    let program = std::env::current_exe();
    let mut restart = false;
    let served = serve(&settings, &tls, name, async |shutdown| {
        let ended = pflex_mdm::daemon::run(config, tls.clone(), shutdown).await;
        restart = matches!(ended, Err(DaemonError::Restart));
        ended
    });
    if let (true, Ok(program)) = (restart, program) {
        drop(running);
        // The process id stays, so a supervisor notices nothing. If this fails, the error asks for a restart.
        drop(Command::new(program).args(std::env::args_os().skip(1)).exec());
    }
    served
}

/// Creates the empty store of a new MDM. This happens only once per MDM id, or the MDM could vote twice (safety rule
/// S18). A store left by an interrupted run is accepted: the daemon checks it against the configuration.
pub(crate) fn init_mdm(who: &str, file: MdmConfigFile) -> Result<(), Failure> {
    let config = MdmConfig::try_from(file)
        .map_err(|error| Failure::new(Exit::Usage, format!("configuration of {who}: {error}")))?;
    match pflex_mdm::daemon::init(&config) {
        Ok(()) | Err(DaemonError::Store(StoreError::Exists { .. })) => Ok(()),
        Err(error) => Err(fatal_error(who, &error)),
    }
}

pub(crate) fn sds(args: SdsArgs, target: Target) -> Result<(), Failure> {
    let flusher = io_flusher::enable();
    let args = join::join_if_needed(Role::Sds, args.daemon, &args.join, &args.devices)?;
    let settings = Settings::load::<pflex_sds::daemon::ConfigFile>("sds", &args, target.mdm.clone())?;
    let (tls, _running) = start(&args, &settings)?;
    io_flusher::log_failure(flusher);
    let config = sds_config(&settings)?;
    let name = settings.parse::<pflex_sds::daemon::ConfigFile>()?.name;
    serve(&settings, &tls, name, async |shutdown| {
        let (reload_sender, reload_requests) = tokio::sync::mpsc::channel(1);
        // If the SIGHUP handler cannot be installed, the storage server runs but cannot reload its configuration.
        if let Ok(mut hangups) = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()) {
            tokio::spawn(
                async move { while hangups.recv().await.is_some() && reload_sender.send(()).await.is_ok() {} },
            );
        }
        let read = move || {
            let settings = Settings::load::<pflex_sds::daemon::ConfigFile>("sds", &args, target.mdm.clone())
                .and_then(|settings| sds_config(&settings));
            settings.map_err(|failure| failure.to_string())
        };
        pflex_sds::daemon::run(config, tls.clone(), pflex_sds::daemon::Reload::new(reload_requests, read), shutdown)
            .await
    })
}

fn sds_config(settings: &Settings) -> Result<pflex_sds::daemon::SdsConfig, Failure> {
    let file: pflex_sds::daemon::ConfigFile = settings.parse()?;
    file.validate().map_err(|error| settings.invalid(error))
}

pub(crate) fn sdc(args: SdcArgs, target: Target) -> Result<(), Failure> {
    let flusher = io_flusher::enable();
    let args = join::join_if_needed(Role::Sdc, args.daemon, &args.join, &DeviceArgs::default())?;
    let settings = Settings::load::<pflex_sdc::daemon::ConfigFile>("sdc", &args, target.mdm)?;
    let (tls, _running) = start(&args, &settings)?;
    io_flusher::log_failure(flusher);
    let file: pflex_sdc::daemon::ConfigFile = settings.parse()?;
    let config = file.validate().map_err(|error| settings.invalid(error))?;
    serve(&settings, &tls, config.name.clone(), async |shutdown| {
        pflex_sdc::daemon::run_with_worker(config, tls.clone(), pflex_transfer::run, shutdown).await
    })
}

/// Common process setup. The returned guards hold the pid file and keep telemetry running until the process exits.
fn start(args: &DaemonArgs, settings: &Settings) -> Result<(TlsContext, (Telemetry, Option<PidFile>)), Failure> {
    if args.detach {
        // `setsid` fails only for a process group leader, which was not started by `pflex up` and need not detach.
        let _ = rustix::process::setsid();
    }
    let telemetry = telemetry::start(&format!("pflex-{}", settings.kind));
    for variable in &settings.ignored {
        tracing::warn!("the variable {variable} is ignored: pflex {} has no such setting", settings.kind);
    }
    pflex_common::net::raise_file_limit();
    let tls = pflex_credentials::tls_context(settings.kind, settings.tls.as_ref(), settings.data_plane);
    let tls = tls.map_err(|error| settings.invalid(error))?;
    let dialer =
        [(Role::Sds, Dialer::Server), (Role::Mdm, Dialer::Mdm)].into_iter().find(|it| it.0.as_str() == settings.kind);
    tls.networks().configure(dialer.map_or(Dialer::Client, |it| it.1), settings.networks.clone());
    // Drop order matters: telemetry stops before the pid file is released.
    Ok((tls, (telemetry, settings.pid_file.as_deref().map(PidFile::acquire).transpose()?)))
}

/// Grace period for tasks that are still running after the daemon has stopped.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// Runs a configured daemon, and renews its certificates meanwhile.
fn serve<E: Error + Send + Sync + 'static>(
    settings: &Settings,
    tls: &TlsContext,
    name: String,
    daemon: impl AsyncFnOnce(Shutdown) -> Result<(), E>,
) -> Result<(), Failure> {
    if settings.no_start {
        return Ok(());
    }
    let kind = settings.kind;
    run_until_stopped(kind, SHUTDOWN_GRACE, async |shutdown| {
        let data_dir = settings.data_dir();
        pflex_credentials::maintain(kind, name, settings.mdms(), data_dir.as_deref(), settings.tls.as_ref(), tls);
        daemon(shutdown).await
    })
}

/// Runs a daemon until it stops. Signal handlers are installed first, so that no signal is lost.
fn run_until_stopped<E: Error + Send + Sync + 'static>(
    kind: &'static str,
    grace: Duration,
    daemon: impl AsyncFnOnce(Shutdown) -> Result<(), E>,
) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .thread_name(kind)
        .enable_all()
        .build()
        .map_err(|error| Failure::io("start the runtime", error))?;
    let outcome = runtime.block_on(async {
        let signal = shutdown::on_signal().map_err(|error| Failure::io("install signal handlers", error))?;
        tokio::spawn(systemd_notify::run(signal.clone()));
        daemon(restart::or_signal(signal)).await.map_err(|error| fatal_error(kind, &error))
    });
    // A thread stuck in disk IO must not keep the process from exiting.
    runtime.shutdown_timeout(grace);
    outcome
}
