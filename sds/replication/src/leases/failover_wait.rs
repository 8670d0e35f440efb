//! The lease wait of a new primary (safety rule S6): it may not serve while a lease that this device granted to an
//! earlier primary, in any incarnation, can still be in use.
//!
//! A primary serves reads only with leases from all other in-sync replicas, so this device need consider only its own
//! grants. A grant ends when it expires, when its holder sends any message from a newer epoch, or when its holder is
//! proven dead (S8).

use pflex_proto::ids::Member;

use super::Leases;
use crate::types::Time;

/// The read leases of earlier primaries that must end before this replica may serve as primary.
#[derive(Clone, Debug)]
pub(crate) struct LeaseWaits {
    /// When the unknown leases granted by earlier incarnations of this device have expired.
    restart_wait_until: Time,
    /// The PG's earlier primaries, and when their read leases expire.
    holders: Vec<(Member, Time)>,
}

impl LeaseWaits {
    pub(crate) const fn new(restart_wait_until: Time) -> Self {
        Self { restart_wait_until, holders: Vec::new() }
    }

    /// Skips the wait for leases granted before a restart: this PG had no earlier primary, so none were granted.
    pub(crate) fn skip_restart_wait(&mut self) {
        self.restart_wait_until = Time(0);
    }

    /// Records the read lease of `holder`, the primary of the PG epoch that is ending, for its successor to wait out.
    pub(crate) fn add_holder(&mut self, now: Time, holder: Member, expires_at: Time) {
        self.holders.retain(|(known, until)| *until > now && *known != holder);
        if expires_at > now {
            self.holders.push((holder, expires_at));
        }
    }

    /// Stops waiting for the lease of former primary `holder`, which has left all earlier epochs and serves no reads.
    pub(crate) fn on_returned(&mut self, holder: Member) {
        self.holders.retain(|(known, _)| *known != holder);
    }

    pub(crate) fn have_expired(&self, now: Time, leases: &Leases) -> bool {
        planted!(NoLeaseWait => return true);
        let over = |(holder, until): &(Member, Time)| now >= *until || leases.is_dead(*holder);
        now >= self.restart_wait_until && self.holders.iter().all(over)
    }
}
