//! The wire form of MDM errors: a gRPC status with machine-readable metadata.
//!
//! | metadata | meaning |
//! |---|---|
//! | `pflex-reason` | one of [`Reason`], so that clients need not parse messages |
//! | `pflex-cause` | an [`ErrorCause`], which narrows the reason |
//! | `pflex-leader-id`, `pflex-leader-address`, `pflex-leader-term` | with `not-leader`: where to go, if known |
//! | `pflex-retry-after-ms` | with `overloaded`: when to try again; clients add jitter |
//! | `pflex-oldest-revision` | with `compacted`: the oldest revision from which a watch can resume here |
//!
//! FAILED_PRECONDITION with `not-leader`, RESOURCE_EXHAUSTED with `overloaded` and DEADLINE_EXCEEDED with
//! `deadline-passed` mean *not appended*: retry freely. Everything after a request was sent and not
//! answered (deadline, transport, `unknown-outcome`) is *unknown*: retry with the same [`crate::pb::RequestId`] only.

use tonic::{Code, Status, metadata::MetadataValue};

use crate::{
    ids::{MdmId, Revision},
    pb::ErrorCause,
};

const REASON: &str = "pflex-reason";
const CAUSE: &str = "pflex-cause";
const LEADER_ID: &str = "pflex-leader-id";
const LEADER_ADDRESS: &str = "pflex-leader-address";
const LEADER_TERM: &str = "pflex-leader-term";
const RETRY_AFTER_MS: &str = "pflex-retry-after-ms";
const OLDEST_REVISION: &str = "pflex-oldest-revision";

/// The metadata key for the caller's cluster id.
pub const CLUSTER_ID: &str = "pflex-cluster-id";
/// The metadata key for the newest cluster generation that the caller has seen. An MDM of an older one refuses the call
/// (safety rule S19).
pub const CLUSTER_GENERATION: &str = "pflex-cluster-generation";
/// The metadata key for the caller's history position ([`crate::mdm_history_position::HistoryPosition`]). An MDM whose
/// history lacks that position refuses the call (safety rule S18).
pub const HISTORY_POSITION: &str = "pflex-followed";
/// The metadata key for the caller's name, sent with the history position so that a refusal can be attributed.
pub const CALLER: &str = "pflex-caller";
/// The metadata key for the id of the SDS that opens a heartbeat stream.
pub const SDS_ID: &str = "pflex-sds-id";
/// The metadata key for the addresses of the MDMs that the caller cannot reach, separated by commas. A follower relays
/// the call if its leader is among them.
pub const UNREACHABLE: &str = "pflex-unreachable";
/// The metadata key by which a follower tells the leader who made a call that it relays.
pub const RELAYED_FOR: &str = "pflex-relayed-for";
/// The metadata key that marks the leader's reply to a relayed call.
pub const RELAYED: &str = "pflex-relayed";
/// The metadata key that marks a reply as partial: it shows only the objects of the project that the value names.
pub const PARTIAL: &str = "pflex-partial";

macro_rules! reasons {
    ($($(#[doc = $doc:literal])* $name:ident = $text:literal / $code:ident,)*) => {
        /// The machine-readable reason why a request failed.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Reason { $($(#[doc = $doc])* $name,)* }

        impl Reason {
            /// All reasons.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Returns the reason's doc comment, which is its entry in `docs/reference/grpc.md`.
            pub const fn description(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc),*),)* }.trim_ascii_start()
            }

            /// Returns the reason's spelling in the metadata.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$name => $text),* }
            }

            /// Returns the gRPC status code for this reason.
            pub const fn code(self) -> Code {
                match self { $(Self::$name => Code::$code),* }
            }

            fn parse(text: &str) -> Option<Self> {
                match text { $($text => Some(Self::$name),)* _ => None }
            }
        }
    };
}

