//! Drives snapshot barriers during one leader term: each open barrier has a running attempt or waits for a retry. Pure:
//! the inputs are the state, server replies and log time; the outputs are orders to servers and commands to propose.
//!
//! A leader drives only attempts that started in its own term, and retries any that it inherits, so no two leaders
//! drive the same attempt.

mod attempt;
mod rounds;

use std::collections::BTreeMap;

use pflex_proto::ids::{LogTime, Revision};

pub use attempt::{AttemptId, Cutting, Heard, Order, Step, Verdict};
pub use rounds::Rounds;

use crate::{
    command::{Body, proto},
    state::{
        State,
        model::{Cut, CutId, Purpose},
    },
};

/// The pause after the first failed attempt. It doubles with each further one.
const FIRST_PAUSE_MS: u64 = 100;
const LONGEST_PAUSE_MS: u64 = 2_000;
/// A barrier that still fails after this long is abandoned; the cause needs an operator.
const GIVE_UP_MS: u64 = 30_000;
/// The timeout of the closing phase. Gates reopen by themselves after 40 ms, so a later reply is useless.
const CLOSE_WITHIN_MS: u64 = 200;
/// The timeout of the other phases, which allows for slow disks. A silent server ends the attempt sooner: after 3 s it
/// is declared down and its PGs fail over.
const STEP_WITHIN_MS: u64 = 10_000;

/// The actions that result from one poll.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Todo {
    /// Orders to send to servers.
    pub orders: Vec<(AttemptId, Order)>,
    /// Commands to propose.
    pub commands: Vec<Body>,
}

#[derive(Debug)]
enum Driven {
    /// An attempt is running, and has been in this phase since this time.
    Runs(Box<Cutting>, Step, LogTime),
    /// The attempt failed; the next one starts at `until`.
    Rests { attempt: u32, why: String, until: LogTime },
    /// The attempt failed, and a retry would fail too.
    Hopeless { attempt: u32, why: String },
}

/// The progress of each open barrier.
#[derive(Debug, Default)]
pub struct Cuts(BTreeMap<CutId, Driven>);

impl Cuts {
    /// Starts new attempts, ends finished ones, and abandons barriers that keep failing. `leads_since` is the first
    /// revision of this leader term. The returned commands are safe to repeat.
    pub fn look(&mut self, state: &State, leads_since: Revision, now: LogTime) -> Todo {
        self.0.retain(|id, _| state.cut(*id).is_some());
        let mut todo = Todo::default();
        for cut in state.all_cuts() {
            let known = self.0.remove(&cut.id).filter(|driven| driven.attempt() == cut.attempt);
            let driven = known.unwrap_or_else(|| begin(cut, state, leads_since, now, &mut todo));
            let driven = driven.after(cut, now);
            todo.commands.extend(driven.command(cut, now));
            self.0.insert(cut.id, driven);
        }
        todo
    }

    /// Passes a server's reply to its attempt and returns the resulting orders. Ignores replies to ended attempts.
    pub fn hear(&mut self, id: AttemptId, heard: Heard) -> Vec<(AttemptId, Order)> {
        match self.0.get_mut(&id.cut) {
            Some(Driven::Runs(cutting, ..)) if cutting.id() == id => {
                cutting.hear(heard).into_iter().map(|order| (id, order)).collect()
            }
            Some(Driven::Runs(..) | Driven::Rests { .. } | Driven::Hopeless { .. }) | None => Vec::new(),
        }
    }

    /// Returns the unanswered orders, to resend after a reconnect.
    pub fn unanswered(&self) -> Vec<(AttemptId, Order)> {
        let running = self.0.values().filter_map(|driven| match driven {
            Driven::Runs(cutting, ..) => Some(cutting),
            Driven::Rests { .. } | Driven::Hopeless { .. } => None,
        });
        running.flat_map(|cutting| cutting.orders().into_iter().map(|order| (cutting.id(), order))).collect()
    }

