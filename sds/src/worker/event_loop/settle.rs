//! Decides when the replication cores run.
//!
//! A handler applies one input, and only queues events for the cores. [`Worker::settle`] then takes the [`Step`]s that
//! follow every batch of inputs, and runs the cores before each. [`Dependency`] lists the handlers that cannot
//! wait for that.

use std::sync::atomic::Ordering;

use pflex_common::clock::MonotonicTime;

use super::Worker;
use crate::{
    replication::{Event, Time, erasure::CodedEvent},
    worker::{erasure::audits::AuditPacer, network::connection_table::Inbox, pg::coding::coded_event},
};

/// Why a handler needs the cores to have run before it continues.
pub(super) enum Dependency {
    /// The next frame or completed read of a batch may use what this one has done, such as a session that it opened.
    NextInBatch,
    /// The cores must have the new trees and configurations before held requests reach them (L5).
    MapInForce,
    /// Whether a write must reserve space depends on what the previous write has allocated (S4).
    Allocation,
    /// A recalled write must be discarded before its layer counts as closed (L6).
    Recall,
    /// A child PG inherits its parent's state, which must include the changes that the split made durable (S25).
    Split,
}

/// The work that follows every input, in this order.
#[derive(Clone, Copy, Debug)]
enum Step {
    BarriersAndMoves,
    MovesCopied,
    Background,
    RetryWritesForSpace,
    AnswerLists,
    ListsAnswered,
    GrantAuditPermit,
    GrantResyncPermit { now: Time },
    ResyncPermitUsed { now: Time, is_for_shard: bool },
}

impl Worker {
    /// Finishes all that the last input has made possible, then flushes the sockets.
    pub(crate) fn settle(&mut self) {
        let mut next = Some(Step::BarriersAndMoves);
        while let Some(step) = next {
            self.run_cores();
            next = self.take_step(step);
        }
        if self.renewal.is_scheduled() {
            let now = MonotonicTime::now();
            self.renewal.request_leases(&self.env, &self.links, &mut self.connections, &mut self.pgs, now);
        }
        self.connections.flush();
        let confirmed = self.requests.confirmed_revision();
        self.env.counters.confirmed.store(confirmed.0, Ordering::Release);
    }

    /// Runs the cores in the middle of a handler.
    pub(super) fn run_cores_for(&mut self, _: Dependency) {
        self.run_cores();
    }

    /// Passes all queued events to the PGs' replication state machines and executes the resulting actions.
    #[inline]
    pub(crate) fn run_cores(&mut self) {
        // Most calls find nothing to do, and should not pay for the large frame of `handle_events`.
        if self.pgs.has_events() {
            self.handle_events();
        }
    }

    #[inline(never)]
    fn handle_events(&mut self) {
        let mut effects = std::mem::take(&mut self.effects);
        loop {
            self.pgs.report_damage(&self.store);
            let Some((pg, demand)) = self.pgs.handle_next(|| self.env.time(), &mut effects) else { break };
            for effect in effects.drain(..) {
                self.execute(pg, effect);
            }
            self.resync.set_demand(pg, demand);
            if let Some(policy) = self.erasure.policy
                && let Some(replica) = self.pgs.get(&pg)
            {
                self.erasure.audits.set_demand(pg, &replica.core, policy.scheme);
            }
        }
        self.effects = effects;
    }

    /// Takes a step and returns the next one.
    fn take_step(&mut self, step: Step) -> Option<Step> {
        debug_assert!(!self.pgs.has_events(), "{step:?} decides by the state that the cores have left");
        Some(match step {
            Step::BarriersAndMoves => {
                self.advance_barriers();
                if self.advance_moves() { Step::MovesCopied } else { Step::Background }
            }
            Step::MovesCopied => {
                if self.moves.throttles_writes() {
                    self.release_gate();
                }
                self.moves.publish(&self.env);
                Step::Background
            }
            Step::Background => {
                self.advance_scans();
                if self.advance_erasure() { Step::RetryWritesForSpace } else { Step::AnswerLists }
            }
            // A write's need for space is decided by the store as the cores have left it (S4).
            Step::RetryWritesForSpace => {
                self.release_gate();
                Step::AnswerLists
            }
            Step::AnswerLists => {
                self.lister.answer_waiting(&self.store, &mut self.pgs);
                Step::ListsAnswered
            }
            Step::ListsAnswered => {
                self.lister.end_iteration();
                Step::GrantAuditPermit
            }
            Step::GrantAuditPermit if self.grant_audit_permit() => Step::GrantAuditPermit,
            Step::GrantAuditPermit => Step::GrantResyncPermit { now: self.env.time() },
            Step::GrantResyncPermit { now } => {
                let pg = self.resync.grant(now, &self.env.pacer)?;
                let is_for_shard = pg == AuditPacer::throttle_id();
                if is_for_shard {
                    self.pgs
                        .extend(self.erasure.audits.grant_rebuild().map(|pg| (pg, coded_event(CodedEvent::Permit))));
                } else {
                    self.pgs.push(pg, Event::SyncPermit);
                }
                Step::ResyncPermitUsed { now, is_for_shard }
            }
            Step::ResyncPermitUsed { now, is_for_shard } => {
                if is_for_shard {
                    self.erasure.audits.update_throttle(&mut self.resync);
                }
                // Waiting client requests take priority over resyncing the next chunk.
                (!self.connections.is_readable(Inbox::Clients)).then_some(Step::GrantResyncPermit { now })?
            }
        })
    }
}
