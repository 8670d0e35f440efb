//! The certificate authority (CA) by which the cluster's processes authenticate each other, and the join tokens for new
//! ones.

use std::fmt;

use pflex_base::certificate::ProcessRole;
use pflex_proto::ids::LogTime;

use crate::state::model::TokenHash;

/// The generation of a CA, counted from 1. The newest CA signs; earlier ones are still trusted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CaGeneration(pub u32);

/// A CA that the cluster's processes trust.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TrustedCa {
    /// The generation of this cluster CA; each CA rotation starts a new one.
    pub generation: CaGeneration,
    /// The cluster CA's root certificate, as PEM.
    pub certificate: String,
    /// The CA's certificate cross-signed by its predecessor, as PEM, for peers that trust only the predecessor.
    pub cross_signed: String,
    /// When the CA was created, by wall clock, for display.
    pub created_at_ms: u64,
    /// Log time at which this CA began signing.
    pub since: LogTime,
}

/// A CA's private key. It has its own table because backups exclude it.
#[derive(Clone, PartialEq, Eq)]
pub struct CaKey {
    /// The generation of the cluster CA that this private key belongs to.
    pub generation: CaGeneration,
    /// The CA's private key in PKCS #8 format; never printed (invariant I7).
    pub key: Vec<u8>,
}

impl Drop for CaKey {
    fn drop(&mut self) {
        zeroize::Zeroize::zeroize(&mut self.key);
    }
}

impl fmt::Debug for CaKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CaKey").field("generation", &self.generation).finish_non_exhaustive()
    }
}

/// A join token's id: the revision that created it. The token contains this id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct JoinTokenId(pub u64);

/// A single-use token that admits one process to the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinToken {
    /// The join token's id.
    pub id: JoinTokenId,
    /// Hash of the join token's secret, which a joining process must present.
    pub hash: TokenHash,
    /// The only component type that may join with this join token.
    pub part: ProcessRole,
    /// The name that the joining component gets; empty if the process chooses one.
    pub name: String,
    /// The protection domain for an SDS that joins with this token; empty means the only domain.
    pub domain: String,
    /// The fault set for an SDS that joins with this token.
    pub fault_set: String,
    /// When the join token expires.
    pub until: LogTime,
    /// When the join token was created, by wall clock, for display.
    pub created_at_ms: u64,
    /// The process that used the join token. A used token is kept until it expires, so that this process can retry and
    /// any other gets a precise error.
    pub used: Option<JoinUse>,
    /// The project of the client that joins; empty if none.
    pub project: String,
}

impl JoinToken {
    /// The name of the web console that joined with this join token. The cluster keeps nothing else of a console, so
    /// such a token stays until it is deleted, which revokes the console's certificate.
    pub fn console(&self) -> Option<&str> {
        (self.part == ProcessRole::Mgmt && self.used.is_some()).then_some(self.name.as_str())
    }
}

/// The process that used a join token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinUse {
    /// The public key of the process that used the join token.
    pub public_key: Vec<u8>,
    /// The component id that the process received when it joined the cluster with the token.
    pub id: u64,
}
