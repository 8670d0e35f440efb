//! The authority by whose certificates the cluster's processes know one another, and the tokens with which new ones join.

use std::fmt;

use pflex_common::certificate::Part;
use pflex_proto::ids::LogTime;

use super::TokenHash;

/// Which authority of the cluster, from 1. The newest signs; those before it are still trusted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Generation(pub u32);

/// Whom the cluster's processes trust.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Authority {
    /// Which.
    pub generation: Generation,
    /// Its own certificate, as PEM.
    pub certificate: String,
    /// Its certificate by the one before it, as PEM: so that it is believed by who trusts only that one.
    pub between: String,
    /// Wall clock, for people.
    pub made_at_ms: u64,
    /// Since when it signs.
    pub since: LogTime,
}

/// What signs for an authority. A table of its own, because no backup has it.
#[derive(Clone, PartialEq, Eq)]
pub struct AuthorityKey {
    /// Whose.
    pub generation: Generation,
    /// PKCS #8; never printed (I7).
    pub key: Vec<u8>,
}

impl Drop for AuthorityKey {
    fn drop(&mut self) {
        zeroize::Zeroize::zeroize(&mut self.key);
    }
}

impl fmt::Debug for AuthorityKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthorityKey").field("generation", &self.generation).finish_non_exhaustive()
    }
}

/// The revision that made the token; the token names it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct JoinTokenId(pub u64);

/// Lets one process join.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinToken {
    /// Which.
    pub id: JoinTokenId,
    /// Of what the process must show.
    pub hash: TokenHash,
    /// As what it may join, and as nothing else.
    pub part: Part,
    /// Under which name; empty: it says one.
    pub name: String,
    /// Where an SDS comes; empty: the only domain.
    pub domain: String,
    /// With which others an SDS fails.
    pub fault_set: String,
    /// When it ends.
    pub until: LogTime,
    /// Wall clock, for people.
    pub made_at_ms: u64,
    /// Who has used it. Kept until its time is over, so that a lost answer can be had again, and nobody else is left wondering.
    pub used: Option<JoinUse>,
}

impl JoinToken {
    /// The name of the console that joined with this token. The cluster keeps nothing else of a console, so such a token stays
    /// until it is deleted, which revokes the console's certificate.
    pub fn console(&self) -> Option<&str> {
        (self.part == Part::Mgmt && self.used.is_some()).then_some(self.name.as_str())
    }
}

/// How a token was used.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinUse {
    /// Of the process that used it.
    pub public_key: Vec<u8>,
    /// Its number among those of its part.
    pub id: u64,
}
