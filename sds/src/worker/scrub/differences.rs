//! The chunks whose replicas this primary has found to differ, and its results on their way to the leader.
//!
//! The MDMs keep the lasting record. They order each recorded chunk to be compared again and again, with an operator's
//! choice if there is one; a chunk that has not changed since its last comparison is skipped.

use std::collections::{BTreeMap, VecDeque};

use pflex_proto::{
    ids::{ChunkId, ChunkIndex, DeviceId, Epoch, LayerId, PgId, Revision, Version, VtreeId},
    pb::{ComparedChunk, Comparison, PgRound, Recheck},
};

use super::{
    ChunkCheck, Purpose,
    comparisons::{pg_of, serves},
    is_in_use,
};
use crate::{
    replication::ScrubFindings,
    store::Store,
    worker::{context::env::Env, pg::table::PgTable},
};

/// The results in one heartbeat. No comparison starts while this many are unrecorded.
const MAX_UNRECORDED: usize = 128;
/// As many as the MDMs record.
const MAX_KNOWN: usize = 65_536;

/// What a comparison depends on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct ChunkState {
    pub(super) epoch: Epoch,
    version: Option<Version>,
    /// The last change of its tree, which may have deleted the layers that differ.
    tree: Option<Revision>,
}

impl ChunkState {
    pub(super) fn of(env: &Env, store: &Store, pgs: &PgTable, pg: PgId, chunk: ChunkId) -> Self {
        Self {
            epoch: pgs.get(&pg).and_then(|replica| replica.core.epoch()).unwrap_or_default(),
            version: store.chunk(chunk).and_then(|entry| entry.version),
            tree: env.map.trees.get(&chunk.vtree).map(|tree| tree.changed),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Differences {
    known: BTreeMap<ChunkId, (PgId, ChunkState)>,
    pruned_at: Revision,
    rechecks: VecDeque<Recheck>,
    unrecorded: VecDeque<Comparison>,
    last_sequence: u64,
}

impl Differences {
    pub(super) fn set_order(&mut self, env: &Env, recorded: u64, rechecks: Vec<Recheck>) {
        self.unrecorded.retain(|comparison| comparison.sequence > recorded);
        self.rechecks = rechecks.into();
        if std::mem::replace(&mut self.pruned_at, env.map.revision) != env.map.revision {
            let is_current = |pg: &PgId, epoch| env.map.pgs.get(pg).is_some_and(|config| config.epoch <= epoch);
            self.known.retain(|chunk, (pg, state)| is_current(pg, state.epoch) && is_in_use(env, *chunk));
        }
    }

    pub(super) const fn unrecorded(&self) -> &VecDeque<Comparison> {
        &self.unrecorded
    }

    /// Returns how many more results can be reported.
    pub(super) fn room(&self) -> usize {
        MAX_UNRECORDED.saturating_sub(self.unrecorded.len())
    }

    /// Returns the chunk's state when its replicas were last found to differ.
    pub(super) fn known(&self, chunk: ChunkId) -> Option<ChunkState> {
        self.known.get(&chunk).map(|(_, state)| *state)
    }

    pub(super) fn next(&mut self, env: &Env, store: &Store, pgs: &PgTable) -> Option<ChunkCheck> {
        while let Some(Recheck { pg, vtree_id, index, keep_device_id }) = self.rechecks.pop_front() {
            let Some(pg) = pg.filter(|round| serves(pgs, round)).as_ref().map(pg_of) else { continue };
            let chunk = ChunkId { vtree: VtreeId(vtree_id), layer: LayerId(0), index: ChunkIndex(index) };
            let keep = (keep_device_id != 0).then_some(DeviceId(keep_device_id));
            let is_unchanged = self.known(chunk) == Some(ChunkState::of(env, store, pgs, pg, chunk));
            let mut reported = self.unrecorded.iter().flat_map(|comparison| &comparison.chunk);
            if (keep.is_some() || !is_unchanged) && !reported.any(|it| (it.vtree_id, it.index) == (vtree_id, index)) {
                return Some(ChunkCheck { confirmed: true, ..ChunkCheck::new(pg, chunk, Purpose::Recheck(keep)) });
            }
        }
        None
    }

    /// Has a chunk compared next, after the chosen replica was copied.
    pub(super) fn confirm(&mut self, check: &ChunkCheck) {
        self.known.remove(&check.chunk);
        let ChunkId { vtree, index, .. } = check.chunk;
        self.rechecks.push_front(Recheck {
            pg: Some(round_of(check)),
            vtree_id: vtree.0,
            index: index.0,
            keep_device_id: 0,
        });
    }

    /// Notes a check's result, and returns whether it is a difference that was not known.
    pub(super) fn record(&mut self, env: &Env, check: &ChunkCheck, found: &ScrubFindings) -> bool {
        let differs = found.differing > 0;
        if !differs && !found.is_compared {
            return false;
        }
        let was_known = self.known.remove(&check.chunk).is_some() || matches!(check.purpose, Purpose::Recheck(_));
        if differs && self.known.len() < MAX_KNOWN {
            self.known.insert(check.chunk, (check.pg, check.state));
        }
        // Before content checks the MDMs record nothing, and the verification finds the chunk again. It orders nothing
        // until they have begun, although this device's map may not show that yet.
        let is_recorded =
            env.map.content_checks || matches!(check.purpose, Purpose::Verification | Purpose::Recheck(_));
        if (differs || was_known) && is_recorded {
            let ChunkId { vtree, index, .. } = check.chunk;
            let blocks = if differs { found.differing_blocks.words().into() } else { Vec::new() };
            self.report(round_of(check), Some(ComparedChunk { vtree_id: vtree.0, index: index.0, differs, blocks }));
        }
        differs && !was_known
    }

    /// Queues a result. Without a chunk, it says that the whole PG was compared.
    pub(super) fn report(&mut self, pg: PgRound, chunk: Option<ComparedChunk>) {
        self.last_sequence += 1;
        self.unrecorded.push_back(Comparison { sequence: self.last_sequence, pg: Some(pg), chunk });
    }
}

const fn round_of(check: &ChunkCheck) -> PgRound {
    PgRound { pool_id: check.pg.pool.0, index: check.pg.index.0, epoch: check.state.epoch.0, round: 0 }
}
