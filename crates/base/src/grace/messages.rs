//! Converts the types of the grace to and from their protobuf messages.

use std::time::Duration;

use pflex_proto::{
    ids::{ClusterGeneration, LogTime, Revision, SdsId},
    pb,
};

use super::{Attestation, Outage, Terms};

impl From<&pb::GraceTerms> for Terms {
    fn from(terms: &pb::GraceTerms) -> Self {
        Self {
            revision: Revision(terms.revision),
            length: Duration::from_secs(terms.length_s.into()),
            attesters: terms.witness_ids.iter().copied().map(SdsId).collect(),
        }
    }
}

impl From<pb::Attestation> for Attestation {
    fn from(pb::Attestation { cluster_generation, terms_revision, expired_log_ms }: pb::Attestation) -> Self {
        let generation = ClusterGeneration(cluster_generation);
        Self { generation, terms: Revision(terms_revision), expired: LogTime(expired_log_ms) }
    }
}

impl From<Attestation> for pb::Attestation {
    fn from(Attestation { generation, terms, expired }: Attestation) -> Self {
        Self { cluster_generation: generation.0, terms_revision: terms.0, expired_log_ms: expired.0 }
    }
}

impl From<Outage> for pb::Outage {
    fn from(Outage { age, left, is_attested }: Outage) -> Self {
        Self { for_ms: age.as_millis() as u64, grace_left_ms: left.as_millis() as u64, attested: is_attested }
    }
}
