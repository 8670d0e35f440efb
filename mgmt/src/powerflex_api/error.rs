//! Errors in the form of a PowerFlex gateway. Clients compare some of the codes and messages, which are all in this
//! file.

use axum::{
    Json,
    http::StatusCode,
    response::{IntoResponse, Response},
};
use pflex_common::mdm::MdmError;
use pflex_proto::{grpc_error_status::Reason, pb::ErrorCause};
use serde_json::json;

use super::object_id::Kind;
use crate::cluster::explain;

pub(super) type Result<T> = std::result::Result<T, Error>;

/// The `errorCode` of an error response from the PowerFlex-compatible REST API.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Code {
    IllegalSyntax = 0,
    Other = 1,
    NoSuchVolume = 79,
    AlreadyMapped = 81,
    NotMapped = 84,
    TooManySnapshots = 182,
    AlreadyMappedV4 = 4037,
    NotMappedV4 = 4039,
}

/// The error response to a PowerFlex API request.
#[derive(Clone, Debug)]
pub(super) struct Error {
    status: StatusCode,
    code: Code,
    message: String,
    /// The MDM's error reason, if the MDM rejected the request.
    reason: Option<Reason>,
}

impl Error {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, code: Code::Other, message: message.into(), reason: None }
    }

    /// Builds the error for a refused request. PowerFlex uses HTTP status 500 for all refusals.
    pub(super) fn refused(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    pub(super) fn malformed(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(super) fn unauthorized(why: &str) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, format!("Unauthorized: {why}"))
    }

    pub(super) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    pub(super) fn unsupported(what: impl std::fmt::Display) -> Self {
        Self::refused(format!("pflex does not support {what}"))
    }

    pub(super) fn not_found(kind: Kind) -> Self {
        if kind == Kind::Volume {
            return Self::refused("Could not find the volume").with_code(Code::NoSuchVolume);
        }
        Self::refused(format!("Could not find the {kind}"))
    }

    pub(super) fn with_code(self, code: Code) -> Self {
        Self { code, ..self }
    }

    /// Sets the PowerFlex error `code` if the MDM rejected the request for `reason`.
    pub(super) fn code_for(self, reason: Reason, code: Code) -> Self {
        if self.reason == Some(reason) { self.with_code(code) } else { self }
    }

    /// Treats "no such volume" as success, for a volume that may have been removed concurrently.
    pub(super) fn ignore_missing_volume(self) -> Result<()> {
        if self.code == Code::NoSuchVolume { Ok(()) } else { Err(self) }
    }

    /// Converts `AlreadyExists` to PowerFlex's "name already in use" error.
    pub(super) fn map_name_conflict(self, kind: Kind) -> Self {
        if self.reason != Some(Reason::AlreadyExists) {
            return self;
        }
        if kind == Kind::Volume {
            return Self::refused("Volume name already in use. Please use a different name.");
        }
        Self::refused(format!("{kind} name already in use; names are unique across all domains: {}", self.message))
    }
}

impl From<MdmError> for Error {
    fn from(error: MdmError) -> Self {
        let message = explain(&error);
        let reason = error.reason();
        let status = match reason {
            Some(Reason::NotFound) if error.refusal_cause() == ErrorCause::NoSuchVolume => {
                return Self::not_found(Kind::Volume);
            }
            Some(Reason::NotLoggedIn) => return Self::unauthorized(&message),
            Some(Reason::NotAllowed) => StatusCode::FORBIDDEN,
            Some(Reason::Overloaded | Reason::NoQuorum | Reason::NotLeader) => StatusCode::SERVICE_UNAVAILABLE,
            None => StatusCode::SERVICE_UNAVAILABLE,
            Some(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self { reason, ..Self::new(status, message) }
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let code = self.code as u32;
        let mut body = json!({ "message": self.message, "httpStatusCode": self.status.as_u16(), "errorCode": code });
        if self.code == Code::TooManySnapshots {
            body["details"] = json!([{ "error": "TOO_MANY_SNAPS", "rc": code, "errorMessage": self.message }]);
        }
        (self.status, Json(body)).into_response()
    }
}
