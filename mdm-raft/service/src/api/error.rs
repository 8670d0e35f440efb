//! Converts state machine rejections and Raft errors to `pflex_proto::grpc_error_status`.

use pflex_mdm_core::command::{ErrorCode, proto};
use pflex_mdm_raft::{ProposeError, ReadError, group::LeaderInfo};
use pflex_proto::{
    grpc_error_status::{self, LeaderHint, Reason},
    pb::{EntityKind, ErrorCause},
};
use tonic::{Status, metadata::MetadataMap};

/// The client's retry delay when too many requests are in flight: a few log syncs.
const BUSY_RETRY_MS: u64 = 50;
/// The client's retry delay until a new cluster is bootstrapped.
const BOOTSTRAP_RETRY_MS: u64 = 200;
/// The client's retry delay while a background flatten is in the way.
const FLATTEN_RETRY_MS: u64 = 200;

/// Converts the metadata state machine's rejection of a Raft command to a gRPC status.
pub(super) fn from_rejection(error: &proto::Error) -> Status {
    let message = error.to_string();
    if error.cause() == ErrorCause::Flattening {
        let mut status = grpc_error_status::overloaded(message, FLATTEN_RETRY_MS);
        // At a limit the wait is as long as a copy, which may outlast the caller's timeout.
        if error.code() == ErrorCode::Limit {
            let cause = grpc_error_status::with_cause(Reason::Overloaded, error.cause(), "");
            let mut headers = std::mem::take(status.metadata_mut()).into_headers();
            headers.extend(cause.metadata().clone().into_headers());
            *status.metadata_mut() = MetadataMap::from_headers(headers);
        }
        return status;
    }
    let reason = match error.code() {
        ErrorCode::Invalid => Reason::Invalid,
        ErrorCode::NotFound => Reason::NotFound,
        ErrorCode::AlreadyExists => Reason::AlreadyExists,
        ErrorCode::InUse => Reason::InUse,
        ErrorCode::Precondition => Reason::Precondition,
        ErrorCode::Stale => Reason::StaleEpoch,
        ErrorCode::Limit => Reason::LimitReached,
        ErrorCode::SessionExpired => Reason::SessionExpired,
        ErrorCode::OutcomeForgotten => Reason::OutcomeForgotten,
        ErrorCode::NoCapacity => Reason::NoCapacity,
        ErrorCode::ReportFirst => Reason::ReportFirst,
        ErrorCode::NotAllowed => Reason::NotAllowed,
        ErrorCode::NotBootstrapped => return grpc_error_status::overloaded(message, BOOTSTRAP_RETRY_MS),
        ErrorCode::Unspecified => Reason::Internal,
    };
    grpc_error_status::with_cause(reason, error.cause(), message)
}

pub(super) fn from_propose(error: ProposeError) -> Status {
    let message = error.to_string();
    match error {
        ProposeError::NotLeader { leader, term } => not_leader(leader, term),
        ProposeError::Busy => grpc_error_status::overloaded(message, BUSY_RETRY_MS),
        ProposeError::TooLarge { .. } => grpc_error_status::status(Reason::Invalid, message),
        ProposeError::Unknown { .. } => grpc_error_status::status(Reason::UnknownOutcome, message),
    }
}

pub(super) fn from_read(error: ReadError) -> Status {
    let message = error.to_string();
    match error {
        ReadError::NotLeader { leader, term } => not_leader(leader, term),
        ReadError::Unconfirmed { .. } => grpc_error_status::status(Reason::NoQuorum, message),
    }
}

fn not_leader(leader: Option<LeaderInfo>, term: u64) -> Status {
    let (id, address) = leader.map(|leader| (leader.id, leader.api_address)).unzip();
    grpc_error_status::not_leader(&LeaderHint { id, address, term })
}

/// Returns the error for reaching the limit of concurrent reads.
pub(super) fn too_many_reads() -> Status {
    grpc_error_status::overloaded("this MDM is overloaded (too many reads in flight); retry later", BUSY_RETRY_MS)
}

/// Returns the error for a request that arrives before a new cluster is bootstrapped.
pub(super) fn not_bootstrapped() -> Status {
    grpc_error_status::overloaded(
        "the cluster is not bootstrapped yet; start a majority of its MDMs and retry",
        BOOTSTRAP_RETRY_MS,
    )
}

/// Returns the gRPC error for a lookup by name that found no object of this `kind`.
pub(super) fn not_found(kind: &str, name: &str) -> Status {
    grpc_error_status::with_cause(
        Reason::NotFound,
        if kind == EntityKind::Volume.label() { ErrorCause::NoSuchVolume } else { ErrorCause::Unspecified },
        format!("{kind} {name}: there is no {kind} with this name; see `pflex {kind} list`"),
    )
}

/// Returns the error for a result whose type does not match the command, which is a bug.
pub(super) fn unexpected_result() -> Status {
    grpc_error_status::status(Reason::Internal, "internal error: the command returned a result of the wrong type")
}
