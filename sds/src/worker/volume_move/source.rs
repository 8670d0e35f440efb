//! The sending side of a volume move: lists chunk stacks, reads their layers, and sends them to the target tree's
//! primaries.
//!
//! Blocks are read through the PG's replication core like client reads, so an unreadable block is first repaired from
//! another replica (safety rule S13).

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use pflex_common::frame_io::Frame;
use pflex_proto::{
    data::{BLOCK_WORDS, CopyRequest, ExecutedWrite, Pause, Refusal, RefusalCode},
    frame::FrameKind,
    ids::{ChunkId, ChunkIndex, LayerId, OperationId, PgId, VtreeId},
    layer_tree::{Tree, View},
    sizes_and_chunk_to_pg::{BLOCK_SIZE, BLOCKS_PER_CHUNK, pg_of},
};

use super::round::{CopyStep, MoveRound, NO_SPACE};
use crate::{
    checksummed_payload::Payload,
    replication::{ClientKey, ClientRead, Event, Extent, Head, Outcome, RequestId, Time},
    store::{ChunkFilter, RowError, Store, end_of_tree, views::Reads},
    worker::{
        context::env::Env,
        io::{heads::HeadLayers, requests::is_zeros},
        network::{connection_table::Connections, socket::MAX_UNSENT_BYTES},
        peers::links::Links,
        pg::table::PgTable,
        volume_move::{MoveContext, VolumeMoves},
    },
};

/// Maximum number of chunks that one volume move copies at a time.
const MAX_JOBS: usize = 64;
/// No copy step starts while all volume moves together have this many bytes or pieces in flight. Applications share the
/// disks and links, and a PG accepts 256 concurrent writes, which one step can use up if data and zeros alternate.
const MAX_BYTES: u32 = 4 << 20;
const MAX_PIECES: usize = 64;
/// The number of chunks that a volume move lists for copying per event loop iteration.
const LISTED_PER_ITERATION: usize = if cfg!(test) { 1 } else { 256 };
/// The chunk indexes that one iteration searches for chunks with the round's layers, in at most a millisecond.
const SEARCHED_PER_ITERATION: u64 = 1 << 20;
/// Timeout after which a volume move resends blocks that the target has not acknowledged.
const PIECE_TIMEOUT: Duration = Duration::from_secs(5);

/// A run of adjacent blocks of one snapshot layer that a volume move is copying.
#[derive(Clone, Copy, Debug)]
pub(super) struct Piece {
    /// The chunk, in the volume being moved, that the blocks come from.
    pub(super) stack: ChunkId,
    pub(super) deadline: Time,
    step: CopyStep,
    extent: Extent,
}

impl VolumeMoves {
    /// Copies more data in the current round of the volume move out of `tree`.
    pub(super) fn copy_more(&mut self, cx: &mut MoveContext<'_>, tree: VtreeId) {
        let Some(mut round) = self.outgoing.remove(&tree) else { return };
        if round.pgs.is_empty() {
            begin_listing(cx.env, cx.heads, cx.pgs, tree, &mut round);
        }
        round.jobs.retain(|_, job| !job.steps.is_empty());
        self.list_stacks(cx.store, &mut round);
        let zeros = self.begin_steps(cx, &mut round);
        if round.next.is_none() && round.jobs.is_empty() {
            round.done.append(&mut round.pgs);
        }
        self.outgoing.insert(tree, round);
        for request in zeros {
            self.send_piece(cx.env, cx.links, cx.connections, request, None);
        }
    }

    /// Adds jobs for the next chunks that have layers of this round. The index usually names a chunk's layers.
    fn list_stacks(&mut self, store: &mut Reads, round: &mut MoveRound) {
        let Some(from) = round.next.filter(|_| round.jobs.len() < MAX_JOBS) else { return };
        let end = ChunkId { index: ChunkIndex(from.index.0.saturating_add(SEARCHED_PER_ITERATION)), ..from };
        let mut changed = store.summaries(from..end, ChunkFilter::LayerAtLeast(round.lowest_copied()));
        let batch: Vec<_> = changed.by_ref().take(LISTED_PER_ITERATION).collect();
        let after = changed.chain(store.summaries(end..=end_of_tree(from.vtree), ChunkFilter::All)).next();
        for stack in batch.iter().filter(|stack| round.pgs.contains(&stack.pg)).collect::<Vec<_>>() {
            round.next = Some(stack.id);
            if round.jobs.len() >= MAX_JOBS {
                return;
            }
            let layers = stack.layers();
            if layers.is_none() && !round.listed_row.has_row(store, stack.id) {
                self.awaits_rows = true;
                return;
            }
            // Without the chunk's row, this round must not end.
            let Ok(layers) = layers.map_or_else(|| store.layers_of(stack.id), Ok) else { return };
            for layer in layers.into_iter().filter_map(|layer| round.copied_as(layer)).collect::<BTreeSet<_>>() {
                round.add(stack.pg, stack.id, CopyStep::Layer(layer));
            }
        }
        round.next = after.map(|stack| stack.id);
        self.has_work |= round.next.is_some();
    }

