//! The pool's minimum of in-sync replicas (safety rule S29).
//!
//! Below it the primary refuses writes, and the client retries them. Holding them here instead would keep chunk locks,
//! overlapping reads and snapshot barriers waiting, and with the locks the resync that ends the shortage.

use pflex_proto::ids::Version;

use crate::{
    state::ReplicaState,
    types::{Outcome, PgRejection},
};

impl<D: Clone> ReplicaState<D> {
    /// Returns the refusal for writes and FLUSHes if too few replicas are in sync. A joiner does not count: it cannot
    /// become primary.
    pub(crate) fn below_min_in_sync(&self) -> Option<PgRejection> {
        let config = self.config.as_ref()?;
        let minimum = config.min_in_sync;
        (config.in_sync.len() < minimum as usize).then_some(PgRejection::BelowMinInSync { minimum })
    }

    /// Returns the reply to a committed write. If the in-sync set shrank too far while the write was in flight, the
    /// client must resend it, and gets the acknowledgement once a resync has copied it (S7).
    pub(super) fn write_outcome(&self, version: Version) -> Outcome<D> {
        match self.below_min_in_sync() {
            Some(_) => Outcome::Refused(PgRejection::OutcomeUnknown { epoch: self.epoch() }),
            None => Outcome::Written { volatility: self.volatility(), version },
        }
    }
}
