//! The grace: IO tokens outlive their expiry while the cluster has no quorum (safety rule S41). Pure.
//!
//! A server cannot tell a missing quorum from a leader that it does not reach. So it asks the other servers how far
//! the leader's clock has got: a token stays valid while a majority of them has not seen it expire ([`Attester`]). The
//! leader in turn counts a token as gone only once half of them have ([`Fence`]). A half and a majority always share a
//! server.

mod attester;
mod fence;
mod messages;
#[cfg(test)]
mod simulation;

use std::time::Duration;

use pflex_proto::ids::{ClusterGeneration, LogTime, Revision, SdsId};

pub use self::{
    attester::{Attester, Outage, Permit, Verdict},
    fence::{Fence, Obstacle},
};

/// The lifetime of an IO token (safety rule S21).
pub const TOKEN_LIFETIME_MS: u64 = 60_000;
/// How far an IO token's issue time may be ahead of a server's last timestamp from a leader. Timestamps arrive every
/// second; an election and a reconnect take up to 4 s.
pub const MAX_TOKEN_LEAD_MS: u64 = 5_000;
/// The time after a revocation by which every earlier IO token has expired on every server (safety rule S20). The bound
/// is 68.5 s of real time, as proven in the SDS's `mdm_timestamp_freshness` module; the rest covers clock drift.
pub const REVOKED_WITHIN_MS: u64 = 68_500 + 1_500;
/// The grace of a new cluster, in seconds.
pub const NEW_CLUSTER_SECONDS: u64 = 4 * 3_600;
/// An attestation counts for this long after it was requested.
const LEASE: Duration = Duration::from_secs(6);

/// The length of the grace, and who attests it. The leader announces new terms whenever either changes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Terms {
    /// The revision that introduced these terms; 0 if the cluster has never had any.
    pub revision: Revision,
    /// How long a token may outlive its expiry.
    pub length: Duration,
    /// The servers of which a majority must attest.
    pub attesters: Vec<SdsId>,
}

/// What a server tells its peers and the leader. Within one generation its values never fall, also across restarts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Attestation {
    /// The cluster generation, which each restore raises.
    pub generation: ClusterGeneration,
    /// The revision of the newest terms that the server knows.
    pub terms: Revision,
    /// Tokens that expire by this time get no grace.
    pub expired: LogTime,
}

const fn after(time: LogTime, duration: Duration) -> LogTime {
    LogTime(time.0.saturating_add(duration.as_millis() as u64))
}

const fn between(earlier: LogTime, later: LogTime) -> Duration {
    Duration::from_millis(later.0.saturating_sub(earlier.0))
}
