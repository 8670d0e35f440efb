//! The chunks of a device that have a block which no replica could read. Only their primary reports them.
//!
//! Another replica keeps such a chunk as a suspect, and scrubs it as soon as it becomes the primary. So a known loss
//! follows the primary role, and a block that was rewritten meanwhile raises no alarm.

use std::{collections::BTreeMap, ops::Bound, time::Duration};

use pflex_proto::ids::{ChunkId, PgId};

use super::is_primary;
use crate::{replication::Time, store::PoolPgCount, worker::context::env::Env};

/// How often one of the reported chunks is scrubbed again: it may have been rewritten, or a replica may be back.
const RECHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The least time between the scrubs of suspects.
const SUSPECT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of chunks of each kind; tracking more would not change the alarm.
const MAX_CHUNKS: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct UnreadableChunks {
    reported: BTreeMap<ChunkId, PgId>,
    suspects: BTreeMap<ChunkId, PgId>,
    last_recheck_at: Time,
    last_rechecked: Option<ChunkId>,
}

impl UnreadableChunks {
    pub(super) fn report(&mut self, pg: PgId, chunk: ChunkId) {
        self.suspects.remove(&chunk);
        insert(&mut self.reported, pg, chunk);
    }

    pub(super) fn suspect(&mut self, pg: PgId, chunk: ChunkId) {
        insert(&mut self.suspects, pg, chunk);
    }

    pub(super) fn remove(&mut self, chunk: ChunkId) {
        self.reported.remove(&chunk);
        self.suspects.remove(&chunk);
    }

    /// Forgets a suspect that a scrub has checked, and reported if its block is still lost.
    pub(super) fn on_checked(&mut self, chunk: ChunkId) {
        self.suspects.remove(&chunk);
    }

    pub(super) fn is_reported(&self, chunk: ChunkId) -> bool {
        self.reported.contains_key(&chunk)
    }

    pub(super) fn reported(&self) -> impl Iterator<Item = ChunkId> {
        self.reported.keys().copied()
    }

    /// Returns the chunk whose turn it is to be scrubbed again, if one is due.
    pub(super) fn next_recheck(&mut self, env: &Env) -> Option<(ChunkId, PgId)> {
        let waited = env.time().since(self.last_recheck_at);
        let after_last = |chunks: &BTreeMap<ChunkId, PgId>| {
            let after = self.last_rechecked.map_or(Bound::Unbounded, Bound::Excluded);
            let in_turn = chunks.range((after, Bound::Unbounded)).chain(chunks);
            in_turn.map(|(chunk, pg)| (*chunk, *pg)).find(|(_, pg)| is_primary(env, *pg))
        };
        if waited < SUSPECT_INTERVAL {
            return None;
        }
        let mut next = after_last(&self.suspects);
        if next.is_none() && waited >= RECHECK_INTERVAL {
            next = after_last(&self.reported);
        }
        if next.is_some() || waited >= RECHECK_INTERVAL {
            self.last_recheck_at = env.time();
            self.last_rechecked = next.map(|(chunk, _)| chunk);
        }
        next
    }

    /// Follows the map. A new epoch with the same primary changes nothing, nor does a PG that the map lacks, as in a
    /// split.
    pub(super) fn on_map(&mut self, env: &Env) {
        let has_moved = |pg: &PgId| env.map.pgs.contains_key(pg) && !is_primary(env, *pg);
        for (chunk, pg) in self.reported.extract_if(.., |_, pg| has_moved(pg)) {
            insert(&mut self.suspects, pg, chunk);
        }
        let has_replica = |pg: &PgId| env.map.pgs.get(pg).is_none_or(|it| it.replicas.contains(&env.own.device));
        self.reported.retain(|chunk, _| !env.map.is_tree_deleted(chunk.vtree));
        self.suspects.retain(|chunk, pg| !env.map.is_tree_deleted(chunk.vtree) && has_replica(pg));
    }

    pub(super) fn on_pg_split(&mut self, into: PoolPgCount) {
        for (chunk, pg) in self.reported.iter_mut().chain(&mut self.suspects) {
            *pg = into.pg_of(*pg, *chunk);
        }
    }
}

fn insert(chunks: &mut BTreeMap<ChunkId, PgId>, pg: PgId, chunk: ChunkId) {
    if chunks.len() < MAX_CHUNKS {
        chunks.insert(chunk, pg);
    }
}
