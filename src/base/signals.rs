//! Turns the signals that end a command into a failure, so that the command can clean up.

use std::future::pending;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::base::error::{Exit, Failure};

/// Receives SIGINT, SIGTERM and SIGHUP; they queue from [`Signals::listen`] on.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// The SIGHUP stream; `None` under `nohup`, where a handler would end a command that is meant to survive a hangup.
    hangup: Option<Signal>,
}

impl Signals {
    pub(crate) fn listen() -> Result<Self, Failure> {
        let listen = |kind| signal(kind).map_err(|error| Failure::io("listen for signals", error));
        let hangup = (!is_ignored(SignalKind::hangup())).then(|| listen(SignalKind::hangup())).transpose()?;
        Ok(Self { interrupt: listen(SignalKind::interrupt())?, terminate: listen(SignalKind::terminate())?, hangup })
    }

    /// Runs `work` until it ends, or fails if SIGINT, SIGTERM or SIGHUP arrives first.
    pub(crate) async fn interrupt<T>(&mut self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => pending().await,
            }
        };
        tokio::select! {
            outcome = work => return outcome,
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = hangup => {}
        }
        Err(Failure::new(Exit::Failed, "interrupted"))
    }
}

/// Whether this process ignores the signal. Reads the mask from `/proc`, because `sigaction` would need `unsafe`.
fn is_ignored(kind: SignalKind) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| (mask >> (kind.as_raw_value() - 1)) & 1 == 1)
}