    /// Fails the barrier without a retry, for example because a shrink would discard data (S16).
    pub fn give_up(&mut self, id: AttemptId, why: String) {
        if let Some(driven) = self.0.get_mut(&id.cut).filter(|driven| driven.attempt() == id.attempt) {
            *driven = Driven::Hopeless { attempt: id.attempt, why };
        }
    }

    /// Schedules a retry after the state machine rejected a command for this attempt, for example because the attempt
    /// had just been voided.
    pub fn refused(&mut self, id: AttemptId, why: String, now: LogTime) {
        if let Some(driven) = self.0.get_mut(&id.cut).filter(|driven| driven.attempt() == id.attempt) {
            *driven = Driven::rests(id.attempt, why, now);
        }
    }
}

fn begin(cut: &Cut, state: &State, leads_since: Revision, now: LogTime, todo: &mut Todo) -> Driven {
    if cut.since < leads_since {
        // The previous leader's orders may still be in flight, and the replies to them are unknown.
        let why = "the MDM leader changed during the attempt".to_owned();
        return Driven::Rests { attempt: cut.attempt, why, until: now };
    }
    let cutting = Cutting::begin(cut, state);
    todo.orders.extend(cutting.orders().into_iter().map(|order| (cutting.id(), order)));
    Driven::Runs(Box::new(cutting), Step::Preparing, now)
}

impl Driven {
    fn rests(attempt: u32, why: String, now: LogTime) -> Self {
        let doubled = FIRST_PAUSE_MS << attempt.saturating_sub(1).min(10);
        Self::Rests { attempt, why, until: LogTime(now.get() + doubled.min(LONGEST_PAUSE_MS)) }
    }

    fn attempt(&self) -> u32 {
        match self {
            Self::Runs(cutting, ..) => cutting.id().attempt,
            Self::Rests { attempt, .. } | Self::Hopeless { attempt, .. } => *attempt,
        }
    }

    /// Applies timeouts and failures since the last poll.
    fn after(self, cut: &Cut, now: LogTime) -> Self {
        let Self::Runs(mut cutting, step, since) = self else { return self };
        let since = if cutting.step() == step { since } else { now };
        let within = if cutting.step() == Step::Closing { CLOSE_WITHIN_MS } else { STEP_WITHIN_MS };
        if now.get().saturating_sub(since.get()) > within && cutting.verdict().is_none() {
            cutting.hear(Heard::Late);
        }
        let failed = match cutting.verdict() {
            Some(Verdict::Failed(why)) => Some(why),
            Some(Verdict::Good) | None => cut.void.clone(),
        };
        match failed {
            Some(why) => Self::rests(cut.attempt, why, now),
            None => {
                let step = cutting.step();
                Self::Runs(cutting, step, since)
            }
        }
    }

    fn command(&self, cut: &Cut, now: LogTime) -> Option<Body> {
        let (cut_id, attempt) = (cut.id.0, cut.attempt);
        if cut.purpose == (Purpose::Move { last: true })
            && now.get().saturating_sub(cut.begun.get()) > rounds::LONGEST_HOLD_MS
        {
            return Some(Body::AbandonCut(proto::AbandonCut {
                cut_id,
                why: "the final switchover paused IO for too long".to_owned(),
            }));
        }
        match self {
            Self::Runs(cutting, ..) => {
                (cutting.verdict() == Some(Verdict::Good)).then_some(Body::EndCut(proto::EndCut { cut_id, attempt }))
            }
            Self::Rests { why, .. } if now.get().saturating_sub(cut.begun.get()) >= GIVE_UP_MS => {
                Some(Body::AbandonCut(proto::AbandonCut { cut_id, why: why.clone() }))
            }
            Self::Hopeless { why, .. } => Some(Body::AbandonCut(proto::AbandonCut { cut_id, why: why.clone() })),
            Self::Rests { until, .. } => (now >= *until).then_some(Body::RetryCut(proto::RetryCut { cut_id, attempt })),
        }
    }
}
