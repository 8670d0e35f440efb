//! This device's progress in one round of a volume move: which PGs are done, which chunk stacks are in flight, and how
//! much the volume's clients may write meanwhile. Pure.
//!
//! **Invariant:** the steps of a chunk stack run sequentially, lowest layer first. The target tree records zeros only
//! over data, so zeros that arrived before the data that they hide would be lost.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use pflex_common::map::TreeInfo;
use pflex_proto::{
    data::{ExecutedWrite, IoHeader},
    ids::{ChunkId, LayerId, PgId},
    layer_tree::{LayerResolution, Move, Tree},
    pb::MoveProgress,
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};

use crate::{
    replication::{RequestId, Time},
    worker::pacing::row_queue::RowQueue,
};

/// From this round of a volume move on, clients may write at most half as much as is copied, so that each round is
/// shorter than the last.
const FIRST_THROTTLED_ROUND: u32 = 3;
/// Initial delay before a volume move retries a failed copy step. It doubles with each failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_DOUBLINGS: u32 = 6;
/// Consecutive failures of a copy step after which the volume move is reported as stuck; a failover causes fewer.
const FAILURES_UNTIL_STUCK: u32 = 5;
/// The error for which the MDM leader cancels a move, because the target pool's other volumes need the space.
pub(super) const NO_SPACE: &str = "the target pool is out of space";

/// The state of one copy round of a volume move out of this device's pool.
#[derive(Debug)]
pub(super) struct MoveRound {
    pub(super) moving: Move,
    /// The snapshot layers of the source volume that the move copies.
    pub(super) part: Tree,
    pub(super) pg_count: u32,
    pub(super) done: BTreeSet<PgId>,
    /// The PGs whose chunks this round of the volume move is listing and copying.
    pub(super) pgs: BTreeSet<PgId>,
    /// The chunk at which a volume move continues listing the chunks to copy; `None` once it has listed all.
    pub(super) next: Option<ChunkId>,
    /// The row that the listing waits for.
    pub(super) listed_row: RowQueue,
    pub(super) jobs: BTreeMap<ChunkId, CopyJob>,
    copied_bytes: u64,
    /// `copied_bytes` as of the last tick, so that the MDM leader is not notified of every block run copied.
    reported_bytes: u64,
    /// Bytes that clients may write to the volume being moved before they are throttled.
    credit_bytes: i64,
}

/// What a volume move still has to copy of one chunk and its snapshot layers.
#[derive(Debug, Default)]
pub(super) struct CopyJob {
    pub(super) pg: PgId,
    pub(super) steps: VecDeque<CopyStep>,
    /// The in-flight requests of the volume move's current step in copying this chunk.
    pub(super) in_flight: BTreeSet<RequestId>,
    /// The chunk's row while the next step waits for it.
    pub(super) row: RowQueue,
    pub(super) not_before: Time,
    has_failed: bool,
    failures: u32,
    last_error: String,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum CopyStep {
    /// A step of a volume move that copies one snapshot layer of a chunk.
    Layer(LayerId),
    /// Transfers the id of an executed write to the moved volume, so that a resend is still detected (layer rule L17).
    /// Such ids travel only with writes, so this rewrites one block of the volume's last closed layer with the content
    /// that the volume already sees there.
    TransferOperation(ExecutedWrite, LayerId),
}

impl MoveRound {
    /// Returns the volume move round that a newer map describes, with the progress of `before` if it is the same.
    pub(super) fn from_map(before: Option<Self>, tree: &TreeInfo, moving: &Move, pg_count: u32) -> Self {
        let copied_bytes = match before.filter(|before| before.moving.to_tree == moving.to_tree) {
            Some(same) if (same.moving.round, same.pg_count) == (moving.round, pg_count) => {
                return Self { moving: moving.clone(), ..same };
            }
            Some(earlier) => earlier.copied_bytes,
            None => 0,
        };
        Self {
            moving: moving.clone(),
            part: moving.copied_part(&tree.layers),
            pg_count,
            done: BTreeSet::new(),
            pgs: BTreeSet::new(),
            next: None,
            listed_row: RowQueue::default(),
            jobs: BTreeMap::new(),
            copied_bytes,
            reported_bytes: copied_bytes,
            credit_bytes: 0,
        }
    }

    /// Returns the live layer that `layer` resolves to, if this round copies that layer.
    pub(super) fn copied_as(&self, layer: LayerId) -> Option<LayerId> {
        match self.part.resolve(layer) {
            LayerResolution::Live(live) => self.moving.copying.contains(&live).then_some(live),
            LayerResolution::Unreferenced | LayerResolution::Newer => None,
        }
    }

    /// Returns the lowest layer that this round copies, including retired layers that resolve to a copied one.
    pub(super) fn lowest_copied(&self) -> LayerId {
        let retired = self.part.retired.iter().map(|range| range.first);
        let copied = retired.filter(|first| self.copied_as(*first).is_some());
        copied.chain(self.moving.copying.iter().copied()).min().unwrap_or_default()
    }

