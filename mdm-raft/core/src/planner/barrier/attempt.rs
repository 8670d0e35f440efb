//! One attempt at a snapshot barrier: all primaries of the affected pools close a layer at the same moment. A pure
//! state machine that takes the servers' replies and returns orders.
//!
//! **Why the result is a consistent snapshot** (layer rule L3): no primary is told to open its write gate before all
//! have closed theirs. A primary that confirms that its gate stayed closed until that order has admitted no write to
//! its new layer earlier. So there was a moment at which all old layers were closed and all new ones empty. If another
//! device became a primary meanwhile, the command that promoted it voided the attempt (L4).

use std::collections::BTreeSet;

use pflex_proto::ids::{LayerId, Member, PoolId, Revision, SdsId};

use crate::state::{
    State,
    model::{Barrier, BarrierId},
};

/// Identifies one attempt at a snapshot barrier. Orders and replies carry it, so that attempts cannot be confused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct AttemptId {
    /// The snapshot barrier (the pause of writes for a consistent snapshot) that is being attempted.
    pub barrier: BarrierId,
    /// The number of this attempt at a snapshot barrier, starting at 1.
    pub attempt: u32,
}

/// An order from the MDM leader, during a snapshot barrier, to a server or to one of its devices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    /// Tells a server to reply once all its devices have applied this cluster map revision, which announces the
    /// snapshot barrier (layer rule L2).
    Prepare(SdsId, Revision),
    /// Tells a primary to pause writes to the snapshot barrier's volumes (close its gate); later writes go to their new
    /// layers.
    Close(Member),
    /// Tells a primary to resume the writes that it paused for the snapshot barrier (open its gate).
    Open(Member),
}

/// An input to a snapshot barrier attempt: a reply from a server or device, or a timeout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AttemptInput {
    /// The server has applied the cluster map that announces the snapshot barrier.
    Prepared(SdsId),
    /// The PG primary has paused writes for the snapshot barrier.
    Closed(Member),
    /// The primary has resumed writes. The flag says whether they stayed paused until the leader's order; they also
    /// resume on a timeout.
    Opened(Member, bool),
    /// All writes that the primary had sequenced before it paused for the snapshot barrier are durable on every in-sync
    /// replica (layer rule L7).
    /// With the layer from which on it has not written the volume, if it knows one (L18).
    Settled(Member, Option<LayerId>),
    /// The current phase of the snapshot barrier attempt timed out.
    TimedOut,
}

/// How a snapshot barrier attempt ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AttemptResult {
    /// All primaries had writes paused at the same moment, and all writes before that are durable.
    Succeeded,
    /// The snapshot barrier attempt failed for this reason and must have no effect.
    Failed(String),
}

/// The phase of a snapshot barrier attempt. It only advances.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Step {
    /// Servers apply the map that announces the snapshot barrier. IO continues.
    Preparing,
    /// Primaries pause writes to the snapshot barrier's volumes.
    Closing,
    /// All primaries have paused writes for the snapshot barrier, and are being told to resume them.
    Opening,
}

/// The state machine of one snapshot barrier attempt.
#[derive(Clone, Debug)]
pub struct BarrierAttempt {
    id: AttemptId,
    since: Revision,
    step: Step,
    servers: BTreeSet<SdsId>,
    primaries: BTreeSet<Member>,
    /// The PG primaries that have not answered the latest order of the snapshot barrier attempt.
    unanswered: BTreeSet<Member>,
    unprepared: BTreeSet<SdsId>,
    unsettled: BTreeSet<Member>,
    unwritten_from: Option<LayerId>,
    failed: Option<String>,
}

impl BarrierAttempt {
    /// Starts a snapshot barrier attempt. Every primary in the barrier's pools takes part, in the incarnation that the
    /// state records. So does every server with an in-sync replica there, because a secondary unaware of a new primary
    /// would keep acknowledging the old one's writes.
    pub fn begin(barrier: &Barrier, state: &State) -> Self {
        let pools: BTreeSet<PoolId> =
            barrier.volumes.iter().filter_map(|entry| state.volume(entry.volume)).map(|volume| volume.pool).collect();
        let pgs: Vec<_> = pools.into_iter().flat_map(|pool| state.pgs_of(pool)).collect();
        let servers: BTreeSet<SdsId> = pgs.iter().flat_map(|pg| &pg.config.in_sync).map(|member| member.sds).collect();
        let primary_of =
            |pg: &&crate::state::model::Pg| pg.config.primary.and_then(|device| pg.config.member(device).copied());
        let unserved = pgs.iter().find(|pg| primary_of(pg).is_none());
        let unserved = unserved.map(|pg| format!("placement group {} is unavailable (no primary)", pg.id));
        let primaries: BTreeSet<Member> = pgs.iter().filter_map(primary_of).collect();
        Self {
            id: AttemptId { barrier: barrier.id, attempt: barrier.attempt },
            since: barrier.since,
            step: Step::Preparing,
            unprepared: servers.clone(),
            servers,
            unanswered: BTreeSet::new(),
            unsettled: primaries.clone(),
            unwritten_from: Some(LayerId(0)),
            primaries,
            failed: barrier.void.clone().or(unserved),
        }
    }

