//! `pflex attachd`: runs the attach service, which owns this host's block devices. It has no configuration file.

use std::time::Duration;

use pflex_attach::Paths;
use pflex_common::telemetry;

use super::{io_flusher, run_until_stopped};
use crate::base::error::{Exit, Failure};

/// The arguments of `pflex attachd`.
#[derive(clap::Args, Debug)]
#[command(after_help = "`pflex volume attach` starts the service when it is needed. Stopping the service leaves the \
    devices in place;\nthe next one takes them over, and restores persistent attachments.\n\n\
    Example:\n  sudo pflex attachd")]
pub(crate) struct AttachdArgs {
    /// Exit when no volume is attached.
    #[arg(long)]
    exit_when_idle: bool,
    /// Start a new session, so that closing the terminal does not stop the service.
    #[arg(long, hide = true)]
    detach: bool,
}

pub(crate) fn attachd(args: &AttachdArgs) -> Result<(), Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(Exit::NotAllowed, "attachd requires root, because it creates block devices")
            .remedy("run it with sudo"));
    }
    let flusher = io_flusher::enable();
    if args.detach {
        // `setsid` fails only for a process group leader, which was not started on demand and need not detach.
        let _ = rustix::process::setsid();
    }
    let _telemetry = telemetry::start("pflex-attachd");
    if let Err(error) = flusher {
        tracing::warn!(
            %error,
            "cannot set PR_SET_IO_FLUSHER, so writeback to attached volumes can stall when memory is short; it needs \
             Linux 5.6 and CAP_SYS_RESOURCE"
        );
    }
    pflex_common::net::raise_file_limit();
    // No grace period: threads may be blocked on IO that continues only once the next service runs.
    run_until_stopped("attachd", Duration::ZERO, async |shutdown| {
        pflex_attach::run(Paths::from_env(), args.exit_when_idle, shutdown).await
    })
}
