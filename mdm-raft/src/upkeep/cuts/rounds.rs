//! Moves as one leadership drives them: when a round is copied, and what comes next. Pure.
//!
//! Applications wait during the last round, so that begins only after one that was short. The next one has about as much to
//! copy as was written meanwhile, and the servers slow down a volume that writes faster than they copy.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::{
    ids::{LogTime, VtreeId},
    pb::MoveProgress,
    tree::Move,
};

use crate::{
    command::{
        Body,
        proto::{self, MoveStep},
    },
    state::State,
};

/// Round n counts as short if it takes n times this: large volumes and slow disks never reach the first limit.
const SHORT_MS: u64 = 100;
/// Applications go on when the last round, or its cut, has taken so long: before
/// their clients would send their requests again.
pub(super) const LONGEST_HOLD_MS: u64 = 4_000;
/// Rounds halve, so a petabyte takes fewer. Each keeps a layer until the move is over.
const MAX_ROUNDS: u32 = 64;

/// The round that each move is at, and since when.
#[derive(Debug, Default)]
pub struct Rounds(BTreeMap<VtreeId, (u32, LogTime)>);

impl Rounds {
    /// The commands that follow from what devices have reported. Each names its round, so it may be said again.
    pub fn look(&mut self, state: &State, reports: &[&MoveProgress], now: LogTime) -> Vec<Body> {
        let (before, mut commands) = (std::mem::take(&mut self.0), Vec::new());
        for (tree, moving) in state.all_moves() {
            let (to_tree_id, round) = (moving.to_tree.get(), moving.round);
            let since = before.get(&moving.to_tree).filter(|(at, _)| *at == round).map_or(now, |(_, since)| *since);
            self.0.insert(moving.to_tree, (round, since));
            // The time of a cut that is given up counts for the round before, so the next cut holds no IO.
            if state.cut_of_move(moving).is_some() {
                continue;
            }

            let pg_count = state.pool(tree.pool).map_or(1, |pool| pool.pg_count);
            let reports =
                reports.iter().filter(|it| (it.to_tree_id, it.round, it.pg_count) == (to_tree_id, round, pg_count));
            let done: BTreeSet<u32> = reports.clone().flat_map(|report| &report.done_pgs).copied().collect();
            let full = reports.clone().find(|report| report.no_space).map(|report| report.trouble.as_str());
            let endless = (round > MAX_ROUNDS).then_some("its last round never became short enough to switch");
            if let Some(why) = full.or(endless) {
                commands.push(Body::AbandonMove(proto::AbandonMove {
                    to_tree_id,
                    why: why.to_owned(),
                    ..Default::default()
                }));
                continue;
            }
            let is_copied = (0..pg_count).all(|pg| done.contains(&pg));
            let step = next_step(moving, is_copied, now.get().saturating_sub(since.get()));
            commands.extend(
                step.map(|step| Body::AdvanceMove(proto::AdvanceMove { to_tree_id, round, step: step.into() })),
            );
        }
        commands
    }
}

fn next_step(moving: &Move, is_copied: bool, took_ms: u64) -> Option<MoveStep> {
    match (moving.last, is_copied) {
        // Its first cut was given up.
        _ if moving.round == 0 => Some(MoveStep::NextRound),
        (true, true) => Some(MoveStep::Switch),
        (true, false) => (took_ms > LONGEST_HOLD_MS).then_some(MoveStep::Resume),
        (false, true) if took_ms <= SHORT_MS * u64::from(moving.round) => Some(MoveStep::LastRound),
        (false, true) => Some(MoveStep::NextRound),
        (false, false) => None,
    }
}
