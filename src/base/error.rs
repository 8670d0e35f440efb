//! The binary's error type: an exit status, a one-line message, and the cause for `-v`.
//!
//! The message names the action and object, the cause and the remedy. Scripts rely only on the exit status, so each
//! failure sets it at creation; it is never derived from the text.

use std::{error::Error, fmt, io};

use pflex_common::{display::names::without_repeated_kind, mdm::MdmError};
use pflex_credentials::CertificateError;
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::ErrorCause,
};
use tonic::{Code, Status};

/// The documented exit statuses of `pflex`. Clap's own usage errors are `Usage` too.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum Exit {
    Done = 0,
    /// The exit status of a failed command when no more specific one applies.
    Failed = 1,
    /// The exit status for an invalid command line or value; nothing was attempted.
    Usage = 2,
    /// The exit status when an object named on the command line does not exist.
    NotFound = 3,
    /// The current state forbids the operation: a name is taken, an object is in use, a disk is full.
    Conflict = 4,
    /// The exit status when the caller is not authenticated, or not allowed to run the command.
    NotAllowed = 5,
    /// The exit status when no MDM answered, or the MDMs have no leader.
    Unreachable = 6,
    /// The exit status when `--timeout` expired; a requested change may have been applied.
    TimedOut = 7,
    /// The exit status when `pflex status --check` finds the cluster degraded.
    Degraded = 8,
    /// The exit status when `pflex diff` finds that the cluster differs from the file.
    Drift = 9,
}

/// The error with which a `pflex` command ends: its message, advice and exit status.
#[derive(Debug)]
pub(crate) struct Failure {
    exit: Exit,
    what: String,
    remedy: Option<String>,
    cause: Option<Box<dyn Error + Send + Sync>>,
}

impl Failure {
    pub(crate) fn new(exit: Exit, what: impl Into<String>) -> Self {
        Self { exit, what: what.into(), remedy: None, cause: None }
    }

    /// Sets the advice that is printed with the command's error message.
    #[must_use]
    pub(crate) fn remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = Some(remedy.into());
        self
    }

    /// Appends to the advice that is printed with the command's error message.
    #[must_use]
    pub(crate) fn add_remedy(mut self, remedy: Option<String>) -> Self {
        self.remedy = match (self.remedy, remedy) {
            (Some(first), Some(more)) => Some(format!("{first}; {more}")),
            (first, more) => first.or(more),
        };
        self
    }

    /// Sets the underlying error of a failed command, which only `-v` prints.
    #[must_use]
    pub(crate) fn cause(mut self, cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        self.cause = Some(cause.into());
        self
    }

    /// Converts an OS error. Its reason is part of the message, not only of the `-v` cause chain.
    pub(crate) fn io(what: impl fmt::Display, error: io::Error) -> Self {
        let (exit, remedy) = match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                (Exit::Conflict, Some("free space there and run the command again"))
            }
            io::ErrorKind::PermissionDenied => (Exit::NotAllowed, Some("check the owner and the permissions")),
            io::ErrorKind::NotFound => (Exit::NotFound, None),
            _ => (Exit::Failed, None),
        };
        let mut failure = Self::new(exit, format!("{what}: {}", os_error_text(&error)));
        failure.remedy = remedy.map(ToOwned::to_owned);
        failure.cause(error)
    }

    /// Converts an MDM's error status. `what` names the action and the object: "create volume demo".
    pub(crate) fn status(what: impl fmt::Display, status: Status) -> Self {
        let (exit, remedy) = match grpc_error_status::reason(&status) {
            Some(reason) => classify_reason(reason),
            None => classify_code(status.code()),
        };
        let what = what.to_string();
        let why = match (status.message(), status.code()) {
            ("", Code::Unimplemented) => "the MDM's release does not support this; upgrade the MDMs",
            ("", code) => code.description(),
            (message, _) => message,
        };
        let mut failure = Self::new(exit, format!("{what}: {}", strip_repeated_object(&what, why)));
        // Omit the generic advice if the MDM has its own.
        failure.remedy = remedy.filter(|_| grpc_error_status::split_remedy(why).1.is_none()).map(ToOwned::to_owned);
        failure.cause(status)
    }

    pub(crate) const fn exit(&self) -> Exit {
        self.exit
    }

    /// The message without its advice, for a warning that has its own.
    pub(crate) fn without_remedy(&self) -> String {
        without_repeated_kind(&one_line(&self.what))
    }

    /// Whether the request failed because the MDM's release does not implement it.
    pub(crate) fn is_unimplemented(&self) -> bool {
        let status = self.cause.as_ref().and_then(|cause| cause.downcast_ref::<Status>());
        status.is_some_and(|status| status.code() == Code::Unimplemented)
    }

    /// Returns the typed cause if the MDM refused the request.
    pub(crate) fn refusal_cause(&self) -> ErrorCause {
        let status = self.cause.as_ref().and_then(|cause| cause.downcast_ref::<Status>());
        status.map(|status| MdmError::Refused(status.clone().into()).refusal_cause()).unwrap_or_default()
    }

    /// The error's causes, outermost first, one per line; printed with `-v`.
    pub(crate) fn chain(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let mut next = self.cause.as_deref().map(|cause| cause as &(dyn Error + 'static));
        while let Some(cause) = next {
            lines.push(one_line(&cause.to_string()));
            next = cause.source();
        }
        lines
    }
}

impl From<CertificateError> for Failure {
    fn from(error: CertificateError) -> Self {
        match error {
            CertificateError::Io(what, error) => Self::io(what, error),
            CertificateError::Key(..) | CertificateError::Write(_) => Self::new(Exit::Failed, error.to_string()),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.without_remedy())?;
        match &self.remedy {
            Some(remedy) => write!(f, "; {}", one_line(remedy)),
            None => Ok(()),
        }
    }
}

/// Strips the object from `why` if `what` already names it, as in "create volume demo" and "volume demo: no space".
fn strip_repeated_object<'a>(what: &str, why: &'a str) -> &'a str {
    match why.split_once(": ") {
        Some((object, rest)) if what.ends_with(object) => rest,
        _ => why,
    }
}

