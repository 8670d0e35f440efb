//! Drives snapshot barriers during one leader term: each open barrier has a running attempt or waits for a retry. Pure:
//! the inputs are the state, server replies and log time; the outputs are orders to servers and commands to propose.
//!
//! A leader drives only attempts that started in its own term, and retries any that it inherits, so no two leaders
//! drive the same attempt.

mod attempt;
mod move_rounds;

use std::collections::BTreeMap;

use pflex_proto::{
    ids::{LogTime, Revision},
    pb::ErrorCause,
};

pub use attempt::{AttemptId, AttemptInput, AttemptResult, BarrierAttempt, Order, Step};
pub use move_rounds::MoveRounds;

use crate::{
    command::{Body, proto},
    state::{
        State,
        model::{Barrier, BarrierId, BarrierPurpose},
    },
};

/// The pause after the first failed attempt at a snapshot barrier. It doubles with each further one.
const INITIAL_BACKOFF_MS: u64 = 100;
const MAX_BACKOFF_MS: u64 = 2_000;
/// A snapshot barrier that still fails after this long is abandoned; the cause needs an operator.
const GIVE_UP_MS: u64 = 30_000;
/// How long the leader waits for primaries to confirm that writes are paused for a snapshot barrier. Writes resume by
/// themselves after 40 to 640 ms, depending on the attempt, so a later reply is useless.
const CLOSE_TIMEOUT_MS: u64 = 1_000;
/// The timeout of a snapshot barrier's phases other than pausing writes, which allows for slow disks. A silent server
/// ends the attempt sooner: after 3 s it is declared down and its PGs fail over.
const STEP_TIMEOUT_MS: u64 = 10_000;

/// What the leader must do after one poll of the unfinished snapshot barriers.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Actions {
    /// The orders to send to servers to advance snapshot barrier attempts.
    pub orders: Vec<(AttemptId, Order)>,
    /// The Raft commands to propose after a poll of the unfinished snapshot barriers.
    pub commands: Vec<Body>,
}

#[derive(Debug)]
enum BarrierProgress {
    /// A snapshot barrier attempt is running, and has been in this phase since this time.
    Running(Box<BarrierAttempt>, Step, LogTime),
    /// The snapshot barrier attempt failed; the next one starts at `until`.
    BackingOff { attempt: u32, why: String, until: LogTime },
    /// The snapshot barrier attempt failed, and a retry would fail too.
    Abandoned { attempt: u32, cause: ErrorCause, why: String },
}

/// The progress of each unfinished snapshot barrier.
#[derive(Debug, Default)]
pub struct BarrierCoordinator(BTreeMap<BarrierId, BarrierProgress>);

impl BarrierCoordinator {
    /// Starts new attempts, ends finished ones, and abandons barriers that keep failing. `leader_since` is the first
    /// revision of this leader term. The returned commands are safe to repeat.
    pub fn poll(&mut self, state: &State, leader_since: Revision, now: LogTime) -> Actions {
        self.0.retain(|id, _| state.snapshots().barrier(*id).is_some());
        let mut actions = Actions::default();
        for barrier in state.snapshots().all_barriers() {
            let known = self.0.remove(&barrier.id).filter(|progress| progress.attempt() == barrier.attempt);
            let progress = known.unwrap_or_else(|| begin(barrier, state, leader_since, now, &mut actions));
            let progress = progress.advance(barrier, now);
            actions.commands.extend(progress.command(state, barrier, now));
            self.0.insert(barrier.id, progress);
        }
        actions
    }

    /// Passes a server's reply to its snapshot barrier attempt and returns the resulting orders. Ignores replies to
    /// ended attempts.
    pub fn handle_reply(&mut self, id: AttemptId, input: AttemptInput) -> Vec<(AttemptId, Order)> {
        match self.0.get_mut(&id.barrier) {
            Some(BarrierProgress::Running(running_attempt, ..)) if running_attempt.id() == id => {
                running_attempt.handle(input).into_iter().map(|order| (id, order)).collect()
            }
            Some(
                BarrierProgress::Running(..) | BarrierProgress::BackingOff { .. } | BarrierProgress::Abandoned { .. },
            )
            | None => Vec::new(),
        }
    }

    /// Returns the snapshot barrier orders that servers have not answered, to resend after a reconnect.
    pub fn unanswered(&self) -> Vec<(AttemptId, Order)> {
        let running = self.0.values().filter_map(|progress| match progress {
            BarrierProgress::Running(running_attempt, ..) => Some(running_attempt),
            BarrierProgress::BackingOff { .. } | BarrierProgress::Abandoned { .. } => None,
        });
        running
            .flat_map(|running_attempt| running_attempt.orders().into_iter().map(|order| (running_attempt.id(), order)))
            .collect()
    }

