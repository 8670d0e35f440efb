//! Why a step of replication failed.

use std::io;

use pflex_common::{display::escape, mdm::MdmError};
use pflex_sdc::block::IoError;

/// Maximum characters of a peer's text that reach logs and problems.
const MAX_PEER_TEXT: usize = 1_000;

/// A failure on the link or on either side of it. The text is shown to operators as a `problem`.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// The connection could not be made, or was lost.
    #[error("{0}")]
    Link(String),
    #[error("the peer violated the replication protocol: {0}")]
    Protocol(String),
    /// The peer's own description of its failure.
    #[error("the peer reports: {0}")]
    Refused(String),
    #[error(transparent)]
    Mdm(#[from] MdmError),
    #[error("cannot read the recovery point: {0}")]
    Read(IoError),
    #[error("cannot write to the standby volumes: {}", write_cause(.0))]
    Write(IoError),
    #[error("{0}")]
    Other(String),
}

impl Error {
    pub(super) fn protocol(what: impl Into<String>) -> Self {
        Self::Protocol(what.into())
    }

    pub(super) fn link(error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::Link("the peer closed the connection".to_owned()),
            io::ErrorKind::ConnectionRefused => Self::Link("connection refused".to_owned()),
            _ => Self::Link(super::link::tls::explain(error).unwrap_or_else(|| error.to_string())),
        }
    }
}

/// Bounds and escapes text from a peer, which ends up in logs and terminals.
pub(super) fn printable(text: &str) -> String {
    escape::line(&text.chars().take(MAX_PEER_TEXT).collect::<String>()).into_owned()
}

fn write_cause(error: &IoError) -> String {
    if *error == IoError::NoSpace {
        "their pool is full; free space or add devices".to_owned()
    } else {
        error.to_string()
    }
}
