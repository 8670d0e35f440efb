//! Classifies failed MDM calls to decide whether and where to retry.

use std::time::Duration;

use pflex_proto::grpc_error_status::{self, Reason};
use tonic::{Code, Status};

/// Cap on a server's retry-after delay. No MDM requests more, and a longer one would look like an outage.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(5);

/// Whether and how a call to the MDM may be retried after a failed attempt.
pub(super) enum FailureKind {
    /// The MDM call failed definitely: return the error to the caller without a retry.
    Final,
    /// The request was not executed: try another MDM.
    NotExecuted,
    /// The request was not executed, and the overloaded MDM asks for this pause.
    Overloaded(Duration),
    /// The MDM may or may not have executed the request.
    Ambiguous,
}

/// Classifies `error`. `pause` is the delay used when an overloaded server specifies none.
pub(super) fn classify(error: &Status, pause: Duration) -> FailureKind {
    match grpc_error_status::reason(error) {
        Some(Reason::Overloaded) => {
            let requested = grpc_error_status::retry_after_ms(error).map_or(pause, Duration::from_millis);
            FailureKind::Overloaded(requested.min(MAX_RETRY_AFTER))
        }
        // Try another MDM: one from before a restore from backup may still be running alongside the restored ones.
        Some(
            Reason::NotLeader
            | Reason::Removed
            | Reason::DeadlinePassed
            | Reason::OlderGeneration
            | Reason::OlderHistory,
        ) => FailureKind::NotExecuted,
        Some(Reason::UnknownOutcome | Reason::NoQuorum) => FailureKind::Ambiguous,
        Some(_) => FailureKind::Final,
        // The status comes from tonic, not an MDM. Only a refused connection proves that the call was not executed.
        None => match error.code() {
            Code::Unavailable | Code::Unknown | Code::Internal if is_connect_failure(error) => FailureKind::NotExecuted,
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown | Code::Internal => {
                FailureKind::Ambiguous
            }
            _ => FailureKind::Final,
        },
    }
}

/// Whether an MDM answered that it is too busy for the call.
pub(super) fn is_overloaded(error: &Status) -> bool {
    grpc_error_status::reason(error) == Some(Reason::Overloaded)
}

/// Whether an MDM call failed before a connection was made, so that nothing was sent.
fn is_connect_failure(error: &Status) -> bool {
    let mut source = std::error::Error::source(error);
    while let Some(error) = source {
        if error.downcast_ref::<std::io::Error>().is_some_and(|io| io.kind() == std::io::ErrorKind::ConnectionRefused) {
            return true;
        }
        source = error.source();
    }
    false
}
