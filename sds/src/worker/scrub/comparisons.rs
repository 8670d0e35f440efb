//! The comparisons beside a scrub pass: the verification of PGs, the chunks that differ, and those about to be sealed.

use pflex_proto::{
    ids::{Epoch, PgId, PgIndex, PoolId},
    pb::{ComparisonOrder, PgRound},
};

use super::{
    ChunkCheck, Pace, Purpose, RECHECK_DELAY, RETRY_DELAY,
    differences::Differences,
    seal_gate::{SealGate, SealPermits},
    verification::Verification,
};
use crate::{
    replication::{ScrubOutcome, Time},
    store::views::Reads,
    worker::{context::env::Env, pg::table::PgTable},
};

#[derive(Debug, Default)]
pub(crate) struct Comparisons {
    pub(super) bytes_per_second: u64,
    pub(super) pace: Pace,
    pub(super) verification: Verification,
    pub(super) differences: Differences,
    pub(super) seal_gate: SealGate,
}

impl Comparisons {
    pub(in crate::worker) fn set_order(&mut self, env: &Env, order: ComparisonOrder) {
        self.bytes_per_second = order.bytes_per_second;
        self.verification.set_order(order.unverified);
        self.differences.set_order(env, order.recorded, order.rechecks);
        self.seal_gate.set_order(order.all_settled, order.settled_pgs);
    }

    pub(crate) const fn seal_permits(&mut self) -> SealPermits<'_> {
        SealPermits { gate: &mut self.seal_gate, differences: &self.differences }
    }

    /// Returns the next check that the leader has ordered.
    pub(super) fn next(&mut self, env: &Env, store: &mut Reads, pgs: &PgTable, now: Time) -> Option<ChunkCheck> {
        self.differences.next(env, store, pgs).or_else(|| self.verification.next(store, pgs, now))
    }

    pub(super) fn tick(&mut self, pgs: &mut PgTable) {
        self.pace.started_in_tick = 0;
        for round in self.verification.advance(pgs, self.differences.room()) {
            self.differences.report(round, None);
        }
    }

    /// Follows up a check that is no part of a pass. `outcome` is `None` if the chunk is gone.
    pub(super) fn on_checked(&mut self, env: &Env, check: ChunkCheck, outcome: Option<ScrubOutcome>) {
        let now = env.time();
        let found = match outcome {
            Some(ScrubOutcome::Checked(found)) => Some(found).filter(|found| found.is_compared),
            Some(ScrubOutcome::Busy | ScrubOutcome::Suspect | ScrubOutcome::Interrupted) | None => None,
        };
        let is_suspect = matches!(outcome, Some(ScrubOutcome::Suspect));
        let is_busy = matches!(outcome, Some(ScrubOutcome::Busy));
        match check.purpose {
            Purpose::Verification => {
                let is_over = found.is_some() || outcome.is_none() || env.map.is_tree_deleted(check.chunk.vtree);
                let retry = (!is_over).then(|| now.plus(if is_busy { RETRY_DELAY } else { RECHECK_DELAY }));
                self.verification.on_checked(ChunkCheck { confirmed: check.confirmed || is_suspect, ..check }, retry);
            }
            Purpose::Recheck(Some(_)) if is_suspect => self.differences.confirm(&check),
            Purpose::Seal => {
                self.seal_gate.on_checked(&check, found.is_some_and(|found| found.differing == 0));
                if found.is_none() && outcome.is_some() && !is_busy {
                    self.seal_gate.back_off(check.pg, now);
                }
            }
            // The leader repeats its order.
            Purpose::Recheck(_) | Purpose::Pass => {}
        }
    }
}

pub(super) const fn pg_of(round: &PgRound) -> PgId {
    PgId { pool: PoolId(round.pool_id), index: PgIndex(round.index) }
}

/// Returns whether this device serves the PG in the epoch of an order.
pub(super) fn serves(pgs: &PgTable, round: &PgRound) -> bool {
    pgs.get(&pg_of(round)).is_some_and(|it| it.core.is_serving() && it.core.epoch() == Some(Epoch(round.epoch)))
}
