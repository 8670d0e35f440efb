//! One attempt at a snapshot barrier: all primaries of the affected pools close a layer at the same moment. A pure
//! state machine that takes the servers' replies and returns orders.
//!
//! **Why the result is a consistent snapshot** (L3): no primary is told to open its write gate before all have closed
//! theirs. A primary that confirms that its gate stayed closed until that order has admitted no write to its new layer
//! earlier. So there was a moment at which all old layers were closed and all new ones empty. If another device became
//! a primary meanwhile, the command that promoted it voided the attempt (L4).

use std::collections::BTreeSet;

use pflex_proto::ids::{Member, PoolId, Revision, SdsId};

use crate::state::{
    State,
    model::{Cut, CutId},
};

/// Identifies one attempt at a barrier. Orders and replies carry it, so that attempts cannot be confused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct AttemptId {
    /// The barrier.
    pub cut: CutId,
    /// The attempt's number, starting at 1.
    pub attempt: u32,
}

/// An order to a server or to one of its devices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    /// Reply once all the server's devices have applied the map of this revision (L2).
    Prepare(SdsId, Revision),
    /// Close the write gate of the barrier's volumes; later writes go to their new layers.
    Close(Member),
    /// Open the gate and release the held writes.
    Open(Member),
}

/// An input to the attempt: a reply from a server or device, or a timeout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Heard {
    /// The server has applied the map.
    Prepared(SdsId),
    /// The primary has closed its gate.
    Closed(Member),
    /// The primary has opened its gate. The flag says whether the gate stayed closed until the order; a gate also opens
    /// on a timeout.
    Opened(Member, bool),
    /// All writes that the primary had sequenced before closing are durable on every in-sync replica (L7).
    Settled(Member),
    /// The current step timed out.
    Late,
}

/// How an attempt ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The barrier held, and all writes before it are durable.
    Good,
    /// The attempt failed for this reason and must have no effect.
    Failed(String),
}

/// The phase of an attempt. It only advances.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Step {
    /// Servers apply the map that announces the barrier. IO continues.
    Preparing,
    /// Primaries close their gates, and writes wait.
    Closing,
    /// All gates have closed and are being reopened. Writes resume.
    Opening,
}

/// The state machine of one barrier attempt.
#[derive(Clone, Debug)]
pub struct Cutting {
    id: AttemptId,
    since: Revision,
    step: Step,
    servers: BTreeSet<SdsId>,
    leads: BTreeSet<Member>,
    /// The primaries that have not answered the latest order.
    silent: BTreeSet<Member>,
    unprepared: BTreeSet<SdsId>,
    unsettled: BTreeSet<Member>,
    failed: Option<String>,
}

impl Cutting {
    /// Starts an attempt. Every primary in the barrier's pools takes part, in the incarnation that the state records.
    /// So does every server with an in-sync replica there, because a secondary unaware of a new primary would keep
    /// acknowledging the old one's writes.
    pub fn begin(cut: &Cut, state: &State) -> Self {
        let pools: BTreeSet<PoolId> =
            cut.volumes.iter().filter_map(|one| state.volume(one.volume)).map(|volume| volume.pool).collect();
        let groups: Vec<_> = pools.into_iter().flat_map(|pool| state.pgs_of(pool)).collect();
        let servers: BTreeSet<SdsId> =
            groups.iter().flat_map(|pg| &pg.config.in_sync).map(|member| member.sds).collect();
        let lead =
            |pg: &&crate::state::model::Pg| pg.config.primary.and_then(|device| pg.config.member(device).copied());
        let unserved = groups.iter().find(|pg| lead(pg).is_none());
        let unserved = unserved.map(|pg| format!("placement group {} is unavailable (no primary)", pg.id));
        let leads: BTreeSet<Member> = groups.iter().filter_map(lead).collect();
        Self {
            id: AttemptId { cut: cut.id, attempt: cut.attempt },
            since: cut.since,
            step: Step::Preparing,
            unprepared: servers.clone(),
            servers,
            silent: BTreeSet::new(),
            unsettled: leads.clone(),
            leads,
            failed: cut.void.clone().or(unserved),
        }
    }

    /// Returns the attempt's id.
    pub const fn id(&self) -> AttemptId {
        self.id
    }

    /// Returns the current phase.
    pub const fn step(&self) -> Step {
        self.step
    }

    /// Returns the unanswered orders, to send initially or again after a reconnect. Duplicates are harmless, because a
    /// gate closes only once per attempt.
    pub fn orders(&self) -> Vec<Order> {
        if self.failed.is_some() {
            return Vec::new();
        }
        let silent = self.silent.iter().copied();
        match self.step {
            Step::Preparing => self.unprepared.iter().map(|sds| Order::Prepare(*sds, self.since)).collect(),
            Step::Closing => silent.map(Order::Close).collect(),
            Step::Opening => silent.map(Order::Open).collect(),
        }
    }

    /// Handles an input and returns the orders that follow. Ignores duplicate, late and unsolicited replies.
    pub fn hear(&mut self, heard: Heard) -> Vec<Order> {
        if self.failed.is_some() {
            return Vec::new();
        }
        let next = match heard {
            Heard::Prepared(sds) => {
                let all = self.unprepared.remove(&sds) && self.unprepared.is_empty();
                (all && self.step == Step::Preparing).then_some(Step::Closing)
            }
            Heard::Closed(member) if self.step == Step::Closing => {
                (self.silent.remove(&member) && self.silent.is_empty()).then_some(Step::Opening)
            }
            Heard::Opened(member, unbroken) if self.step == Step::Opening => {
                if self.silent.remove(&member) && !unbroken {
                    self.failed = Some(format!("{member} had to resume writes before all primaries had paused them"));
                }
                None
            }
            // A primary's writes may be durable before the other primaries have closed.
            Heard::Settled(member) if self.step >= Step::Closing => {
                self.unsettled.remove(&member);
                None
            }
            Heard::Closed(_) | Heard::Opened(..) | Heard::Settled(_) => None,
            Heard::Late => {
                self.failed = Some(self.waits_for());
                None
            }
        };
        let Some(next) = next else { return Vec::new() };
        self.step = next;
        self.silent.clone_from(&self.leads);
        self.orders()
    }

    /// Returns the result, or `None` while the attempt is running.
    pub fn verdict(&self) -> Option<Verdict> {
        if let Some(why) = &self.failed {
            return Some(Verdict::Failed(why.clone()));
        }
        let done = self.step == Step::Opening && self.silent.is_empty() && self.unsettled.is_empty();
        done.then_some(Verdict::Good)
    }

    /// Describes, for operators, which server or device blocks the attempt.
    fn waits_for(&self) -> String {
        let first = |members: &BTreeSet<Member>| members.first().map(ToString::to_string).unwrap_or_default();
        match self.step {
            Step::Preparing => {
                let (left, all) = (self.unprepared.len(), self.servers.len());
                let first = self.unprepared.first().map(ToString::to_string).unwrap_or_default();
                format!("{left} of {all} servers have not acknowledged the snapshot barrier, including server #{first}")
            }
            Step::Closing => format!("{} has not confirmed that writes are paused", first(&self.silent)),
            Step::Opening if !self.silent.is_empty() => {
                format!("{} has not confirmed that writes have resumed", first(&self.silent))
            }
            Step::Opening => {
                format!("{} has not confirmed that earlier writes are durable on all replicas", first(&self.unsettled))
            }
        }
    }
}