    /// Starts the next copy step of each chunk stack that is ready. Returns the runs of zeros, which need no read.
    fn begin_steps(&mut self, cx: &mut MoveContext<'_>, round: &mut MoveRound) -> Vec<RequestId> {
        let now = cx.env.time();
        let mut zeros = Vec::new();
        if (cx.env.pacer.is_paused() || now < self.paused_until) && !round.is_urgent() {
            return zeros;
        }
        let mut bytes: u32 = self.pieces.values().map(|piece| piece.extent.length).sum();
        for (stack, job) in round.jobs.iter_mut().filter(|(_, job)| job.in_flight.is_empty() && job.not_before <= now) {
            if bytes >= MAX_BYTES || self.pieces.len() >= MAX_PIECES {
                break;
            }
            let epoch = cx.pgs.get(&job.pg).and_then(|replica| replica.core.epoch());
            let (Some(step), Some(epoch)) = (job.steps.front().copied(), epoch) else { continue };
            if !job.row.has_row(cx.store, *stack) {
                self.awaits_rows = true;
                continue;
            }
            let Ok(pieces) = pieces_of(cx.store, &round.part, *stack, step) else { break };
            for (extent, view) in pieces {
                let request = cx.requests.next_id();
                job.in_flight.insert(request);
                bytes += extent.length;
                self.pieces.insert(request, Piece { stack: *stack, deadline: now.plus(PIECE_TIMEOUT), step, extent });
                let Some(view) = view else {
                    zeros.push(request);
                    continue;
                };
                let read =
                    ClientRead { request, epoch, chunk: *stack, head: Head::layered(step.layer(), view), extent };
                cx.pgs.push(job.pg, Event::Read(read));
            }
            if job.in_flight.is_empty() {
                // The volume move has nothing to copy from this snapshot layer: its blocks are hidden or were trimmed.
                job.steps.pop_front();
                self.has_work = true;
            }
        }
        zeros
    }

    /// Handles the result of reading a block run for a volume move, and sends the data to the target.
    pub(in crate::worker) fn on_piece_read(
        &mut self,
        env: &Env,
        links: &mut Links,
        connections: &mut Connections,
        request: RequestId,
        outcome: Outcome<Payload>,
    ) {
        let Some(Piece { stack, step, .. }) = self.pieces.get(&request).copied() else { return };
        match outcome {
            Outcome::Read { data } if matches!(step, CopyStep::TransferOperation(..)) && is_zeros(&data) => {
                self.send_piece(env, links, connections, request, None)
            }
            Outcome::Read { data } => self.send_piece(env, links, connections, request, Some(data)),
            Outcome::Refused(refusal) => {
                self.on_copied(env, request, Err(format!("cannot read chunk {stack}: {refusal}")))
            }
            Outcome::Written { .. } | Outcome::Flushed { .. } => {}
        }
    }

    fn send_piece(
        &mut self,
        env: &Env,
        links: &mut Links,
        connections: &mut Connections,
        request: RequestId,
        data: Option<Payload>,
    ) {
        let Some(Piece { stack, step, extent, .. }) = self.pieces.get(&request).copied() else { return };
        let Some(moving) = self.outgoing.get(&stack.vtree).map(|round| &round.moving) else { return };
        let chunk = ChunkId { vtree: moving.to_tree, layer: step.layer(), index: stack.index };
        let pg_count = env.map.pools.get(&moving.to_pool).map_or(1, |pool| pool.pg_count);
        let pg = PgId { pool: moving.to_pool, index: pg_of(chunk.vtree, chunk.index, pg_count) };
        let route = env.map.pgs.get(&pg).and_then(|config| Some((config.epoch, links.target(config.primary?)?)));
        let Some((epoch, link)) = route else {
            return self.on_copied(env, request, Err(format!("the primary of placement group {pg} is unreachable")));
        };
        let executed = match step {
            CopyStep::Layer(_) => None,
            CopyStep::TransferOperation(write, _) => Some(write),
        };
        let (checksums, payload) = data.map_or((Vec::new(), Bytes::new()), |data| (data.checksums.to_vec(), data.data));
        let copy = CopyRequest { pg, epoch, chunk, offset: extent.offset, length: extent.length, checksums, executed };
        connections.push(link, FrameKind::Copy, request.0, &copy, payload);
        // Unacknowledged blocks are resent, and would pile up if the move's target has stopped reading.
        if connections.get(link).is_some_and(|link| link.socket.unsent_bytes() > MAX_UNSENT_BYTES) {
            links.close_target(connections, link);
        }
    }

