//! The errors of the test cluster.

use std::io;

use super::Process;
use crate::network::NetworkError;

/// Why an operation on the test cluster failed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// A file or process operation of the Jepsen test harness failed.
    #[error("{what}: {source}")]
    Io {
        /// The file or process operation that the Jepsen test harness could not perform.
        what: String,
        /// The OS error from the test harness's failed file or process operation.
        source: io::Error,
    },
    /// A `pflex` command that the harness ran against the test cluster failed.
    #[error("pflex {command}: exit status {status:?}: {stderr}")]
    Command {
        /// The arguments of the `pflex` command that failed on the test cluster.
        command: String,
        /// The exit status of the `pflex` command that failed on the test cluster.
        status: Option<i32>,
        /// The stderr and stdout of the `pflex` command that failed on the test cluster.
        stderr: String,
    },
    /// A daemon of the test cluster that should be running is not.
    #[error("{0} is not running")]
    NotRunning(Process),
    /// A daemon of the test cluster did not exit in time after the harness killed it or told it to stop.
    #[error("{0} was killed but has not exited")]
    DidNotExit(Process),
    /// The test cluster's metadata managers (MDMs) have no known leader.
    #[error("there is no MDM leader")]
    NoLeader,
    /// The product did something that it must not do, or did not do something in time.
    #[error("{0}")]
    Unexpected(String),
    /// A network fault was requested, but the test cluster's processes all share one host.
    #[error("all processes are on one host, so there is no network to break")]
    NoHosts,
    /// Setting up or changing the test network failed.
    #[error("test hosts: {0}")]
    Network(#[from] NetworkError),
}

pub(crate) fn failed(what: impl Into<String>) -> impl FnOnce(io::Error) -> ClusterError {
    let what = what.into();
    move |source| ClusterError::Io { what, source }
}
