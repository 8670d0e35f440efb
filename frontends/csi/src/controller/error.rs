//! Converts the errors of MDM calls to the status codes of the CSI specification.

use pflex_common::mdm::MdmError;
use pflex_proto::{grpc_error_status::Reason, pb::ErrorCause};
use tonic::{Code, Status};

/// UNAVAILABLE and ABORTED tell the sidecars that the call may yet take effect, so that they repeat it even for a
/// deleted claim, and no volume is left behind.
pub(super) fn to_status(error: MdmError) -> Status {
    let message = error.to_string();
    let code = match error.reason() {
        Some(Reason::NotFound) => Code::NotFound,
        Some(Reason::Invalid) => Code::InvalidArgument,
        // Every call looks for its object first, so a concurrent request is creating it.
        Some(Reason::AlreadyExists) => Code::Aborted,
        Some(Reason::Precondition | Reason::LimitReached) if error.refusal_cause() == ErrorCause::Busy => Code::Aborted,
        Some(Reason::Precondition | Reason::InUse) => Code::FailedPrecondition,
        Some(Reason::NoCapacity | Reason::LimitReached) => Code::ResourceExhausted,
        Some(Reason::NotAllowed) => Code::PermissionDenied,
        Some(Reason::NotLoggedIn) => {
            return Status::unavailable(format!(
                "the pflex cluster does not accept the API key in the driver's Secret: {message}"
            ));
        }
        _ => Code::Unavailable,
    };
    Status::new(code, message)
}

/// Returns `None` if the request's object does not exist.
pub(super) fn if_found<T>(result: Result<T, MdmError>) -> Result<Option<T>, Status> {
    match result {
        Err(error) if error.reason() == Some(Reason::NotFound) => Ok(None),
        result => result.map(Some).map_err(to_status),
    }
}
