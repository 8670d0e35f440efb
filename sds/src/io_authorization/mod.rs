//! IO authorization: sessions, tokens and generations. Pure: time, map and secrets are arguments.
//!
//! A request is admitted if its MAC verifies under its session's key, its sequence number is higher than the session's
//! last, its session has the newest generation of that SDC and volume (S9), and its token still allows it
//! ([`Authorization::check_io`], checked again after a read's data is fetched, S20). A session opens only if the token
//! is consistent with a recent MDM timestamp, which bounds the delay of a revocation that this server misses
//! ([`mdm_timestamp_freshness`]). In per-io mode, each request carries its own single-use token ([`single_use_tokens`],
//! S21).
//!
//! Requests rejected for a bad token are counted per sender ([`rejection_counters`]).
//!
//! **Invariant (I6):** no IO executes without a valid token, and none twice.

mod mdm_timestamp_freshness;
mod rejection_counters;
mod sessions;
mod single_use_tokens;
mod stale_session_fencing;
mod token_permissions;

pub(crate) use mdm_timestamp_freshness::{LeaderTime, MAX_STAMP_DELAY, MAX_TIMESTAMP_AGE};
pub(crate) use rejection_counters::{AdmissionError, BadTokens, Source, TokenFault, to_proto};
pub(crate) use sessions::{ConnectionId, Sessions};
pub(crate) use token_permissions::{AuthContext, Authorization, IoIntent};

#[cfg(test)]
pub(crate) use token_permissions::tests::{authorization as test_authorization, map as test_map};