    /// Handles a target primary's reply to blocks that a volume move sent it, or its request for a pause.
    pub(in crate::worker) fn on_target_frame(&mut self, env: &Env, frame: &Frame) {
        if frame.header.kind == FrameKind::Pause
            && let Ok(Pause { milliseconds }) = frame.message()
        {
            self.paused_until = env.time().plus(Duration::from_millis(milliseconds.into()));
            self.has_work = true;
            return;
        }
        let why =
            |refusal: Refusal| if refusal.code == RefusalCode::NoSpace { NO_SPACE.to_owned() } else { refusal.why };
        let outcome = if frame.header.kind == FrameKind::WriteReply {
            Ok(())
        } else {
            Err(frame.message::<Refusal>().map_or_else(|error| error.to_string(), why))
        };
        self.on_copied(env, RequestId(frame.header.request_id), outcome);
    }

    /// Records that a volume move's block run is durable at the target, or that copying it has failed.
    pub(in crate::worker) fn on_copied(&mut self, env: &Env, request: RequestId, outcome: Result<(), String>) {
        let Some(Piece { stack, extent, .. }) = self.pieces.remove(&request) else { return };
        let now = env.time();
        if let Some(round) = self.outgoing.get_mut(&stack.vtree) {
            round.record_outcome(stack, request, outcome.map(|()| extent.length), now);
        }
        self.has_work = true;
    }
}

/// Starts listing the chunks to copy in the PGs whose primary is here and that this round has not finished.
fn begin_listing(env: &Env, heads: &HeadLayers, pgs: &PgTable, tree: VtreeId, round: &mut MoveRound) {
    let is_primary = |replica: &crate::worker::pg::replica::LocalReplica| {
        replica.core.is_serving()
            && replica.config.as_ref().is_some_and(|newest| newest.primary == Some(env.own.device))
    };
    let served = pgs.iter().filter(|(pg, replica)| is_primary(replica) && !round.done.contains(pg));
    round.pgs = served.map(|(pg, _)| *pg).filter(|_| round.moving.round > 0).collect();
    round.next = (!round.pgs.is_empty()).then_some(ChunkId { vtree: tree, ..ChunkId::default() });
    if round.moving.last && round.next.is_some() {
        list_operations(heads, pgs, tree, round);
    }
}

/// Adds steps that transfer the ids of executed writes which clients may still resend (layer rule L17).
fn list_operations(heads: &HeadLayers, pgs: &PgTable, tree: VtreeId, round: &mut MoveRound) {
    let map = heads.map();
    let tables = round.pgs.iter().filter_map(|pg| Some((*pg, pgs.get(pg)?.core.operations())));
    let tables: Vec<_> = tables.collect();
    // The id below which a client never resends applies to all PGs, and most have not seen its newest value.
    let mut low_waters: HashMap<ClientKey, OperationId> = HashMap::new();
    for (client, mark) in tables.iter().flat_map(|(_, table)| &table.low_waters) {
        low_waters.entry(*client).and_modify(|known| *known = (*known).max(*mark)).or_insert(*mark);
    }
    let closed_layer = |volume| map.trees.get(&tree)?.layers.parent(map.volumes.get(&volume)?.layers.head);
    for (pg, entry) in tables.iter().flat_map(|(pg, table)| table.entries.iter().map(move |entry| (*pg, entry))) {
        let ClientKey { sdc, volume } = entry.client;
        let low_water = low_waters.get(&entry.client).copied().unwrap_or_default();
        // The operation's record may name an earlier tree of the volume, if a previous volume move left the chunk stack
        // in the same PG.
        let stack = ChunkId { vtree: tree, ..entry.chunk };
        let is_here = pg_of(tree, stack.index, round.pg_count) == pg.index;
        if is_here
            && entry.operation >= low_water
            && round.moving.volumes.contains(&volume)
            && let Some(layer) = closed_layer(volume)
        {
            let write = ExecutedWrite { sdc, volume, operation: entry.operation, low_water };
            round.add(pg, stack, CopyStep::TransferOperation(write, layer));
        }
    }
}

