//! Read leases between two devices, both ends (safety rule S6). Pure: the driver passes times and carries the messages.
//!
//! One grant covers many PGs. It lists the granter's epoch for each, and is valid for a PG only in exactly that epoch.
//! A granter that learns of a newer epoch therefore needs no revocation message: its next grant is useless to the old
//! primary, and its last grant for the old epoch expires after `LEASE_GRANTED`.

pub(super) mod failover_wait;

use pflex_base::fast_map::FastMap;
use pflex_proto::ids::{DeviceId, Epoch, Incarnation, Member, PgId};

use super::{
    limits::{LEASE, LEASE_GRANTED},
    peer_progress::PeerProgress,
    types::Time,
};

/// One device's request to another for read leases on all PGs that the two share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseRequest {
    /// The device that requests the read leases, with its incarnation.
    pub from: Member,
    /// The device that is asked to grant the read leases, with its incarnation.
    pub to: Member,
    /// The requester's clock at the time of the request. Opaque to the granter, which echoes it.
    pub requested_at: Time,
}

/// A device's reply that grants read leases, which let a primary serve reads of the listed PGs locally.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseGrant {
    /// The device that grants the read leases, with its incarnation.
    pub from: Member,
    /// The device that receives the read leases, with its incarnation.
    pub to: Member,
    /// The requester's clock at the time of its request, echoed; the lease counts from then.
    pub requested_at: Time,
    /// The current epoch, on the device that grants the read leases, of each PG that the two devices share.
    pub epochs: Vec<(PgId, Epoch)>,
}

/// The read leases that one device holds from its peers and has granted to them, and what it knows of their liveness.
#[derive(Debug)]
pub struct Leases {
    own: Member,
    /// When the device was opened. It has forgotten the leases that it granted before, so it waits as if it had granted
    /// them all at that moment.
    opened_at: Time,
    held: FastMap<Member, HeldLease>,
    granted: FastMap<Member, Time>,
    /// The newest incarnation of each device that is proven dead.
    dead: FastMap<DeviceId, Incarnation>,
    /// Updated by the driver before each tick.
    pub progress: PeerProgress,
}

#[derive(Debug)]
struct HeldLease {
    until: Time,
    epochs: FastMap<PgId, Epoch>,
}

impl Leases {
    /// Creates the read lease state of a device that was opened at `opened_at`.
    pub fn new(own: Member, opened_at: Time) -> Self {
        Self {
            own,
            opened_at,
            held: FastMap::default(),
            granted: FastMap::default(),
            dead: FastMap::default(),
            progress: PeerProgress::default(),
        }
    }

    /// Returns the request to send to a peer every `LEASE_RENEWAL`, and immediately on `Effect::RenewLeases`.
    pub fn request(&self, now: Time, peer: Member) -> LeaseRequest {
        LeaseRequest { from: self.own, to: peer, requested_at: now }
    }

    /// Grants a request. `epochs` lists the PGs shared with the requester, each with its current `Pg::epoch`. Returns
    /// `None` if the request is for another incarnation of this device (safety rule S2).
    pub fn grant(&mut self, now: Time, request: &LeaseRequest, epochs: Vec<(PgId, Epoch)>) -> Option<LeaseGrant> {
        if request.to != self.own {
            return None;
        }
        if self.is_dead(request.from) {
            // A lease request from a peer marked dead: the mark was wrong, or the request is late. Retract the mark, so
            // that a new primary waits for the lease granted now.
            let earlier = Incarnation(request.from.incarnation.0.saturating_sub(1));
            self.dead.insert(request.from.device, earlier);
        }
        self.granted.retain(|_, until| *until > now);
        self.granted.insert(request.from, now.plus(LEASE_GRANTED));
        Some(LeaseGrant { from: self.own, to: request.from, requested_at: request.requested_at, epochs })
    }

    /// Records the read leases that a peer has granted. An older grant that arrives late is ignored.
    pub fn on_grant(&mut self, now: Time, grant: LeaseGrant) {
        // A lease grant whose request time is in the future can only be forged or misrouted.
        if grant.to != self.own || grant.requested_at > now {
            return;
        }
        let until = grant.requested_at.plus(LEASE);
        if self.held.get(&grant.from).is_some_and(|held| held.until >= until) {
            return;
        }
        self.held.retain(|_, held| held.until > now);
        self.held.insert(grant.from, HeldLease { until, epochs: grant.epochs.into_iter().collect() });
    }

    /// Returns whether this device holds an unexpired lease from `granter` for `pg` in `epoch`.
    pub fn holds(&self, now: Time, granter: Member, pg: PgId, epoch: Epoch) -> bool {
        self.held.get(&granter).is_some_and(|held| now < held.until && held.epochs.get(&pg) == Some(&epoch))
    }

