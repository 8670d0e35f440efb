//! Exactly-once sessions, which store the outcomes of a client's commands so that a retry is not executed again (safety
//! rule S17).

use pflex_proto::ids::{ClientId, ClientSequence, LogTime};
use prost::Message as _;

use crate::{command::Outcome, state::model::UserId};

/// An API client's exactly-once session, in which a retried command gets its first outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Session {
    /// The id of the API client's exactly-once session, in which retried commands are not executed again.
    pub client: ClientId,
    /// The name of the API client that opened the exactly-once session, for display.
    pub name: String,
    /// Log time of the last command in the API client's exactly-once session.
    pub last_seen: LogTime,
    /// The client has acknowledged the outcomes of all lower sequence numbers, so those have been dropped.
    pub low_water: ClientSequence,
    /// Total [`StoredOutcome::weight`] of the outcomes that the exactly-once session keeps for retries.
    pub stored_weight: u32,
    /// The user who opened the session and alone may use it; `None` if the caller was not logged in.
    pub user: Option<UserId>,
    /// The project whose credentials alone may use the session; empty if none.
    pub project: String,
}

/// The outcome of a request's first execution, stored for its retries.
#[derive(Clone, PartialEq, Debug)]
pub struct StoredOutcome {
    /// The exactly-once session that the request belongs to.
    pub client: ClientId,
    /// The API request's sequence number in its exactly-once session.
    pub sequence: ClientSequence,
    /// CRC32C of the command's body: a reused sequence number with another body is the client's mistake, not a retry.
    pub fingerprint: u32,
    /// The outcome of the API request's first execution, which is returned to every retry.
    pub outcome: Outcome,
}

impl StoredOutcome {
    /// Returns this outcome's cost against the session limit: one, plus one for each full 4 KiB.
    pub fn weight(&self) -> u32 {
        1 + u32::try_from(self.outcome.encoded_len() >> 12).unwrap_or(u32::MAX - 1)
    }
}