/// Returns the exit status and advice for an MDM error reason.
fn classify_reason(reason: Reason) -> (Exit, Option<&'static str>) {
    match reason {
        Reason::NotLeader | Reason::NoQuorum | Reason::Behind | Reason::Removed => {
            (Exit::Unreachable, Some("start a majority of the MDMs; `pflex cluster status --stale` shows their state"))
        }
        Reason::UnknownOutcome => {
            (Exit::Unreachable, Some("the change may or may not have been applied; check with `list` before you retry"))
        }
        Reason::SessionExpired | Reason::OutcomeForgotten => {
            (Exit::Failed, Some("the outcome is unknown; check with `list` before you retry"))
        }
        Reason::NotFound => (Exit::NotFound, Some("the matching `list` command shows what exists")),
        Reason::AlreadyExists => (Exit::Conflict, Some("choose another name")),
        Reason::InUse | Reason::ReportFirst | Reason::Precondition | Reason::NoCapacity => (Exit::Conflict, None),
        Reason::StaleEpoch => (Exit::Conflict, Some("the object was changed concurrently; run the command again")),
        Reason::LimitReached => (Exit::Conflict, Some("remove objects that are no longer needed")),
        Reason::OlderGeneration => (
            Exit::Conflict,
            Some("that MDM predates a cluster restore; stop it, and select the restored MDMs with --mdm"),
        ),
        Reason::OlderHistory => (
            Exit::Conflict,
            Some(
                "that MDM's data is older than the cluster's; put its current data directory back, or restore from \
                 a backup",
            ),
        ),
        Reason::WrongCluster => (
            Exit::Conflict,
            Some("that MDM belongs to another cluster; check --mdm, PFLEX_MDM and the current context"),
        ),
        Reason::Invalid => (Exit::Usage, None),
        Reason::NotAllowed | Reason::NotLoggedIn => (Exit::NotAllowed, None),
        Reason::DeadlinePassed => (Exit::TimedOut, Some("nothing was changed; give a longer --timeout")),
        Reason::Overloaded => (Exit::Failed, Some("try again in a moment")),
        Reason::Compacted => (Exit::Failed, Some("run the command again")),
        Reason::Internal => (Exit::Failed, Some("see the MDM's log for details")),
    }
}