/// A run of blocks with the layers to read it through, or `None` for zeros.
type BlockSource = (Extent, Option<Arc<View>>);

/// Returns the block runs of a copy step.
fn pieces_of(store: &Store, part: &Tree, stack: ChunkId, step: CopyStep) -> Result<Vec<BlockSource>, RowError> {
    Ok(match step {
        CopyStep::TransferOperation(_, layer) => {
            vec![(Extent { offset: 0, length: BLOCK_SIZE }, Some(Arc::new(part.view(layer))))]
        }
        CopyStep::Layer(layer) => {
            let Some(sums) = store.sums(stack, part)?.into_iter().find(|sums| sums.layer == layer) else {
                return Ok(Vec::new());
            };
            let view = Arc::new(part.layer_view(layer));
            let data = bitmap_to_extents(&sums.written).into_iter().map(|extent| (extent, Some(Arc::clone(&view))));
            data.chain(bitmap_to_extents(&sums.zeroed).into_iter().map(|extent| (extent, None))).collect()
        }
    })
}

impl CopyStep {
    /// Returns the snapshot layer that this step of a volume move writes in the target pool.
    const fn layer(self) -> LayerId {
        let (Self::Layer(layer) | Self::TransferOperation(_, layer)) = self;
        layer
    }
}

/// Converts a block bitmap into extents of adjacent blocks.
fn bitmap_to_extents(blocks: &[u64; BLOCK_WORDS]) -> Vec<Extent> {
    let mut runs: Vec<Extent> = Vec::new();
    for block in (0..BLOCKS_PER_CHUNK).filter(|block| blocks[*block as usize / 64] >> (block % 64) & 1 == 1) {
        let offset = block * BLOCK_SIZE;
        match runs.last_mut() {
            Some(last) if last.offset + last.length == offset => last.length += BLOCK_SIZE,
            Some(_) | None => runs.push(Extent { offset, length: BLOCK_SIZE }),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use pflex_proto::{ids::PgIndex, layer_tree::Move, pb};

    use super::*;
    use crate::worker::testing::paged_device::{PG_COUNT, POOL, PagedDevice};

    #[test]
    fn a_later_round_lists_only_the_changed_chunks_and_waits_for_their_rows() {
        let mut device = PagedDevice::new(64);
        let volume = device.create();
        let tree = VtreeId(volume.0);
        device.snapshot(volume);
        device.fill(volume, 0..100, 0);
        let first_round = device.raise_head(volume).head;
        device.fill(volume, [7, 3 * SEARCHED_PER_ITERATION].into_iter(), 1);
        // Failed barrier attempts leave layers that count as one, and that are too far apart for the index.
        (0..40).for_each(|_| _ = device.raise_head(volume));
        device.fill(volume, 50..51, 1);
        let second_round = device.raise_head(volume).head;
        device.evict_all();
        device.meta.set_manual_reads(true);

        let info = device.trees[&tree].to_message(tree, POOL, Default::default()).try_into().unwrap();
        let closed = vec![0, first_round.0, second_round.0];
        let copying = vec![second_round.0];
        let moving = Move::from(&pb::TreeMove { round: 2, closed, copying, ..Default::default() });
        let mut moves = VolumeMoves::default();
        let mut round = MoveRound::from_map(None, &info, &moving, PG_COUNT);
        round.pgs = (0..PG_COUNT).map(|index| PgId { pool: POOL, index: PgIndex(index) }).collect();
        round.next = Some(ChunkId { vtree: tree, ..ChunkId::default() });
        let reads = device.meta.chunk_reads();
        let blocking_loads = device.worker.store.stats().blocking_loads;
        while round.next.is_some() {
            moves.list_stacks(device.worker.store.narrow(), &mut round);
            if device.meta.step_read() && device.poll_store() {
                moves.on_store_progress();
            }
            assert!(std::mem::take(&mut moves.has_work) || round.next.is_none(), "the listing would stall");
        }
        let listed: Vec<_> = round.jobs.iter().map(|(chunk, job)| (chunk.index.0, job.steps.len())).collect();
        assert_eq!(listed, [(7, 1), (50, 1), (3 * SEARCHED_PER_ITERATION, 1)]);
        assert_eq!(
            (device.meta.chunk_reads(), device.worker.store.stats().blocking_loads),
            (reads + 1, blocking_loads)
        );
    }
}
