//! Cuts as one leadership drives them: each open one has an attempt, or waits for the next. Pure: state, answers of
//! servers and log time come in, orders to servers and commands to propose go out.
//!
//! A leader drives only attempts that began while it led. What it finds open it begins anew, so no two leaders ever
//! drive one attempt.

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

/// Between the first two attempts. It doubles with each.
const FIRST_PAUSE_MS: u64 = 100;
const LONGEST_PAUSE_MS: u64 = 2_000;
/// Nobody waits longer for a snapshot: what keeps it from being taken needs a person.
const GIVE_UP_MS: u64 = 30_000;
/// Gates open by themselves after 40 ms. Who has not answered by now was not closed with the others.
const CLOSE_WITHIN_MS: u64 = 200;
/// A server that does not answer for 3 s is lost, and its groups get other primaries, which ends the attempt. Disks may
/// be slow.
const STEP_WITHIN_MS: u64 = 10_000;

/// What follows from a look.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Todo {
    /// To servers.
    pub orders: Vec<(AttemptId, Order)>,
    /// To the log.
    pub commands: Vec<Body>,
}

#[derive(Debug)]
enum Driven {
    /// Under way, at this step since then.
    Runs(Box<Cutting>, Step, LogTime),
    /// Over. The next one begins then.
    Rests { attempt: u32, why: String, until: LogTime },
    /// Over, and another one would fare no better.
    Hopeless { attempt: u32, why: String },
}

/// See the module.
#[derive(Debug, Default)]
pub struct Cuts(BTreeMap<CutId, Driven>);

impl Cuts {
    /// Looks at the state: begins attempts that are new, ends those that are over, and gives up what has failed for
    /// long. `leads_since` is the first revision of this leadership. Each command says which attempt it is about, so it
    /// may be said again.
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

    /// What follows from the answer of a server to an attempt. One that is over needs none.
    pub fn hear(&mut self, id: AttemptId, heard: Heard) -> Vec<(AttemptId, Order)> {
        match self.0.get_mut(&id.cut) {
            Some(Driven::Runs(cutting, ..)) if cutting.id() == id => {
                cutting.hear(heard).into_iter().map(|order| (id, order)).collect()
            }
            Some(Driven::Runs(..) | Driven::Rests { .. } | Driven::Hopeless { .. }) | None => Vec::new(),
        }
    }

    /// The orders that have no answer yet, to be said again on a new connection.
    pub fn unanswered(&self) -> Vec<(AttemptId, Order)> {
        let running = self.0.values().filter_map(|driven| match driven {
            Driven::Runs(cutting, ..) => Some(cutting),
            Driven::Rests { .. } | Driven::Hopeless { .. } => None,
        });
        running.flat_map(|cutting| cutting.orders().into_iter().map(|order| (cutting.id(), order))).collect()
    }

    /// An attempt has found that its cut must not be made: a shrink would cut off data (S16).
    pub fn give_up(&mut self, id: AttemptId, why: String) {
        if let Some(driven) = self.0.get_mut(&id.cut).filter(|driven| driven.attempt() == id.attempt) {
            *driven = Driven::Hopeless { attempt: id.attempt, why };
        }
    }

    /// The log has refused a command about an attempt: there is no room for a layer, or the attempt became void a
    /// moment ago. It is over, and the next one may fare better.
    pub fn refused(&mut self, id: AttemptId, why: String, now: LogTime) {
        if let Some(driven) = self.0.get_mut(&id.cut).filter(|driven| driven.attempt() == id.attempt) {
            *driven = Driven::rests(id.attempt, why, now);
        }
    }
}

fn begin(cut: &Cut, state: &State, leads_since: Revision, now: LogTime, todo: &mut Todo) -> Driven {
    if cut.since < leads_since {
        // Its orders may still be on their way, and nobody knows what was answered.
        let why = "the MDM that led it does not lead any more".to_owned();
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

    /// What became of it since the last look.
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
            return Some(Body::AbandonCut(proto::AbandonCut { cut_id, why: "it holds IO for too long".to_owned() }));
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