reasons! {
    /// This MDM is not the leader; nothing was appended to the Raft log.
    NotLeader = "not-leader" / FailedPrecondition,
    /// The command was proposed, but may or may not commit.
    UnknownOutcome = "unknown-outcome" / Unavailable,
    /// The MDMs have no quorum, so nothing can be committed.
    NoQuorum = "no-quorum" / Unavailable,
    /// The exactly-once session is unknown or expired; the outcome of its unanswered requests is unknown (safety rule
    /// S17).
    SessionExpired = "session-expired" / FailedPrecondition,
    /// The cluster was restored from a backup: the SDS must report its earlier state before it registers (safety rule
    /// S19).
    ReportFirst = "report-first" / FailedPrecondition,
    /// The caller has seen a newer cluster generation than this MDM has, so the MDM predates a restore (safety rules
    /// S19 and S39).
    OlderGeneration = "older-generation" / FailedPrecondition,
    /// The caller has seen changes that this MDM's history lacks: the MDM's files were rolled back (safety rule S18).
    OlderHistory = "older-history" / FailedPrecondition,
    /// The request's sequence number is below its exactly-once session's low-water mark; its outcome is forgotten.
    OutcomeForgotten = "outcome-forgotten" / FailedPrecondition,
    /// No such object.
    NotFound = "not-found" / NotFound,
    /// The name is taken by an object with other properties.
    AlreadyExists = "already-exists" / AlreadyExists,
    /// Something still uses the object.
    InUse = "in-use" / FailedPrecondition,
    /// The current state does not allow the request.
    Precondition = "precondition" / FailedPrecondition,
    /// The compare-and-set names an old epoch.
    StaleEpoch = "stale-epoch" / Aborted,
    /// An argument is invalid.
    Invalid = "invalid" / InvalidArgument,
    /// A documented limit is reached.
    LimitReached = "limit-reached" / ResourceExhausted,
    /// Not enough capacity.
    NoCapacity = "no-capacity" / FailedPrecondition,
    /// The MDM is overloaded; retry later.
    Overloaded = "overloaded" / ResourceExhausted,
    /// The caller belongs to another cluster.
    WrongCluster = "wrong-cluster" / FailedPrecondition,
    /// The caller is not authenticated, or its token has expired: log in again.
    NotLoggedIn = "not-logged-in" / Unauthenticated,
    /// The caller lacks the permission.
    NotAllowed = "not-allowed" / PermissionDenied,
    /// The cluster map updates after the watcher's revision were compacted away; fetch the full state again.
    Compacted = "compacted" / OutOfRange,
    /// This MDM has not yet applied the revision that the caller has seen; try another one (safety rule S18).
    Behind = "behind" / Unavailable,
    /// This MDM was removed from the cluster; try another one.
    Removed = "removed" / Unavailable,
    /// The caller's own deadline had passed before anything was appended to the Raft log.
    DeadlinePassed = "deadline-passed" / DeadlineExceeded,
    /// A bug or a corrupt store; needs an operator's attention.
    Internal = "internal" / Internal,
}

/// Where the leader is, as far as an MDM knows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LeaderHint {
    /// The id of the MDM believed to be the leader, for redirecting a caller.
    pub id: Option<MdmId>,
    /// The client API address of the MDM believed to be the leader, as host:port.
    pub address: Option<String>,
    /// The Raft term known to the MDM that redirects a caller to the leader.
    pub term: u64,
}

/// Builds an MDM's gRPC error status, with the machine-readable reason in its metadata.
pub fn status(reason: Reason, message: impl Into<String>) -> Status {
    with_cause(reason, ErrorCause::Unspecified, message)
}

/// Like [`status`], with a cause.
pub fn with_cause(reason: Reason, cause: ErrorCause, message: impl Into<String>) -> Status {
    let mut status = Status::new(reason.code(), message);
    status.metadata_mut().insert(CAUSE, MetadataValue::from_static(cause.as_str_name()));
    status.metadata_mut().insert(REASON, MetadataValue::from_static(reason.as_str()));
    status
}

