//! Submits the changes that the replication cores order to the store, and tracks their tickets.

use std::sync::{Arc, atomic::Ordering};

use pflex_proto::{
    ids::{ChunkId, LayerId, PgId, Sequence, Version},
    layer_tree::View,
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};

use crate::{
    checksummed_payload::Payload,
    replication::{self, ChunkDelta, ClientKey, EffectTicket, Event, Extent, LiveLayer, WriteKind},
    store::{self, Lane, views::Changes},
    worker::{
        context::env::Env,
        disk::{
            conversions::{block_run_to_store_run, to_store_client, to_store_coded, to_store_operation, to_store_run},
            deltas::{delta_to_changes, find_stored_block},
        },
        gc::stale_replicas::StaleReplicaGc,
        pg::{journal_spans::JournalSpans, table::PgTable},
        scrub::ScrubScheduler,
        snapshot::merger::LayerMerger,
    },
};

/// The reason why the store did not accept a change.
struct ChangeError {
    no_space: bool,
    error: Box<dyn std::error::Error>,
}

impl From<&'static str> for ChangeError {
    fn from(why: &'static str) -> Self {
        Self { no_space: false, error: why.into() }
    }
}

/// Executes the store changes that the PGs' state machines request. Borrowed for one change.
pub(crate) struct StoreWriter<'a> {
    pub(crate) env: &'a Env,
    pub(crate) merger: &'a LayerMerger,
    pub(crate) stale_replicas: &'a StaleReplicaGc,
    pub(crate) store: &'a mut Changes,
    pub(crate) pgs: &'a mut PgTable,
}

