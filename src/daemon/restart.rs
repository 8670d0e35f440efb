//! Restarts a daemon with its installed program when an upgrade asks for that. The daemon first stops as on SIGTERM.

use std::{os::unix::process::CommandExt as _, process::Command, sync::OnceLock};

use pflex_common::{program, shutdown::Shutdown};

use crate::base::error::Failure;

/// A supervisor that starts the daemon again after some exit status names that status in this variable. The packaged
/// units do, so that their new settings apply too.
const STATUS_VARIABLE: &str = "PFLEX_RESTART_STATUS";

static SIGNAL: OnceLock<Shutdown> = OnceLock::new();

/// Runs a daemon, and then its successor if it has stopped for an upgrade.
pub(crate) fn restartable(daemon: impl FnOnce() -> Result<(), Failure>) -> Result<(), Failure> {
    let Some(program) = program::adopt() else { return daemon() };
    let ended = daemon();
    // A request to stop wins.
    if !program::restart_signal().is_cancelled() || SIGNAL.get().is_some_and(Shutdown::is_cancelled) {
        return ended;
    }
    if let Err(failure) = ended {
        eprintln!("warning: the daemon did not stop cleanly: {failure}");
    }
    if let Some(status) = std::env::var(STATUS_VARIABLE).ok().and_then(|status| status.parse().ok()) {
        std::process::exit(status);
    }
    // The process id stays, so a supervisor notices nothing.
    let error = Command::new(program.path()).args(std::env::args_os().skip(1)).exec();
    Err(Failure::io("run the installed program", error))
}

/// Returns what stops the daemon: `signal`, or a restart. Must be called inside a tokio runtime.
pub(super) fn or_signal(signal: Shutdown) -> Shutdown {
    let shutdown = SIGNAL.get_or_init(|| signal).child_token();
    let stopping = shutdown.clone();
    tokio::spawn(async move {
        program::restart_signal().cancelled().await;
        stopping.cancel();
    });
    shutdown
}