/// Builds the error of an MDM that is not the leader.
pub fn not_leader(hint: &LeaderHint) -> Status {
    let message = match (&hint.id, &hint.address) {
        (Some(id), Some(address)) => {
            format!("not the leader; the leader is MDM {id} at {address} (term {})", hint.term)
        }
        _ => format!("not the leader, and no leader is known in term {}", hint.term),
    };
    let mut status = status(Reason::NotLeader, message);
    let metadata = status.metadata_mut();
    metadata.insert(LEADER_TERM, hint.term.into());
    if let Some(id) = hint.id {
        metadata.insert(LEADER_ID, id.get().into());
    }
    if let Some(address) = hint.address.as_ref().and_then(|address| address.parse().ok()) {
        metadata.insert(LEADER_ADDRESS, address);
    }
    status
}

/// Builds the error of an overloaded MDM.
pub fn overloaded(message: impl Into<String>, retry_after_ms: u64) -> Status {
    let mut status = status(Reason::Overloaded, message);
    status.metadata_mut().insert(RETRY_AFTER_MS, retry_after_ms.into());
    status
}

/// Builds the error for a watcher whose revision was compacted; `oldest` is the oldest revision still available.
pub fn compacted(message: impl Into<String>, oldest: Revision) -> Status {
    let mut status = status(Reason::Compacted, message);
    status.metadata_mut().insert(OLDEST_REVISION, oldest.get().into());
    status
}

/// Returns the reason attached to a status; `None` if the status did not come from a pflex server.
pub fn reason(status: &Status) -> Option<Reason> {
    Reason::parse(status.metadata().get(REASON)?.to_str().ok()?)
}

/// Returns the cause attached to a status; `None` if the server's release sends none.
pub fn cause(status: &Status) -> Option<ErrorCause> {
    Some(ErrorCause::from_str_name(status.metadata().get(CAUSE)?.to_str().ok()?).unwrap_or_default())
}

/// Splits a message, whose form is `PROBLEM` or `PROBLEM; REMEDY`, so that a front end can show its own remedy.
pub fn split_remedy(message: &str) -> (&str, Option<&str>) {
    message.split_once("; ").map_or((message, None), |(problem, remedy)| (problem, Some(remedy)))
}

/// Returns the leader hint of a not-leader status.
pub fn leader_hint(status: &Status) -> Option<LeaderHint> {
    if reason(status) != Some(Reason::NotLeader) {
        return None;
    }
    let text = |key| status.metadata().get(key).and_then(|value| value.to_str().ok());
    Some(LeaderHint {
        id: text(LEADER_ID).and_then(|id| id.parse().ok()).map(MdmId),
        address: text(LEADER_ADDRESS).map(ToOwned::to_owned),
        term: text(LEADER_TERM).and_then(|term| term.parse().ok()).unwrap_or(0),
    })
}

/// Returns the retry delay that an overloaded server asks for.
pub fn retry_after_ms(status: &Status) -> Option<u64> {
    status.metadata().get(RETRY_AFTER_MS)?.to_str().ok()?.parse().ok()
}

/// Returns the oldest revision from which a watch can resume, from the error that history was compacted.
pub fn oldest_revision(status: &Status) -> Option<Revision> {
    status.metadata().get(OLDEST_REVISION)?.to_str().ok()?.parse().ok().map(Revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_hint_survives_the_wire() {
        let hint = LeaderHint { id: Some(MdmId(3)), address: Some("127.0.0.1:8021".into()), term: 7 };
        let status = not_leader(&hint);
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert_eq!(leader_hint(&status), Some(hint));
        assert_eq!(leader_hint(&not_leader(&LeaderHint::default())), Some(LeaderHint::default()));
    }

    #[test]
    fn a_foreign_status_has_no_reason() {
        assert_eq!(reason(&Status::not_found("x")), None);
        assert_eq!(reason(&status(Reason::InUse, "volume demo is mapped to sdc1")), Some(Reason::InUse));
        assert_eq!(retry_after_ms(&overloaded("1,024 requests wait", 50)), Some(50));
        assert_eq!(oldest_revision(&compacted("x", Revision(7))), Some(Revision(7)));
    }
}
