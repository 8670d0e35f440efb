//! The error of all repository operations.

/// The result of a repository operation.
pub type Result<T> = std::result::Result<T, Error>;

/// A failed operation. The message is meant for an operator, and contains no secrets.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
    damaged_volumes: Vec<String>,
}

/// What the caller can do about an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// Repeating the operation may help. The failed request has already been retried for some seconds.
    Transient,
    /// The operator must act: wrong credentials, bucket or key, a newer format, an abandoned backup.
    Permanent,
    /// This host may not use the directory.
    Denied,
    /// The target has no space left.
    Full,
    /// There is no such backup, or no such volume in it.
    NotFound,
    /// An object of the backup is missing or corrupt.
    Damaged,
}

impl Error {
    /// An error of any kind.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), damaged_volumes: Vec::new() }
    }

    /// An error that a retry may fix.
    pub fn transient(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Transient, message)
    }

    /// An error that a retry cannot fix.
    pub fn permanent(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Permanent, message)
    }

    /// The kind of failure.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Whether the kind is [`ErrorKind::Transient`].
    pub fn is_retryable(&self) -> bool {
        self.kind == ErrorKind::Transient
    }

    /// Whether the kind is [`ErrorKind::NotFound`].
    pub fn is_not_found(&self) -> bool {
        self.kind == ErrorKind::NotFound
    }

    /// Whether the kind is [`ErrorKind::Damaged`].
    pub fn is_damage(&self) -> bool {
        self.kind == ErrorKind::Damaged
    }

    /// The damaged volumes, by their names in the backup. Empty if the damage is not that of particular volumes.
    pub fn damaged_volumes(&self) -> &[String] {
        &self.damaged_volumes
    }

    pub(crate) fn damaged(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Damaged, message)
    }

    pub(crate) fn no_such_backup(id: &str) -> Self {
        Self::new(ErrorKind::NotFound, format!("backup {} does not exist in the target", id.escape_debug()))
    }

    pub(crate) fn with_damaged_volumes(self, damaged_volumes: Vec<String>) -> Self {
        Self { damaged_volumes, ..self }
    }
}

/// Turns damage into `None`, for callers that can do without the damaged object.
pub(crate) fn unless_damaged<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_damage() => {
            tracing::warn!(%error, "not using a damaged object of the backup target");
            Ok(None)
        }
        other => other.map(Some),
    }
}
