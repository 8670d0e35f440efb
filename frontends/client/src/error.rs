//! Errors as C programs expect them: an errno and a message. The errno values are part of the ABI in `include/pflex.h`.

use std::{io, iter};

use pflex_common::net::ListenError;
use pflex_sdc::{
    block::{IoError, OpenError},
    daemon::{SdcError, StateError},
};

/// Why a client library call or an IO request failed: an errno and a message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Error {
    errno: i32,
    text: String,
}

impl Error {
    /// Returns the positive errno of the failed client library call.
    pub const fn errno(&self) -> i32 {
        self.errno
    }

    pub(crate) fn new(errno: i32, text: impl Into<String>) -> Self {
        Self { errno, text: text.into() }
    }

    pub(crate) fn invalid(text: impl Into<String>) -> Self {
        Self::new(libc::EINVAL, text)
    }

    pub(crate) fn io(what: &str, error: &io::Error) -> Self {
        Self::new(error.raw_os_error().unwrap_or(libc::EINVAL), format!("cannot {what}: {error}"))
    }

    pub(crate) fn panicked() -> Self {
        Self::new(libc::EIO, "internal error in libpflex; standard error has the details")
    }

    /// Creates an error whose text includes the whole source chain.
    pub(crate) fn with_sources(errno: i32, error: &dyn std::error::Error) -> Self {
        let texts: Vec<_> = iter::successors(Some(error), |&error| error.source()).map(ToString::to_string).collect();
        Self::new(errno, texts.join(": "))
    }
}

impl From<IoError> for Error {
    fn from(error: IoError) -> Self {
        let errno = match error {
            IoError::ReadOnly => libc::EROFS,
            IoError::NotAllowed(_) => libc::EPERM,
            IoError::Invalid(_) => libc::EINVAL,
            IoError::NoSpace => libc::ENOSPC,
            IoError::NotSupported(_) => libc::EOPNOTSUPP,
            IoError::ShuttingDown | IoError::Unmapped(_) => libc::ESHUTDOWN,
            IoError::UnflushedWritesLost(_) | IoError::Failed(_) => libc::EIO,
        };
        Self::with_sources(errno, &error)
    }
}

impl From<OpenError> for Error {
    fn from(error: OpenError) -> Self {
        match &error {
            OpenError::Unknown { name } => {
                Self::new(libc::ENOENT, format!("no volume {name:?} is mapped to this client; see `pflex volume map`"))
            }
            OpenError::Unconfirmed { .. } | OpenError::NoSnapshot { .. } => Self::with_sources(libc::ENOENT, &error),
            OpenError::Refused { name, reason } => Self::new(libc::EACCES, format!("cannot open {name:?}: {reason}")),
            OpenError::ShuttingDown => Self::with_sources(libc::ESHUTDOWN, &error),
        }
    }
}

impl From<SdcError> for Error {
    fn from(error: SdcError) -> Self {
        let errno = match &error {
            SdcError::State(StateError::InUse(_)) => libc::EBUSY,
            SdcError::Listen(ListenError::InUse { .. }) => libc::EADDRINUSE,
            SdcError::State(_) | SdcError::Listen(_) | SdcError::Socket { .. } | SdcError::Threads(_) => libc::EIO,
            SdcError::Tls(_) | SdcError::VolumeKey(_) | SdcError::OtherCluster { .. } => libc::EINVAL,
            SdcError::Refused { .. } => libc::EACCES,
            SdcError::Superseded { name, why } => {
                return Self::new(libc::ESHUTDOWN, format!("client {name} was taken over by another process: {why}"));
            }
        };
        Self::with_sources(errno, &error)
    }
}
