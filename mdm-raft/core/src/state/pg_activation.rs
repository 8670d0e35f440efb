//! Activation (S11): which placement group (PG) configurations must be activated before their primary serves IO, and
//! which replicas can be chosen until then.
//!
//! *The failure scenario*: {A,B} serves, A dies, {B} commits, and B loses its disk before it has served anything. A
//! still has every acknowledged write but is not a member. So a PG remembers its **fallbacks**, the replicas that have
//! every acknowledged write, until its primary announces that it will serve with only the in-sync set. Until then, a
//! fallback is chosen if no in-sync replica is alive. The announcement is `activate` in `ReconfigurePgs`, and the
//! primary serves only after it has committed.
//!
//! A configuration whose in-sync set includes all fallbacks needs no activation, because every write acknowledged in it
//! is durable on all of them, and all of them granted the read lease. Examples are a replica that joins (S3), a primary
//! transfer, a replica restart (S2) and the return of the last replica. The invariant is: *while fallbacks are recorded
//! no IO is served, every fallback has all acknowledged writes, and every in-sync replica is a fallback*. It holds by
//! induction over epochs:
//! - the first configuration that drops a replica takes the previous in-sync set as fallbacks. Whether the previous
//!   primary had served is unknown and irrelevant;
//! - every later one takes its in-sync set from the fallbacks. No other replica can join, because only a serving
//!   primary proposes joins and other proposals are rejected;
//! - a fallback's data is never destroyed, because only a serving primary resyncs, moves or drops a replica.
//!   Reconciliation (S1) undoes only unacknowledged writes;
//! - `activate` names the epoch, so it commits before any later configuration or not at all.
//!
//! Four things clear the fallbacks without `activate`: a proposal that adds as many replicas as it removes (a completed
//! move), because its primary already serves and no redundancy is lost; a forced promotion (S12) and the end of a
//! recovery (S19), which choose a new set; and the placement of an empty pool. A replica that loses its assignment, its
//! data (S13) or some of its writes (S26) stops being a fallback.

use pflex_proto::ids::{DeviceId, Member};

use super::model::Pg;

impl Pg {
    /// Returns the replicas that have all acknowledged writes.
    pub fn complete_replicas(&self) -> &[Member] {
        if self.fallbacks.is_empty() { &self.config.in_sync } else { &self.fallbacks }
    }

    /// Returns whether the replica on `device`, alive or not, has all acknowledged writes and so must be kept.
    pub fn is_complete_on(&self, device: DeviceId) -> bool {
        self.complete_replicas().iter().any(|member| member.device == device)
    }

    /// Returns whether the primary may serve: the PG's configuration is activated or needs no activation.
    pub fn is_activated(&self) -> bool {
        self.fallbacks.is_empty()
    }

    /// Returns the replicas outside the in-sync set that still have all acknowledged writes, and so can still be chosen
    /// as primary.
    pub fn fallback_replicas(&self) -> impl Iterator<Item = &Member> {
        self.fallbacks.iter().filter(|member| self.config.member(member.device).is_none())
    }

    /// After a configuration change, updates which replicas can become primary until the PG is activated. `before`
    /// lists the replicas that had all acknowledged writes.
    pub(super) fn update_fallbacks(&mut self, before: Vec<Member>) {
        let in_sync = &self.config.in_sync;
        let replicas = &self.replicas;
        self.fallbacks = before;
        self.fallbacks.retain(|fallback| replicas.contains(&fallback.device));
        for fallback in &mut self.fallbacks {
            // A restarted replica keeps its durable writes, so it stays a fallback under its new incarnation (safety
            // rule S2).
            if let Some(now) = in_sync.iter().find(|now| now.device == fallback.device) {
                fallback.incarnation = fallback.incarnation.max(now.incarnation);
            }
        }
        if self.fallbacks.iter().all(|fallback| in_sync.contains(fallback)) {
            self.fallbacks.clear();
        }
    }

    /// Removes a replica that lacks committed writes from the PG's fallback replicas, so that it cannot become primary
    /// (safety rule S26).
    pub(super) fn remove_fallback(&mut self, device: DeviceId) {
        if self.fallbacks.is_empty() {
            return;
        }
        self.fallbacks.retain(|fallback| fallback.device != device);
        if self.fallbacks.iter().all(|fallback| self.config.in_sync.contains(fallback)) {
            self.activate();
        }
    }

    /// Marks the PG's configuration as activated: its primary may serve, and only in-sync replicas can succeed it.
    pub(super) fn activate(&mut self) {
        self.fallbacks.clear();
        self.prune_lost_unflushed();
    }

    /// Prunes the set of replicas that lost unflushed writes (safety rule S14). In-sync replicas of a served PG are the
    /// new baseline, and incomplete replicas are irrelevant.
    pub(super) fn prune_lost_unflushed(&mut self) {
        let mut lost_unflushed = std::mem::take(&mut self.lost_unflushed);
        lost_unflushed.retain(|device| match self.config.member(*device) {
            Some(_in_sync) => self.config.primary.is_none(),
            None => self.is_complete_on(*device),
        });
        self.lost_unflushed = lost_unflushed;
    }
}
