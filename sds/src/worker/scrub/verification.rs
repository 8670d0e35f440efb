//! Compares every chunk of the PGs that the leader lists as unverified.
//!
//! **Invariant:** a PG is reported only after each of its chunks was compared within one epoch. Unlike a scrub pass,
//! this never gives up on a chunk; other PGs go on meanwhile.

use std::collections::{BTreeMap, VecDeque};

use pflex_proto::{
    ids::{ChunkId, PgId},
    pb::PgRound,
};

use super::{
    ChunkCheck, MAX_QUEUED_RETRIES, Purpose,
    comparisons::{pg_of, serves},
    cursor::ScrubCursor,
};
use crate::{
    replication::{Time, erasure::CodedEvent},
    store::views::Reads,
    worker::pg::{
        coding::{coded_event, holders_of},
        table::PgTable,
    },
};

#[derive(Debug, Default)]
pub(super) struct Verification {
    /// The most urgent first.
    ordered: Vec<PgRound>,
    /// A walk outlives its order while its epoch lasts, because more urgent PGs may push it off the list.
    walks: BTreeMap<PgId, Walk>,
}

#[derive(Debug)]
struct Walk {
    round: PgRound,
    cursor: ScrubCursor,
    in_flight: Option<ChunkId>,
    /// Each with its earliest time.
    retries: VecDeque<(ChunkCheck, Time)>,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Chunks,
    /// The holders of a coded PG verify their shards.
    Shards,
    Reported,
}

impl Verification {
    pub(super) fn set_order(&mut self, ordered: Vec<PgRound>) {
        self.walks.retain(|pg, walk| match ordered.iter().find(|round| pg_of(round) == *pg) {
            Some(round) => *round == walk.round,
            None => walk.stage != Stage::Reported,
        });
        self.ordered = ordered;
    }

    /// Returns whether shards are being verified.
    pub(super) fn verifies_shards(&self) -> bool {
        self.walks.values().any(|walk| walk.stage == Stage::Shards)
    }

    /// Returns the next chunk of the most urgent PG that has one.
    pub(super) fn next(&mut self, store: &mut Reads, pgs: &PgTable, now: Time) -> Option<ChunkCheck> {
        for round in self.ordered.iter().filter(|round| serves(pgs, round)) {
            let pg = pg_of(round);
            let walk = self.walks.entry(pg).or_insert_with(|| Walk {
                round: *round,
                cursor: ScrubCursor::new(store, pg),
                in_flight: None,
                retries: VecDeque::new(),
                stage: Stage::Chunks,
            });
            let is_auditing = || pgs.get(&pg).and_then(|it| it.core.coded_status()).is_some_and(|it| it.delays_scrub);
            if let Some(position) = walk.retries.iter().position(|(_, at)| *at <= now) {
                let (check, _) = walk.retries.remove(position)?;
                walk.in_flight = Some(check.chunk);
                return Some(check);
            } else if walk.cursor.remaining() > 0 && walk.retries.len() < MAX_QUEUED_RETRIES {
                let chunk = walk.cursor.next(store)?;
                walk.in_flight = Some(chunk);
                return Some(ChunkCheck::new(pg, chunk, Purpose::Verification));
            } else if walk.stage == Stage::Shards && is_auditing() {
                return None;
            }
        }
        None
    }

    /// Ends a check. `retry` is the time of the next one if this one has compared nothing.
    pub(super) fn on_checked(&mut self, check: ChunkCheck, retry: Option<Time>) {
        if let Some(walk) = self.walks.get_mut(&check.pg).filter(|walk| walk.in_flight == Some(check.chunk)) {
            walk.in_flight = None;
            walk.retries.extend(retry.map(|at| (check, at)));
        }
    }

    /// Returns up to `most` PGs that have become complete. Runs once a tick, so a core has seen an earlier call's event.
    pub(super) fn advance(&mut self, pgs: &mut PgTable, most: usize) -> Vec<PgRound> {
        self.walks.retain(|_, walk| serves(pgs, &walk.round));
        let mut complete = Vec::new();
        for (pg, walk) in &mut self.walks {
            let has_chunks = walk.cursor.remaining() > 0 || walk.in_flight.is_some() || !walk.retries.is_empty();
            let Some(core) = pgs.get(pg).map(|replica| &replica.core).filter(|_| !has_chunks) else { continue };
            match walk.stage {
                Stage::Chunks if !holders_of(core).is_empty() => {
                    pgs.push(*pg, coded_event(CodedEvent::Audit { verify: true }));
                    walk.stage = Stage::Shards;
                }
                Stage::Shards if core.coded_status().is_none_or(|status| status.is_scrubbing) => {}
                Stage::Chunks | Stage::Shards if complete.len() < most => {
                    complete.push(walk.round);
                    walk.stage = Stage::Reported;
                }
                Stage::Chunks | Stage::Shards | Stage::Reported => {}
            }
        }
        complete
    }
}
