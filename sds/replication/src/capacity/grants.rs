//! Grants: space that every in-sync replica holds in advance, so that a write needs no reservation round trip (safety
//! rule S4).
//!
//! Once a write has needed space, the primary asks each replica to hold a total for the writes after the last ordered
//! one, and renews the request when half is spent. It returns the grant, by a request for nothing, when the grant is
//! idle, a link breaks, or a replica refuses or recalls it. A write that the grant does not cover reserves as usual.
//!
//! **Invariant:** each replica holds at least the primary's balance, plus what its unapplied writes have drawn. So a
//! secondary changes its grant only at the request's place in the write order, and never of its own accord.

use pflex_proto::ids::{LayerId, Member};

use crate::{
    effect::Effect,
    event::ClientWrite,
    layers::blocks,
    limits::{GRANT_BLOCKS, GRANT_CHUNKS, GRANT_IDLE, GRANT_RETRY},
    message::Body,
    primary::Primary,
    state::{Cx, ReplicaState},
    types::{Extent, ReservationId, Round, Time},
};

/// An amount of space on one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Space {
    /// New chunks in layer 0.
    pub chunks: u32,
    /// New blocks in layers above 0.
    pub blocks: u32,
}

impl Space {
    /// No space.
    pub const NONE: Self = Self { chunks: 0, blocks: 0 };

    /// Returns the most that a write of data can need.
    pub const fn of_write(layer: LayerId, extent: Extent) -> Self {
        match layer {
            LayerId(0) => Self { chunks: 1, blocks: 0 },
            _ => Self { chunks: 0, blocks: blocks(extent) },
        }
    }

    /// Returns whether this is at least `other`, in chunks and in blocks.
    pub const fn covers(self, other: Self) -> bool {
        self.chunks >= other.chunks && self.blocks >= other.blocks
    }

    /// Returns what is left after `spent`.
    #[must_use]
    pub const fn minus(self, spent: Self) -> Self {
        Self { chunks: self.chunks.saturating_sub(spent.chunks), blocks: self.blocks.saturating_sub(spent.blocks) }
    }
}

impl ReservationId {
    /// Marks a write that draws on the grant. The ids of reservations start at 1.
    pub const GRANT: Self = Self::new(0);
}

impl<D: Clone> ReplicaState<D> {
    /// Has the local store hold `space` in total for this PG, or release its grant if that is nothing.
    pub(crate) fn hold_grant(&mut self, cx: &mut Cx<'_, D>, id: Round, space: Space) {
        if space == Space::NONE {
            return self.release_grant(cx);
        }
        self.may_hold_grant = true;
        cx.emit(Effect::HoldGrant { id, space });
    }

    pub(crate) fn release_grant(&mut self, cx: &mut Cx<'_, D>) {
        if std::mem::take(&mut self.may_hold_grant) {
            cx.emit(Effect::ReleaseGrant);
        }
    }
}

/// A primary's account of the space that all in-sync replicas hold for it.
#[derive(Debug, Default)]
pub(crate) struct Grant {
    balance: Space,
    /// What to request: the kinds of space that writes have needed since the grant was last returned.
    wanted: Space,
    request: Option<GrantRequest>,
    /// When the grant was last requested or drawn on; `None` while it is returned.
    used_at: Option<Time>,
    retry_at: Time,
    /// Whether a grant was requested in this epoch.
    any_requested: bool,
}

#[derive(Debug)]
struct GrantRequest {
    id: Round,
    /// The requested space, less what writes have drawn since.
    left: Space,
    /// The replicas that have not answered.
    missing: Vec<Member>,
}

impl<D: Clone> Primary<D> {
    /// Takes the space for a write from the grant, if that suffices. The write must then be ordered at once.
    pub(crate) fn draw_grant(&mut self, now: Time, write: &mut ClientWrite<D>) -> bool {
        let grant = &mut self.grant;
        let cost = Space::of_write(write.head.layer, write.extent);
        if write.head.is_upper_layer() {
            grant.wanted.blocks = GRANT_BLOCKS;
        } else {
            grant.wanted.chunks = GRANT_CHUNKS;
        }
        if !grant.balance.covers(cost) {
            return false;
        }
        grant.balance = grant.balance.minus(cost);
        grant.used_at = Some(now);
        write.head.reservation = Some(ReservationId::GRANT);
        planted!(OverdrawGrant => return true);
        if let Some(request) = &mut grant.request {
            request.left = request.left.minus(cost);
        }
        true
    }

    /// Requests the full grant if half of it is spent.
    pub(crate) fn renew_grant(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let Grant { balance, wanted, .. } = self.grant;
        let is_low = |has: u32, wants: u32| wants > 0 && has <= wants / 2;
        let is_due = is_low(balance.chunks, wanted.chunks) || is_low(balance.blocks, wanted.blocks);
        if !is_due || self.grant.request.is_some() || cx.now < self.grant.retry_at {
            return;
        }
        let mut missing: Vec<_> = self.secondaries.iter().map(|secondary| secondary.member).collect();
        if !missing.iter().all(|member| base.is_connected(*member)) {
            return;
        }
        let id = self.request_grant(base, cx, wanted);
        // The driver reserves the primary's own new chunks, before the write gets here.
        if wanted.blocks > 0 {
            missing.push(base.own);
            base.hold_grant(cx, id, Space { chunks: 0, ..wanted });
        }
        self.grant.request = Some(GrantRequest { id, left: wanted, missing });
        self.grant.used_at = Some(cx.now);
        self.grant.any_requested = true;
    }

    /// Handles the answer of a secondary or of the local store. A recall is a refusal that answers no request.
    pub(crate) fn on_grant_held(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        from: Member,
        id: Round,
        granted: bool,
    ) {
        if !granted {
            return self.on_grant_refused(base, cx);
        }
        let Some(request) = self.grant.request.as_mut().filter(|request| request.id == id) else { return };
        request.missing.retain(|member| *member != from);
        if request.missing.is_empty() {
            self.grant.balance = request.left;
            self.grant.request = None;
            self.renew_grant(base, cx);
        }
    }

    pub(crate) fn on_grant_refused(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        self.grant.retry_at = cx.now.plus(GRANT_RETRY);
        self.return_grant(base, cx);
    }

    pub(crate) fn return_idle_grant(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        planted!(KeepGrant => return);
        if self.grant.used_at.is_some_and(|at| cx.now.since(at) > GRANT_IDLE) {
            self.return_grant(base, cx);
        }
    }

    /// Gives the grant back on all replicas. Also follows resent writes, because an earlier return may have been lost.
    pub(crate) fn return_grant(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        if self.grant.any_requested {
            self.grant = Grant { retry_at: self.grant.retry_at, any_requested: true, ..Grant::default() };
            self.request_grant(base, cx, Space::NONE);
            base.release_grant(cx);
        }
    }

    fn request_grant(&self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>, space: Space) -> Round {
        let id = base.next_round();
        let after = base.last;
        for secondary in &self.secondaries {
            base.send(cx, secondary.member, Body::HoldGrant { round: secondary.round, id, after, space });
        }
        id
    }
}