    /// Returns the id of this snapshot barrier attempt.
    pub const fn id(&self) -> AttemptId {
        self.id
    }

    /// Returns the current phase of the snapshot barrier attempt.
    pub const fn step(&self) -> Step {
        self.step
    }

    /// Returns the unanswered snapshot barrier orders, to send initially or again after a reconnect. Duplicates are
    /// harmless, because a primary pauses writes only once per attempt.
    pub fn orders(&self) -> Vec<Order> {
        if self.failed.is_some() {
            return Vec::new();
        }
        let pending = self.unanswered.iter().copied();
        match self.step {
            Step::Preparing => self.unprepared.iter().map(|sds| Order::Prepare(*sds, self.since)).collect(),
            Step::Closing => pending.map(Order::Close).collect(),
            Step::Opening => pending.map(Order::Open).collect(),
        }
    }

    /// Handles an input and returns the orders that follow. Ignores duplicate, late and unsolicited replies.
    pub fn handle(&mut self, input: AttemptInput) -> Vec<Order> {
        if self.failed.is_some() {
            return Vec::new();
        }
        let next = match input {
            AttemptInput::Prepared(sds) => {
                let all = self.unprepared.remove(&sds) && self.unprepared.is_empty();
                (all && self.step == Step::Preparing).then_some(Step::Closing)
            }
            AttemptInput::Closed(member) if self.step == Step::Closing => {
                (self.unanswered.remove(&member) && self.unanswered.is_empty()).then_some(Step::Opening)
            }
            AttemptInput::Opened(member, unbroken) if self.step == Step::Opening => {
                if self.unanswered.remove(&member) && !unbroken {
                    self.failed = Some(format!("{member} had to resume writes before all primaries had paused them"));
                }
                None
            }
            // A primary's writes may be durable before the other primaries have paused theirs for the snapshot barrier.
            AttemptInput::Settled(member, unwritten) if self.step >= Step::Closing => {
                self.unwritten_from = self.unwritten_from.zip(unwritten).map(|(known, own)| known.max(own));
                self.unsettled.remove(&member);
                None
            }
            AttemptInput::Closed(_) | AttemptInput::Opened(..) | AttemptInput::Settled(..) => None,
            AttemptInput::TimedOut => {
                self.failed = Some(self.describe_blocker());
                None
            }
        };
        let Some(next) = next else { return Vec::new() };
        self.step = next;
        self.unanswered.clone_from(&self.primaries);
        self.orders()
    }

    /// Returns how the snapshot barrier attempt ended, or `None` while it is running.
    pub fn result(&self) -> Option<AttemptResult> {
        if let Some(why) = &self.failed {
            return Some(AttemptResult::Failed(why.clone()));
        }
        let done = self.step == Step::Opening && self.unanswered.is_empty() && self.unsettled.is_empty();
        done.then_some(AttemptResult::Succeeded)
    }

    /// For an attempt that succeeded, returns the layer from which on no primary has written its volume.
    pub const fn unwritten_from(&self) -> Option<LayerId> {
        self.unwritten_from
    }

    /// Describes, for operators, which server or device blocks the snapshot barrier attempt.
    fn describe_blocker(&self) -> String {
        let first = |members: &BTreeSet<Member>| members.first().map(ToString::to_string).unwrap_or_default();
        match self.step {
            Step::Preparing => {
                let left = self.unprepared.len();
                let all = self.servers.len();
                let first = self.unprepared.first().map(ToString::to_string).unwrap_or_default();
                format!(
                    "cannot pause writes: {left} of {all} servers have not acknowledged the snapshot barrier, \
                     including server #{first}"
                )
            }
            Step::Closing => format!("{} has not confirmed that writes are paused", first(&self.unanswered)),
            Step::Opening if !self.unanswered.is_empty() => {
                format!("{} has not confirmed that writes have resumed", first(&self.unanswered))
            }
            Step::Opening => {
                format!("{} has not confirmed that earlier writes are durable on all replicas", first(&self.unsettled))
            }
        }
    }
}