impl StoreWriter<'_> {
    /// Applies to the local store a client write that the primary has ordered.
    pub(crate) fn apply(
        &mut self,
        pg: PgId,
        ticket: EffectTicket,
        write: replication::OrderedWrite<Payload>,
        view: Option<Arc<View>>,
        watermark: Sequence,
    ) {
        let serving = self.pgs.get(&pg).is_some_and(|replica| replica.core.is_serving());
        // A coded write frees the slots only of the layer that it names.
        if !serving
            && write.layer != LayerId(0)
            && write.reservation.is_none()
            && !matches!(write.kind, WriteKind::Zeroes)
        {
            self.merger.merge_before_write(self.store, self.pgs, write.chunk);
        }
        let volatility = self.pgs.volatility(pg);
        let version = write.version;
        let span = JournalSpans::begin(write.trace);
        let chunk = ChunkId { layer: write.layer, ..write.chunk };
        let origin = store::Origin {
            client: to_store_client(write.client),
            operation: write.operation,
            low_water: write.low_water,
        };
        let lane = if serving { Lane::Client } else { Lane::Replication };
        if let WriteKind::Coded(coded) = &write.kind {
            let coded = to_store_coded(coded);
            let origin = (write.client != ClientKey::SEALER).then_some(origin);
            let change = store::CodedWrite { pg, chunk, version, coded, origin, watermark, volatility, lane };
            self.submit(pg, ticket, |store| store.apply_coded(change));
        } else {
            let Some(run) = to_store_run(write.extent, write.kind) else {
                return self.record_outcome(pg, ticket, Err("a replicated write is not block-aligned".into()));
            };
            let change = store::OrderedWrite { pg, chunk, version, run, origin, watermark, volatility, lane };
            let is_plain = |pgs: &PgTable| !pgs.trees().contains_key(&write.chunk.vtree);
            let may_replace = serving && self.store.is_damaged(write.chunk) && is_plain(self.pgs);
            self.submit(pg, ticket, |store| match view {
                None if may_replace => store.apply_or_replace(change),
                None => store.apply(change),
                Some(view) => store.apply_through(change, &view),
            });
        }
        if let Some(replica) = self.pgs.get_mut(&pg) {
            replica.journal.push(ticket, span);
            if replica.failed {
                replica.journal.fail(self.env.own.device, pg);
            }
        }
    }

    /// Replaces a secondary's chunk, and its records for detecting resent writes, with the primary's.
    pub(crate) fn fix_chunk(
        &mut self,
        pg: PgId,
        ticket: EffectTicket,
        chunk: ChunkId,
        delta: ChunkDelta<Payload>,
        operations: Vec<replication::OperationEntry>,
    ) {
        let operations = operations.into_iter().map(to_store_operation).collect();
        let version = delta.version;
        let unaligned = "the primary's data for reconciling a chunk is not block-aligned";
        if delta.tree.is_some() {
            let fix = store::Fix { pg, chunk, version, runs: Vec::new(), operations };
            return match delta_to_changes(self.store, chunk, delta) {
                Some((changes, coded)) => self.submit(pg, ticket, |store| store.fix_coded_stack(fix, changes, coded)),
                None => self.record_outcome(pg, ticket, Err(unaligned.into())),
            };
        }
        match delta.runs.into_iter().map(block_run_to_store_run).collect() {
            Some(runs) => {
                let fix = store::Fix { pg, chunk, version, runs, operations };
                self.submit(pg, ticket, |store| store.fix_chunk(fix));
            }
            None => self.record_outcome(pg, ticket, Err(unaligned.into())),
        }
    }

    /// Begins the resync of a chunk. A damaged one is emptied, now that the primary has sent its blocks.
    pub(crate) fn mark_unsynced(&mut self, pg: PgId, ticket: EffectTicket, chunk: ChunkId) {
        let damaged = self.store.summary(chunk).filter(|_| self.store.is_damaged(chunk));
        self.submit(pg, ticket, |store| store.mark_unsynced(pg, chunk));
        if let Some(summary) = damaged.filter(|_| !self.store.is_damaged(chunk)) {
            tracing::warn!(
                %pg, device = %self.env.own.device, %chunk,
                "replacing a chunk with unreadable metadata from another replica"
            );
            self.env.counters.repaired_blocks.fetch_add(summary.blocks().max(1), Ordering::Relaxed);
        }
    }

    /// Writes to the local store the blocks that the primary sent for a resync.
    pub(crate) fn write_blocks(&mut self, pg: PgId, ticket: EffectTicket, chunk: ChunkId, delta: ChunkDelta<Payload>) {
        if delta.tree.is_some() {
            return match delta_to_changes(self.store, chunk, delta) {
                Some((changes, coded)) => {
                    self.submit(pg, ticket, |store| store.write_coded_layers(pg, chunk, changes, coded))
                }
                None => self.record_outcome(pg, ticket, Err("resync data is not block-aligned".into())),
            };
        }
        match delta.runs.into_iter().map(block_run_to_store_run).collect() {
            Some(runs) => self.submit(pg, ticket, |store| store.write_blocks(pg, chunk, runs)),
            None => self.record_outcome(pg, ticket, Err("resync data is not block-aligned".into())),
        }
    }

    /// Replaces the PG's stored records for detecting resent writes with the primary's.
    pub(crate) fn replace_operations(
        &mut self,
        pg: PgId,
        ticket: EffectTicket,
        operations: replication::OperationSnapshot,
        watermark: Sequence,
        last: Sequence,
    ) {
        let snapshot = store::OperationSnapshot {
            entries: operations.entries.into_iter().map(to_store_operation).collect(),
            low_waters: operations.low_waters.into_iter().map(|(key, low)| (to_store_client(key), low)).collect(),
        };
        let volatility = self.pgs.volatility(pg);
        self.submit(pg, ticket, |store| store.replace_operations(pg, snapshot, watermark, volatility, last));
    }

    /// Accepts a PG's changes again after the store refused one of them.
    pub(crate) fn clear_failure(&mut self, pg: PgId, ticket: EffectTicket) {
        let Some(replica) = self.pgs.get_mut(&pg) else { return };
        replica.failed = false;
        replica.last_core_ticket = ticket;
        replica.tickets.push_back((replica.last_submitted, ticket));
        self.pgs.report_durable(pg);
    }

    /// Rewrites an unreadable block with data from another replica (safety rule S13). The chunk's version and the
    /// block's stored checksum must match the data; otherwise the replica is left unchanged.
    pub(crate) fn repair(
        &mut self,
        scrub: &mut ScrubScheduler,
        pg: PgId,
        ticket: EffectTicket,
        (chunk, live_layer, version): (ChunkId, LiveLayer, Version),
        extent: Extent,
        data: Payload,
    ) {
        // A repair covers exactly one block, because the PG's state machine requests one at a time.
        let known = find_stored_block(self.store, &live_layer, chunk, extent);
        let same = known.is_some_and(|(_, checksum)| checksum.matches(&data.data));
        let holder = known.map_or(chunk, |(holder, _)| holder);
        let run = to_store_run(extent, WriteKind::Data(data)).filter(|run| same && run.is_well_formed());
        let last = self.pgs.get(&pg).map(|replica| replica.last_submitted).unwrap_or_default();
        let Some(run) = run else {
            tracing::error!(
                %pg, device = %self.env.own.device, %chunk, ?extent,
                "critical: repair rejected: another replica has different data for the same version"
            );
            self.env.counters.unreadable_blocks.fetch_add(1, Ordering::Relaxed);
            self.submit(pg, ticket, |_| Ok(last));
            return self.pgs.report_durable(pg);
        };
        let mut repaired = 0;
        self.submit(pg, ticket, |store| match store.repair(pg, holder, version, run) {
            Ok(asked) => {
                repaired = u64::from(extent.length / BLOCK_SIZE);
                Ok(asked)
            }
            // The store refuses the change because the chunk's volume is being deleted, which is not a failure.
            Err(store::ApplyError::WrongState { .. }) => Ok(last),
            Err(error) => Err(error),
        });
        self.pgs.report_durable(pg);
        if repaired > 0 {
            scrub.mark_readable(chunk);
            tracing::warn!(
                %pg, device = %self.env.own.device, %chunk, ?extent,
                "repaired unreadable blocks from another replica"
            );
            self.env.counters.repaired_blocks.fetch_add(repaired, Ordering::Relaxed);
        }
    }

    /// Submits a change to the store, unless the PG's replica has failed or is being deleted.
    pub(crate) fn submit(
        &mut self,
        pg: PgId,
        ticket: EffectTicket,
        change: impl FnOnce(&mut Changes) -> Result<store::Ticket, store::ApplyError>,
    ) {
        if self.stale_replicas.is_partially_deleted(pg) {
            return self.record_outcome(pg, ticket, Err("the local replica is stale and is being deleted".into()));
        }
        if self.pgs.get(&pg).is_some_and(|replica| !replica.failed) {
            let outcome = change(self.store);
            let no_space = matches!(outcome, Err(store::ApplyError::NoSpace { .. }));
            self.record_outcome(pg, ticket, outcome.map_err(|error| ChangeError { no_space, error: error.into() }));
        }
    }

    fn record_outcome(&mut self, pg: PgId, ticket: EffectTicket, outcome: Result<store::Ticket, ChangeError>) {
        let Some(replica) = self.pgs.get_mut(&pg) else { return };
        replica.last_core_ticket = ticket;
        match outcome {
            Ok(asked) => {
                replica.last_submitted = asked;
                replica.tickets.push_back((asked, ticket));
                // S14: a change that waits for journal space does not count as held in memory. This throttles clients
                // that write faster than the disk, and bounds held but non-durable data by the journal's size.
                if replica.core.is_writeback() && !self.store.is_journal_blocked(pg) {
                    self.pgs.push(pg, Event::Applied { through: ticket });
                }
            }
            Err(ChangeError { no_space, error }) => {
                tracing::error!(
                    %pg, device = %self.env.own.device, error = error.as_ref(),
                    "replica cannot apply a change from the PG's write order and goes out of sync"
                );
                replica.failed = true;
                // Deliver this before any queued event, so that the core serves no read without knowing of the failure.
                self.pgs.push_front(pg, Event::StoreFailed { ticket, no_space });
            }
        }
    }
}