/// Returns the exit status and advice for a status without a pflex reason, as from the transport or a proxy.
fn classify_code(code: Code) -> (Exit, Option<&'static str>) {
    match code {
        Code::Ok => (Exit::Done, None),
        Code::InvalidArgument => (Exit::Usage, None),
        Code::NotFound => (Exit::NotFound, None),
        Code::AlreadyExists | Code::FailedPrecondition | Code::Aborted | Code::ResourceExhausted | Code::OutOfRange => {
            (Exit::Conflict, None)
        }
        Code::PermissionDenied | Code::Unauthenticated => (Exit::NotAllowed, None),
        Code::Unavailable => (Exit::Unreachable, Some("check that the MDMs are running and that --mdm lists them")),
        // The gRPC transport reports its own timeout as `Cancelled`.
        Code::DeadlineExceeded | Code::Cancelled => {
            (Exit::TimedOut, Some("a change may have been applied; check with `list`, or give a longer --timeout"))
        }
        Code::Unimplemented => (Exit::Failed, Some("the MDM runs a different release than this command")),
        Code::Unknown | Code::Internal | Code::DataLoss => (Exit::Failed, None),
    }
}

/// Returns the OS error's text without the "(os error 28)" suffix.
fn os_error_text(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_lowercase()
}

/// Joins a multi-line message into one line.
pub(crate) fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the exit status of every MDM error reason, because scripts depend on them.
    #[test]
    fn every_reason_has_its_exit_status() {
        let expected = [
            (Reason::NotLeader, 6),
            (Reason::UnknownOutcome, 6),
            (Reason::NoQuorum, 6),
            (Reason::SessionExpired, 1),
            (Reason::OutcomeForgotten, 1),
            (Reason::NotFound, 3),
            (Reason::AlreadyExists, 4),
            (Reason::InUse, 4),
            (Reason::Precondition, 4),
            (Reason::StaleEpoch, 4),
            (Reason::Invalid, 2),
            (Reason::LimitReached, 4),
            (Reason::NoCapacity, 4),
            (Reason::Overloaded, 1),
            (Reason::WrongCluster, 4),
            (Reason::OlderGeneration, 4),
            (Reason::OlderHistory, 4),
            (Reason::ReportFirst, 4),
            (Reason::NotAllowed, 5),
            (Reason::Compacted, 1),
            (Reason::Behind, 6),
            (Reason::Removed, 6),
            (Reason::DeadlinePassed, 7),
            (Reason::Internal, 1),
        ];
        for (reason, exit) in expected {
            let failure = Failure::status("create volume demo", grpc_error_status::status(reason, "why"));
            assert_eq!(failure.exit() as u8, exit, "{reason:?}");
        }
    }

    #[test]
    fn a_status_without_a_reason_is_classified_by_its_code() {
        for (code, exit) in
            [(Code::Unavailable, 6), (Code::DeadlineExceeded, 7), (Code::Cancelled, 7), (Code::Unauthenticated, 5)]
        {
            assert_eq!(Failure::status("x", Status::new(code, "")).exit() as u8, exit, "{code:?}");
        }
    }

    #[test]
    fn a_call_that_an_older_mdm_lacks_says_to_upgrade() {
        let failure = Failure::status("pause schedule m", Status::unimplemented(""));
        assert_eq!(failure.to_string(), "pause schedule m: the MDM's release does not support this; upgrade the MDMs");
        assert!(failure.is_unimplemented());
    }

    #[test]
    fn a_failure_is_one_line_and_keeps_its_causes_for_later() {
        let failure = Failure::status("create volume demo", grpc_error_status::status(Reason::NotFound, "no pool\nx"));
        assert_eq!(failure.to_string(), "create volume demo: no pool x; the matching `list` command shows what exists");
        assert_eq!(failure.chain().len(), 1);
    }

    #[test]
    fn an_object_is_named_once() {
        let failure = Failure::status(
            "create volume demo",
            grpc_error_status::status(Reason::InUse, "volume demo: it is mapped"),
        );
        assert_eq!(failure.to_string(), "create volume demo: it is mapped");
        let failure =
            Failure::status("create volume demo", grpc_error_status::status(Reason::InUse, "pool p: it is full"));
        assert_eq!(failure.to_string(), "create volume demo: pool p: it is full");
        let failure = Failure::status("drain device 3", grpc_error_status::status(Reason::InUse, "sds sds2: is down"));
        assert_eq!(failure.to_string(), "drain device 3: sds2: is down");
    }

    #[test]
    fn a_full_disk_is_a_conflict_and_says_so_in_words() {
        let failure = Failure::io("write /d/cluster.toml", io::Error::from_raw_os_error(28));
        assert_eq!(failure.exit(), Exit::Conflict);
        assert_eq!(
            failure.to_string(),
            "write /d/cluster.toml: no space left on device; free space there and run the command again"
        );
    }
}
