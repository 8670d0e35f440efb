//! Marks a daemon as part of the writeback path of local block devices (`PR_SET_IO_FLUSHER`). Without the mark, its
//! allocations can wait for the writeback of an attached volume, which waits for the daemon: a deadlock.

use rustix::{
    io::Errno,
    process::{configure_io_flusher_behavior, geteuid},
    thread::{CapabilitySet, capabilities, set_capabilities},
};

/// Sets the mark, and gives up the capability that the packaged units grant for it. Both apply only to the calling
/// thread and to those that it starts later, so this must precede all other threads, and with them logging.
pub(super) fn enable() -> Result<(), Errno> {
    let outcome = configure_io_flusher_behavior(true);
    // Other capabilities stay: an operator may have granted one, for example to bind a low port.
    if !geteuid().is_root()
        && let Ok(mut sets) = capabilities(None)
        && sets.permitted.contains(CapabilitySet::SYS_RESOURCE)
    {
        for set in [&mut sets.effective, &mut sets.permitted, &mut sets.inheritable] {
            set.remove(CapabilitySet::SYS_RESOURCE);
        }
        // A seccomp filter may refuse `capset`.
        let _ = set_capabilities(None, sets);
    }
    outcome
}

/// Logs a failure of [`enable`] in a daemon for which it is normal: `pflex up` runs without privileges.
pub(super) fn log_failure(outcome: Result<(), Errno>) {
    if let Err(error) = outcome {
        tracing::debug!(%error, "cannot set PR_SET_IO_FLUSHER, which needs CAP_SYS_RESOURCE");
    }
}