    /// Fails the snapshot barrier without a retry, for example because a shrink would discard data (safety rule S16).
    pub fn give_up(&mut self, id: AttemptId, cause: ErrorCause, why: String) {
        if let Some(progress) = self.0.get_mut(&id.barrier).filter(|progress| progress.attempt() == id.attempt) {
            *progress = BarrierProgress::Abandoned { attempt: id.attempt, cause, why };
        }
    }

    /// Schedules a retry after the state machine rejected a command for this snapshot barrier attempt, for example
    /// because the attempt had just been voided.
    pub fn handle_rejection(&mut self, id: AttemptId, why: String, now: LogTime) {
        if let Some(progress) = self.0.get_mut(&id.barrier).filter(|progress| progress.attempt() == id.attempt) {
            *progress = BarrierProgress::back_off(id.attempt, why, now);
        }
    }
}

fn begin(
    barrier: &Barrier,
    state: &State,
    leader_since: Revision,
    now: LogTime,
    actions: &mut Actions,
) -> BarrierProgress {
    if barrier.since < leader_since {
        // Retry a snapshot barrier attempt inherited from the previous leader: its orders may still be in flight, and
        // the replies to them are unknown.
        let why = "the MDM leader changed during the attempt".to_owned();
        return BarrierProgress::BackingOff { attempt: barrier.attempt, why, until: now };
    }
    let running_attempt = BarrierAttempt::begin(barrier, state);
    actions.orders.extend(running_attempt.orders().into_iter().map(|order| (running_attempt.id(), order)));
    BarrierProgress::Running(Box::new(running_attempt), Step::Preparing, now)
}

impl BarrierProgress {
    fn back_off(attempt: u32, why: String, now: LogTime) -> Self {
        let doubled = INITIAL_BACKOFF_MS << attempt.saturating_sub(1).min(10);
        Self::BackingOff { attempt, why, until: LogTime(now.get() + doubled.min(MAX_BACKOFF_MS)) }
    }

    fn attempt(&self) -> u32 {
        match self {
            Self::Running(running_attempt, ..) => running_attempt.id().attempt,
            Self::BackingOff { attempt, .. } | Self::Abandoned { attempt, .. } => *attempt,
        }
    }

    /// Applies to a running snapshot barrier attempt the timeouts and failures since the last poll.
    fn advance(self, barrier: &Barrier, now: LogTime) -> Self {
        let Self::Running(mut running_attempt, step, since) = self else { return self };
        let since = if running_attempt.step() == step { since } else { now };
        let within = if running_attempt.step() == Step::Closing { CLOSE_TIMEOUT_MS } else { STEP_TIMEOUT_MS };
        if now.get().saturating_sub(since.get()) > within && running_attempt.result().is_none() {
            running_attempt.handle(AttemptInput::TimedOut);
        }
        let failed = match running_attempt.result() {
            Some(AttemptResult::Failed(why)) => Some(why),
            Some(AttemptResult::Succeeded) | None => barrier.void.clone(),
        };
        match failed {
            Some(why) => Self::back_off(barrier.attempt, why, now),
            None => {
                let step = running_attempt.step();
                Self::Running(running_attempt, step, since)
            }
        }
    }

    fn command(&self, state: &State, barrier: &Barrier, now: LogTime) -> Option<Body> {
        let cut_id = barrier.id.0;
        let attempt = barrier.attempt;
        if barrier.purpose == (BarrierPurpose::Move { last: true })
            && now.get().saturating_sub(barrier.begun.get()) > move_rounds::MAX_HOLD_MS
        {
            return Some(Body::AbandonCut(proto::AbandonCut {
                cut_id,
                why: "the final switchover paused IO for too long".to_owned(),
                ..Default::default()
            }));
        }
        match self {
            Self::Running(running_attempt, ..) => {
                let is_used = barrier.purpose == BarrierPurpose::Clones && state.has_attributes();
                let unwritten_from_layer = running_attempt.unwritten_from().filter(|_| is_used).map_or(0, |it| it.0);
                (running_attempt.result() == Some(AttemptResult::Succeeded)).then_some(Body::EndCut(proto::EndCut {
                    cut_id,
                    attempt,
                    unwritten_from_layer,
                }))
            }
            Self::BackingOff { why, .. } if now.get().saturating_sub(barrier.begun.get()) >= GIVE_UP_MS => {
                Some(Body::AbandonCut(proto::AbandonCut { cut_id, why: why.clone(), ..Default::default() }))
            }
            Self::Abandoned { cause, why, .. } => {
                Some(Body::AbandonCut(proto::AbandonCut { cut_id, why: why.clone(), cause: (*cause).into() }))
            }
            Self::BackingOff { until, .. } => {
                (now >= *until).then_some(Body::RetryCut(proto::RetryCut { cut_id, attempt }))
            }
        }
    }
}
