//! Checks the nodes' answers to ranged queries at any moment of a simulation: a covered chunk that is not listed must
//! be zeros, or unchanged, both in the clients' model and by the store's exact answer for that chunk.

use pflex_proto::{
    auth::io_token::Token,
    data::{BLOCK_WORDS, CandidatesReply, CandidatesRequest, IoHeader},
    ids::{ChunkId, ChunkIndex, Epoch, LogTime, SessionId, VolumeId},
    sizes_and_chunk_to_pg::{CHUNK_SIZE, pg_of},
};

use super::{
    Bug, CheckResult, World,
    clients::{CELLS, SDC, offset_of},
};
use crate::{
    io_authorization::{Authorization, IoIntent, test_authorization},
    worker::{
        event_loop::Worker,
        io::{admission::check_comparable, candidate_query::find_candidates},
    },
};

impl World {
    /// Queries one volume at `node` for data, and for changes since each snapshot.
    pub(super) fn check_ranged_queries(&mut self, node: usize) -> CheckResult {
        let volumes: Vec<_> = self.leader.volumes.keys().copied().collect();
        let volume = volumes[self.step as usize / 7 % volumes.len()];
        for since in volumes.iter().copied().map(Some).chain([None]) {
            let worker = &mut self.nodes.all[node].worker;
            let Some((first, reply)) = query(worker, volume, since, 1 + self.step as u32 / 8 % 3) else { continue };
            let base = since.map_or([0; CELLS], |since| self.clients.content(since));
            // A reply says nothing of blocks beyond the size in the newest map, whose shrink may not be in force yet.
            let size = worker.env.map.volumes[&volume].size.0;
            for (cell, expected) in base.into_iter().enumerate().filter(|(cell, _)| offset_of(*cell) < size) {
                let chunk = ChunkId { index: ChunkIndex(offset_of(cell) / u64::from(CHUNK_SIZE)), ..first };
                let is_covered = chunk.index < reply.end
                    && (reply.pgs.contains(&pg_of(chunk.vtree, chunk.index, reply.pg_count))
                        || self.bug == Some(Bug::QueryCoversAllPgs));
                if !is_covered || reply.chunks.contains(&chunk.index) {
                    continue;
                }
                if !self.clients.may_read(volume, cell, expected) || differs(worker, chunk, volume, since) {
                    return Err(format!("block {cell} of volume {volume} since {since:?} is missing from {reply:?}"));
                }
            }
        }
        Ok(())
    }
}

/// Does what `ClientIo::on_frame` does, without a session. Returns the first chunk and the reply, unless refused.
fn query(worker: &mut Worker, id: VolumeId, since: Option<VolumeId>, limit: u32) -> Option<(ChunkId, CandidatesReply)> {
    let Worker { env, store, pgs, heads, .. } = worker;
    let volume = env.map.volumes.get(&id)?;
    let chunk = ChunkId { vtree: volume.vtree, layer: volume.layer, index: ChunkIndex(0) };
    let session = SessionId(1);
    let pg = env.map.pg_of(volume, chunk.index)?;
    let io = IoHeader { session, session_sequence: 1, volume: id, pg, epoch: Epoch(1), chunk, offset: 0, length: 1 };
    let token = Token { sdc: SDC, volume: id, expires: LogTime(u64::MAX), ..test_authorization().token().clone() };
    let cluster = token.cluster;
    let process = token.process;
    let now = env.auth_context();
    let authorization = Authorization::new(token, cluster, SDC, process, id, now).ok()?;
    authorization.check_io(&io, IoIntent::Read, now).ok()?;
    since.map_or(Ok(()), |since| check_comparable(env, heads, &io, since)).ok()?;
    let request = CandidatesRequest { io, end: ChunkIndex(u64::MAX), since, limit };
    let loads = store.stats().cache_misses;
    let reply = find_candidates(env, store, pgs, heads, &request, &authorization).unwrap();
    assert_eq!(store.stats().cache_misses, loads, "a ranged query reads no row");
    assert!(reply.chunks.len() <= limit as usize && (reply.pgs.is_empty() || reply.end > chunk.index), "{reply:?}");
    Some((chunk, reply))
}

/// Whether the per-chunk request would report any block. `false` for a volume without snapshots, which has no view.
fn differs(worker: &mut Worker, chunk: ChunkId, volume: VolumeId, since: Option<VolumeId>) -> bool {
    let base = since.and_then(|since| worker.heads.view(since)).unwrap_or_default();
    let view = worker.heads.view(volume);
    let stack = worker.store.stack(chunk).unwrap();
    view.zip(stack).is_some_and(|(view, stack)| stack.differences(&view, &base) != [0; BLOCK_WORDS])
}