    /// Returns whether the volume's clients wait for this round, so that pausing it would not help them.
    pub(super) fn is_urgent(&self) -> bool {
        self.moving.last || self.moving.round >= FIRST_THROTTLED_ROUND
    }

    pub(super) fn add(&mut self, pg: PgId, stack: ChunkId, step: CopyStep) {
        self.jobs.entry(stack).or_insert_with(|| CopyJob { pg, ..CopyJob::default() }).steps.push_back(step);
    }

    pub(super) fn is_in_flight(&self, stack: ChunkId, request: RequestId) -> bool {
        self.jobs.get(&stack).is_some_and(|job| job.in_flight.contains(&request))
    }

    /// Records the outcome of copying one block run: the number of bytes now durable at the target, or an error, which
    /// repeats the whole step.
    pub(super) fn record_outcome(
        &mut self,
        stack: ChunkId,
        request: RequestId,
        outcome: Result<u32, String>,
        now: Time,
    ) {
        let Some(job) = self.jobs.get_mut(&stack).filter(|job| job.in_flight.contains(&request)) else { return };
        job.in_flight.remove(&request);
        match outcome {
            Ok(bytes) => {
                self.copied_bytes += u64::from(bytes);
                self.credit_bytes += i64::from(bytes / 2);
            }
            Err(why) => (job.has_failed, job.last_error) = (true, why),
        }
        if !job.in_flight.is_empty() {
            return;
        }
        if std::mem::take(&mut job.has_failed) {
            job.not_before = now.plus(INITIAL_BACKOFF * (1 << job.failures.min(MAX_DOUBLINGS)));
            job.failures = job.failures.saturating_add(1);
        } else {
            job.steps.pop_front();
            job.failures = 0;
        }
    }

    pub(super) fn abandon_pg(&mut self, pg: PgId) {
        if self.pgs.remove(&pg) {
            self.jobs.retain(|_, job| job.pg != pg);
        }
    }

    pub(super) fn tick(&mut self) {
        self.reported_bytes = self.copied_bytes;
        // However slowly the volume move copies, one throttled client write passes per tick.
        self.credit_bytes = self.credit_bytes.max(1);
    }

    pub(super) const fn throttles_writes(&self) -> bool {
        self.moving.round >= FIRST_THROTTLED_ROUND && !self.moving.last
    }

    /// Takes credit for a client write; returns `false` if the write must wait. A move with failing steps does not
    /// throttle clients.
    pub(super) fn admits_write(&mut self, io: &IoHeader) -> bool {
        let is_copying = !self.jobs.is_empty() && self.jobs.values().all(|job| job.failures == 0);
        if !self.throttles_writes() || !is_copying || !self.moving.volumes.contains(&io.volume) {
            return true;
        }
        let has_credit = self.credit_bytes > 0;
        if has_credit {
            self.credit_bytes -= i64::from(io.length.max(BLOCK_SIZE));
        }
        has_credit
    }

    pub(super) fn progress(&self) -> MoveProgress {
        let stuck = self.jobs.values().find(|job| job.failures >= FAILURES_UNTIL_STUCK);
        MoveProgress {
            to_tree_id: self.moving.to_tree.0,
            round: self.moving.round,
            pg_count: self.pg_count,
            done_pgs: self.done.iter().map(|pg| pg.index.0).collect(),
            copied_bytes: self.reported_bytes,
            no_space: stuck.is_some_and(|job| job.last_error == NO_SPACE),
            trouble: stuck.map(|job| job.last_error.clone()).unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::{
        ids::{PoolId, Revision, VtreeId},
        pb,
    };

    use super::*;
    use crate::worker::io::heads::tests::io;

    #[test]
    fn a_late_round_lets_clients_write_half_of_what_it_copies_unless_it_is_stuck() {
        let tree = TreeInfo::try_from(Tree::new().to_message(VtreeId(1), PoolId(1), Revision(1))).unwrap();
        let moving =
            Move::from(&pb::TreeMove { volume_ids: vec![1], round: FIRST_THROTTLED_ROUND, ..Default::default() });
        let mut round = MoveRound::from_map(None, &tree, &moving, 1);
        let stack = io(0).chunk;
        let mut writes_after = |outcome| {
            round.add(PgId::default(), stack, CopyStep::Layer(LayerId(0)));
            round.jobs.get_mut(&stack).unwrap().in_flight.insert(RequestId(1));
            round.record_outcome(stack, RequestId(1), outcome, Time(0));
            (0..100).filter(|_| round.admits_write(&io(0))).count()
        };
        assert_eq!(writes_after(Ok(20 * BLOCK_SIZE)), 10);
        assert_eq!(writes_after(Err("no answer".to_owned())), 100);
    }
}
