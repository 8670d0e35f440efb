//! Fatal store failures: the process aborts at once, without cleanup.
//!
//! After a failed fsync the kernel may drop the dirty pages and report success next time. Continuing would acknowledge
//! data that is not on disk. A restart reads the real state of the disk.

use std::{error::Error, sync::Arc};

/// The handler for fatal failures, called with the reason on the thread that hit the failure. Tests inject their own.
#[derive(Clone)]
pub struct FatalHook(Arc<dyn Fn(&str) + Send + Sync>);

impl FatalHook {
    /// Creates a handler for fatal store failures that runs `f`.
    pub fn new(f: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self(Arc::new(f))
    }

    pub(crate) fn call(&self, reason: &str) {
        (self.0)(reason);
    }

    /// Calls the hook with the error and all its causes: the last one is the system's, such as "No space left on
    /// device".
    pub fn fail(&self, what: &str, error: &(dyn Error + 'static)) {
        let causes = std::iter::successors(Some(error), |error| (*error).source());
        self.call(&causes.fold(what.to_owned(), |text, cause| format!("{text}: {cause}")));
    }
}

impl Default for FatalHook {
    fn default() -> Self {
        Self::new(stop_process)
    }
}

impl std::fmt::Debug for FatalHook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FatalHook")
    }
}

/// Logs the reason and aborts. `exit` would run handlers that close the databases and write more.
pub fn stop_process(reason: &str) {
    tracing::error!("stopping: {reason}");
    pflex_common::telemetry::logs::flush();
    // The log filter may be `off`.
    eprintln!("pflex mdm: stopping: {reason}");
    std::process::abort();
}

#[cfg(test)]
mod tests {
    use std::{io, sync::mpsc};

    use super::*;
    use crate::StoreError;

    #[test]
    fn the_fatal_message_includes_the_os_error() {
        let (sender, messages) = mpsc::channel();
        let hook = FatalHook::new(move |reason| sender.send(reason.to_owned()).unwrap());
        let error = io::Error::from(StoreError::io("sync", "/store")(io::Error::other("No space left on device")));
        hook.fail("cannot build a snapshot", &error);
        assert_eq!(messages.recv().unwrap(), "cannot build a snapshot: cannot sync /store: No space left on device");
    }
}
