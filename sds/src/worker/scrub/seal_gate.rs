//! A seal keeps the primary's blocks and drops all replicas. So unless the leader has said that a PG is verified and has
//! no differences, each of its chunks is compared just before it is sealed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pflex_proto::ids::{ChunkId, Epoch, PgId};

use super::{
    ChunkCheck, Purpose, RECHECK_DELAY,
    differences::{ChunkState, Differences},
};
use crate::{
    replication::Time,
    store::Store,
    worker::{context::env::Env, pg::table::PgTable},
};

/// The chunks that wait for their comparison or, after it, for the sealer.
const MAX_WAITING: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct SealGate {
    all_settled: bool,
    settled: BTreeSet<u32>,
    requested: VecDeque<(PgId, ChunkId)>,
    is_comparing: bool,
    /// Equal replicas stay so, but another epoch may have other replicas.
    equal: VecDeque<(ChunkId, Epoch)>,
    /// When a comparison in each PG last failed for a lasting reason, such as a secondary of an older release.
    failed_at: BTreeMap<PgId, Time>,
}

/// The gate as the sealer sees it.
pub(crate) struct SealPermits<'a> {
    pub(super) gate: &'a mut SealGate,
    pub(super) differences: &'a Differences,
}

/// Whether a chunk may be sealed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SealPermit {
    Granted,
    /// If its replicas are equal, [`SealPermits::next_equal`] will return it.
    Comparing,
    Refused,
}

impl SealGate {
    pub(super) fn set_order(&mut self, all_settled: bool, settled: Vec<u32>) {
        self.all_settled = all_settled;
        self.settled = settled.into_iter().collect();
    }

    pub(super) fn next(&mut self) -> Option<ChunkCheck> {
        let (pg, chunk) = self.requested.pop_front()?;
        self.is_comparing = true;
        // The sealer picks no chunk of a deleted volume, so one look is enough.
        Some(ChunkCheck { confirmed: true, ..ChunkCheck::new(pg, chunk, Purpose::Seal) })
    }

    pub(super) fn on_checked(&mut self, check: &ChunkCheck, is_equal: bool) {
        self.is_comparing = false;
        self.equal.extend(is_equal.then_some((check.chunk, check.state.epoch)));
    }

    /// Refuses a PG's chunks for a while.
    pub(super) fn back_off(&mut self, pg: PgId, now: Time) {
        self.failed_at.retain(|_, at| now.since(*at) < RECHECK_DELAY);
        self.failed_at.insert(pg, now);
        self.requested.retain(|(of, _)| *of != pg);
    }
}

impl SealPermits<'_> {
    /// Decides about a chunk, and has it compared if necessary.
    pub(crate) fn request(&mut self, env: &Env, store: &Store, pgs: &PgTable, pg: PgId, chunk: ChunkId) -> SealPermit {
        let gate = &mut *self.gate;
        let state = ChunkState::of(env, store, pgs, pg, chunk);
        match self.differences.known(chunk) {
            None if gate.all_settled || gate.settled.contains(&pg.index.0) => return SealPermit::Granted,
            Some(known) if known == state => return SealPermit::Refused,
            None | Some(_) => {}
        }
        let has_failed = gate.failed_at.get(&pg).is_some_and(|at| env.time().since(*at) < RECHECK_DELAY);
        if has_failed || !has_all_replicas(env, pg, state.epoch) {
            return SealPermit::Refused;
        }
        if !gate.requested.contains(&(pg, chunk)) {
            gate.requested.push_back((pg, chunk));
        }
        SealPermit::Comparing
    }

    /// Returns whether a chunk's replicas were found to differ.
    pub(crate) fn differs(&self, chunk: ChunkId) -> bool {
        self.differences.known(chunk).is_some()
    }

    /// Returns a chunk whose replicas are equal in that epoch, once `is_ready` accepts it.
    pub(crate) fn next_equal(&mut self, is_ready: impl FnOnce(ChunkId) -> bool) -> Option<(ChunkId, Epoch)> {
        self.gate.equal.pop_front_if(|(chunk, _)| is_ready(*chunk))
    }

    /// Returns whether the sealer must wait before it requests more.
    pub(crate) fn is_full(&self) -> bool {
        self.gate.requested.len() + self.gate.equal.len() >= MAX_WAITING
    }

    /// Returns whether seals may follow from comparisons.
    pub(crate) fn is_busy(&self) -> bool {
        self.gate.is_comparing || !self.gate.requested.is_empty() || !self.gate.equal.is_empty()
    }
}

/// A comparison sees only the replicas that are in sync.
fn has_all_replicas(env: &Env, pg: PgId, epoch: Epoch) -> bool {
    let Some((config, pool)) = env.map.pgs.get(&pg).zip(env.map.pools.get(&pg.pool)) else { return false };
    let mut replicas = config.replicas.iter().take(pool.copies as usize);
    config.epoch == epoch && replicas.all(|device| config.in_sync.iter().any(|member| member.device == *device))
}
