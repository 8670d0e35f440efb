//! Drives the copy rounds of volume moves during one leader term. Pure.
//!
//! Application IO is held during the last round, so that round starts only after a short one. Each round copies what
//! was written during the previous one, and the servers throttle a volume that is written faster than they can copy.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::{
    ids::{LogTime, VtreeId},
    layer_tree::Move,
    pb::MoveProgress,
};

use crate::{
    command::{
        Body,
        proto::{self, MoveStep},
    },
    state::State,
};

/// Copy round n of a volume move is short enough to be followed by the final one, which pauses IO, if it takes at most
/// n times this. The limit grows so that large volumes and slow disks also finish.
const SHORT_ROUND_MS: u64 = 100;
/// The longest that a volume move's last copy round or its snapshot barrier may hold IO; shorter than the clients'
/// resend timeout.
pub(super) const MAX_HOLD_MS: u64 = 4_000;
/// The limit on a volume move's copy rounds. Each round halves the remaining data, so even a petabyte needs fewer. Each
/// round keeps a layer until the move ends.
const MAX_ROUNDS: u32 = 64;

/// The current copy round of each volume move, and its start time.
#[derive(Debug, Default)]
pub struct MoveRounds(BTreeMap<VtreeId, (u32, LogTime)>);

impl MoveRounds {
    /// Returns the commands that follow from the devices' progress reports on volume moves. Each names its copy round,
    /// so repeating it is safe.
    pub fn poll(&mut self, state: &State, reports: &[&MoveProgress], now: LogTime) -> Vec<Body> {
        let before = std::mem::take(&mut self.0);
        let mut commands = Vec::new();
        for (tree, moving) in state.volumes().all_moves() {
            let to_tree_id = moving.to_tree.get();
            let round = moving.round;
            let since = before.get(&moving.to_tree).filter(|(at, _)| *at == round).map_or(now, |(_, since)| *since);
            self.0.insert(moving.to_tree, (round, since));
            // Wait while the volume move's snapshot barrier is open. If it is abandoned, its time counts towards the
            // previous copy round. That round is then too long to be followed by the final one, so the next barrier
            // pauses no IO.
            if state.volumes().barriers_of_move(moving).next().is_some() {
                continue;
            }

            let pg_count = state.pool(tree.pool).map_or(1, |pool| pool.pg_count);
            let reports =
                reports.iter().filter(|it| (it.to_tree_id, it.round, it.pg_count) == (to_tree_id, round, pg_count));
            let done: BTreeSet<u32> = reports.clone().flat_map(|report| &report.done_pgs).copied().collect();
            let full = reports.clone().find(|report| report.no_space).map(|report| report.trouble.as_str());
            let endless = (round > MAX_ROUNDS).then_some(
                "the volume is written too fast: no copy round was short enough for the switchover; move it \
                     when it is less busy",
            );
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
        // The volume move's first snapshot barrier was abandoned, so start the first copy round again.
        _ if moving.round == 0 => Some(MoveStep::NextRound),
        (true, true) => Some(MoveStep::Switch),
        (true, false) => (took_ms > MAX_HOLD_MS).then_some(MoveStep::Resume),
        (false, true) if took_ms <= SHORT_ROUND_MS * u64::from(moving.round) => Some(MoveStep::LastRound),
        (false, true) => Some(MoveStep::NextRound),
        (false, false) => None,
    }
}
