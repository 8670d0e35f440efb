//! Tells a workload's threads when to finish, and until when to retry.

use std::{
    fmt::Display,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use crate::{chaos::workloads::Checked, command_line::is_interrupted};

/// How long a workload may take to finish on the healthy cluster.
const FINISH_TIMEOUT: Duration = Duration::from_secs(240);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Whether a workload is running, finishing or aborted.
#[derive(Default, Debug)]
pub(crate) struct Phase {
    finishing_since: OnceLock<Instant>,
    aborted: AtomicBool,
}

/// Why a workload abandoned what it was doing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Halt {
    /// The product broke a guarantee.
    Violation(String),
    /// A step still failed long after the faults were over.
    GaveUp(String),
    /// The cluster did not recover or the run was interrupted, which the run reports itself.
    Aborted,
}

impl Halt {
    /// Adds the reason to a workload's result.
    pub(crate) fn report(self, checked: &mut Checked) {
        match self {
            Self::Violation(text) => checked.violations.push(text),
            Self::GaveUp(text) => checked.inconclusive.push(text),
            Self::Aborted => {}
        }
    }
}

impl Phase {
    /// Asks the threads to finish. Without a healthy cluster they also stop retrying.
    pub(crate) fn finish(&self, healthy: bool) {
        self.aborted.fetch_or(!healthy, Ordering::SeqCst);
        self.finishing_since.get_or_init(Instant::now);
    }

    pub(crate) fn is_running(&self) -> bool {
        self.finishing_since.get().is_none()
    }

    pub(crate) fn is_aborted(&self) -> bool {
        self.aborted.load(Ordering::SeqCst) || (!self.is_running() && is_interrupted())
    }

    /// Whether the time to finish has run out.
    pub(crate) fn is_overdue(&self) -> bool {
        self.finishing_since.get().is_some_and(|since| since.elapsed() > FINISH_TIMEOUT)
    }

    /// Waits before the next attempt of a step that failed with `error`, unless there is to be none.
    pub(crate) fn back_off(&self, error: impl Display) -> Result<(), Halt> {
        if self.is_aborted() {
            return Err(Halt::Aborted);
        }
        if self.is_overdue() {
            return Err(Halt::GaveUp(format!(
                "still failing {} s after the faults: {error}",
                FINISH_TIMEOUT.as_secs()
            )));
        }
        thread::sleep(RETRY_INTERVAL);
        Ok(())
    }

    /// Repeats `attempt` until it succeeds. There is no timeout while faults are being injected.
    pub(crate) fn retry<T, E: Display>(&self, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, Halt> {
        while !self.is_aborted() {
            match attempt() {
                Ok(value) => return Ok(value),
                Err(error) => self.back_off(error)?,
            }
        }
        Err(Halt::Aborted)
    }
}