    /// Records that this and all earlier incarnations of a device are dead, so their leases are unused (safety rule
    /// S8). The driver calls this when a newer incarnation has registered, or when the peer closed its connections,
    /// refuses new ones, and the MDM has seen the same. Returns `true` if this was not yet known.
    pub fn mark_dead(&mut self, device: DeviceId, incarnation: Incarnation) -> bool {
        let known = self.dead.entry(device).or_default();
        let is_new = *known < incarnation;
        *known = incarnation.max(*known);
        is_new
    }

    /// Returns whether this incarnation of a peer device is proven dead.
    pub(super) fn is_dead(&self, member: Member) -> bool {
        self.dead.get(&member.device).is_some_and(|ended| member.incarnation <= *ended)
    }

    /// Returns when all leases granted by earlier incarnations of this device have expired.
    pub(super) fn prior_incarnation_expiry(&self) -> Time {
        planted!(AcceptOldIncarnation => return Time(0));
        self.opened_at.plus(LEASE_GRANTED)
    }

    /// Returns when the last lease granted to `holder` expires, or time zero if there is none.
    pub(super) fn expiry(&self, holder: Member) -> Time {
        self.granted.get(&holder).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pflex_proto::ids::{DeviceId, Incarnation, PgIndex, PoolId, SdsId};

    use super::*;

    fn member(n: u32, incarnation: u64) -> Member {
        Member { device: DeviceId(n), sds: SdsId(n), incarnation: Incarnation(incarnation) }
    }
    const PG: PgId = PgId { pool: PoolId(1), index: PgIndex(7) };
    const fn at(ms: u64) -> Time {
        Time(ms * 1_000_000)
    }

    #[test]
    fn a_lease_counts_from_the_request_and_expires_before_the_granter_stops_waiting() {
        let a = member(1, 1);
        let b = member(2, 1);
        let mut holder = Leases::new(a, at(0));
        let mut granter = Leases::new(b, at(0));
        let request = holder.request(at(10_000), b);
        let grant =
            granter.grant(at(10_500), &request, vec![(PG, Epoch(5))]).expect("the request names this incarnation");
        holder.on_grant(at(11_000), grant);
        assert!(holder.holds(at(12_999), b, PG, Epoch(5)));
        assert!(!holder.holds(at(13_000), b, PG, Epoch(5)));
        assert_eq!(granter.expiry(a), at(13_800));
    }

    #[test]
    fn a_grant_for_another_epoch_or_incarnation_is_invalid() {
        let a = member(1, 1);
        let b = member(2, 1);
        let mut holder = Leases::new(a, at(0));
        let mut granter = Leases::new(b, at(0));
        let grant = granter
            .grant(at(1), &holder.request(at(0), b), vec![(PG, Epoch(6))])
            .expect("the request names this incarnation");
        holder.on_grant(at(2), grant.clone());
        assert!(!holder.holds(at(3), b, PG, Epoch(5)), "the granter knows a newer epoch");
        assert!(!holder.holds(at(3), member(2, 2), PG, Epoch(6)), "granted by an earlier incarnation");
        assert!(granter.grant(at(4), &holder.request(at(4), member(2, 2)), vec![]).is_none());
        let mut restarted = Leases::new(member(1, 2), at(3));
        restarted.on_grant(at(4), grant);
        assert!(!restarted.holds(at(4), b, PG, Epoch(6)), "granted to an earlier incarnation");
    }

    #[test]
    fn an_incarnation_that_requests_a_lease_after_being_proven_dead_is_waited_for() {
        let a = member(1, 3);
        let b = member(2, 1);
        let holder = Leases::new(a, at(0));
        let mut granter = Leases::new(b, at(0));
        assert!(granter.mark_dead(a.device, a.incarnation) && !granter.mark_dead(a.device, a.incarnation));
        assert!(granter.is_dead(a) && granter.is_dead(member(1, 2)) && !granter.is_dead(member(1, 4)));
        granter
            .grant(at(10), &holder.request(at(10), b), vec![(PG, Epoch(5))])
            .expect("the request names this incarnation");
        assert!(!granter.is_dead(a) && granter.is_dead(member(1, 2)));
    }

    #[test]
    fn a_restarted_granter_waits_for_its_earlier_leases_to_expire() {
        let granter = Leases::new(member(2, 2), at(100));
        assert_eq!(granter.prior_incarnation_expiry(), at(100).plus(Duration::from_millis(3300)));
    }
}
