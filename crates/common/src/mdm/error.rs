//! Errors of MDM calls.

use std::{error::Error as _, time::Duration};

use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::ErrorCause,
};
use tonic::{Code, Status};

use crate::{display::format_duration, net::CertificateProblem};

/// Why a call to the MDMs failed.
#[derive(Debug, thiserror::Error)]
pub enum MdmError {
    /// No member answered as leader in time, possibly for a [certificate problem](Self::certificate_problem). Nothing
    /// was executed.
    #[error("{}", no_leader(members, *waited, last.as_deref()))]
    NoLeader {
        /// The addresses of the MDMs that were tried without finding a leader.
        members: String,
        /// The time spent looking for an MDM leader.
        waited: Duration,
        /// The error of the last attempt to reach an MDM leader.
        #[source]
        last: Option<Box<Status>>,
    },
    /// The call was sent, and no answer came: it may have been, or still be, executed.
    #[error(
        "no answer from the MDM after {}; the request may or may not have been carried out",
        format_duration(*waited)
    )]
    Unknown {
        /// The time spent waiting for the MDM's answer, including retries.
        waited: Duration,
        /// The error of the last attempt of the MDM call whose outcome is unknown.
        #[source]
        last: Box<Status>,
    },
    /// The MDM leader refused the request; the outcome is certain.
    #[error("{}", .0.message())]
    Refused(Box<Status>),
}

impl MdmError {
    /// The certificate problem that kept the call from reaching the leader, if that was the cause.
    pub fn certificate_problem(&self) -> Option<&CertificateProblem> {
        match self {
            Self::NoLeader { last, .. } => certificate_problem(last.as_deref()?),
            Self::Unknown { .. } | Self::Refused(_) => None,
        }
    }

    /// Returns the machine-readable reason, if the MDM leader refused the request.
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Self::Refused(status) => grpc_error_status::reason(status),
            Self::NoLeader { .. } | Self::Unknown { .. } => None,
        }
    }

    /// Returns the cause, which narrows the reason of a refusal.
    pub fn refusal_cause(&self) -> ErrorCause {
        let Self::Refused(status) = self else { return ErrorCause::Unspecified };
        grpc_error_status::cause(status).unwrap_or_default()
    }

    /// Returns the gRPC code, if the MDM leader refused the request.
    pub fn code(&self) -> Option<Code> {
        match self {
            Self::Refused(status) => Some(status.code()),
            Self::NoLeader { .. } | Self::Unknown { .. } => None,
        }
    }
}

fn certificate_problem(status: &Status) -> Option<&CertificateProblem> {
    status.source()?.downcast_ref()
}

fn no_leader(members: &str, waited: Duration, last: Option<&Status>) -> String {
    match last.and_then(certificate_problem) {
        Some(problem) => problem.to_string(),
        // A slow leader cannot be told from a frozen one.
        None if last.is_some_and(|last| matches!(last.code(), Code::DeadlineExceeded | Code::Cancelled)) => format!(
            "no answer from the MDMs at {members} after {}; their leader is slow or unreachable",
            format_duration(waited)
        ),
        None => format!(
            "no MDM leader among {members} after {}; check that a majority of the MDMs is running",
            format_duration(waited)
        ),
    }
}
