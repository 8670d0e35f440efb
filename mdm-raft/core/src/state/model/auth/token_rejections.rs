//! Counts of IO tokens that SDSs rejected, by source.

use std::net::{IpAddr, Ipv6Addr};

use pflex_proto::ids::{LogTime, SdcId, SdsId};

/// The sender of rejected IO tokens. The SDC id is unauthenticated: it comes from the client's handshake.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RejectionSource {
    /// The client (SDC) id that the sender of rejected IO tokens claimed in its handshake.
    pub sdc: SdcId,
    /// The IP address from which the rejected IO tokens came.
    pub address: IpAddr,
}

impl RejectionSource {
    /// Aggregates all senders of rejected IO tokens that are not tracked individually. No client connects from this
    /// address.
    pub const OTHERS: Self = Self { sdc: SdcId(0), address: IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
}

/// Counts of rejected IO tokens, by reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RejectionCounts {
    /// IO tokens whose signature or MAC did not match.
    pub forged: u64,
    /// IO tokens that had expired.
    pub expired: u64,
    /// IO tokens that were revoked: the volume's epoch was raised after they were issued.
    pub revoked: u64,
    /// IO requests that were replays of earlier ones.
    pub replayed: u64,
    /// IO tokens that belong to another client, process, volume or cluster.
    pub foreign: u64,
    /// IO tokens signed with a secret that the SDS did not have.
    pub unknown_key: u64,
}

impl RejectionCounts {
    /// Returns each count of rejected IO tokens with its name, starting with the reasons that no well-behaved client
    /// causes.
    pub fn by_name(self) -> [(&'static str, u64); 6] {
        [
            ("forged", self.forged),
            ("replayed", self.replayed),
            ("foreign", self.foreign),
            ("signed with an unknown key", self.unknown_key),
            ("expired", self.expired),
            ("revoked", self.revoked),
        ]
    }

    /// Returns whether any IO token rejection indicates a misbehaving client. Expired and revoked tokens and unknown
    /// keys are normal for a client that was disconnected.
    pub fn is_suspicious(self) -> bool {
        self.forged > 0 || self.replayed > 0 || self.foreign > 0
    }

    /// Adds two sets of counts of rejected IO tokens, reason by reason.
    pub fn plus(self, more: Self) -> Self {
        self.combine(more, u64::saturating_add)
    }

    /// Returns how much the counts of rejected IO tokens grew since `before`.
    pub fn since(self, before: Self) -> Self {
        self.combine(before, u64::saturating_sub)
    }

    fn combine(self, other: Self, f: fn(u64, u64) -> u64) -> Self {
        Self {
            forged: f(self.forged, other.forged),
            expired: f(self.expired, other.expired),
            revoked: f(self.revoked, other.revoked),
            replayed: f(self.replayed, other.replayed),
            foreign: f(self.foreign, other.foreign),
            unknown_key: f(self.unknown_key, other.unknown_key),
        }
    }
}

/// The rejected IO tokens of one sender.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RejectedTokens {
    /// The client id and address that sent the rejected IO tokens.
    pub source: RejectionSource,
    /// The sender's total counts of rejected IO tokens, by reason.
    pub refused: RejectionCounts,
    /// The sender's counts of rejected IO tokens that audit events have already reported.
    pub reported: RejectionCounts,
    /// Time of the last audit event; `None` only while the source's first command is being applied.
    pub reported_at: Option<LogTime>,
    /// When an IO token of this sender was first rejected.
    pub first: LogTime,
    /// When an IO token of this sender was last rejected.
    pub last: LogTime,
    /// The SDS that reported the latest rejection of this sender's IO tokens.
    pub by: SdsId,
}
