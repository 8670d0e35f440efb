//! Dispatches the effects of the replication cores: store operations, messages to peers, client replies and MDM
//! proposals.

use std::sync::atomic::Ordering;

use pflex_proto::ids::{ChunkId, PgId};

use super::Worker;
use crate::{
    checksummed_payload::Payload,
    replication::{
        self, Body, Digests, Effect, Event, LayerSelection, Outcome, PgRejection, Space, erasure::ShardMessage,
    },
    store::{BlockRange, Grant},
    worker::{
        apply::changes::StoreWriter,
        context::commands::Report,
        disk::{
            comparisons::{Comparison, Purpose},
            reader::{DiskReader, RangeRead},
        },
        pg::version_lister::ListRequest,
    },
};

impl Worker {
    /// Passes one action that a PG's state machine requested to the store, the network or another component.
    pub(crate) fn execute(&mut self, pg: PgId, effect: Effect<Payload>) {
        match effect {
            Effect::Apply { ticket, write, view, watermark } => {
                if write.client != replication::ClientKey::SEALER {
                    self.resync.record_client_io();
                }
                self.store_writer().apply(pg, ticket, write, view, watermark);
            }
            Effect::FixChunk { ticket, chunk, delta, operations } => {
                self.store_writer().fix_chunk(pg, ticket, chunk, delta, operations);
            }
            Effect::MarkUnsynced { ticket, chunk } => self.store_writer().mark_unsynced(pg, ticket, chunk),
            Effect::WriteBlocks { ticket, chunk, delta } => {
                if let blocks @ 1.. = delta.lost_blocks() {
                    self.scrub.mark_suspect(pg, chunk);
                    tracing::error!(
                        %pg, device = %self.env.own.device, %chunk, blocks,
                        "the resync stores blocks as lost, because no in-sync replica can read them"
                    );
                }
                self.store_writer().write_blocks(pg, ticket, chunk, delta);
            }
            Effect::SetVersion { ticket, chunk, version } => {
                self.store_writer().submit(pg, ticket, |store| store.set_version(pg, chunk, version));
            }
            Effect::ReplaceOperations { ticket, operations, watermark, last } => {
                self.store_writer().replace_operations(pg, ticket, operations, watermark, last);
            }
            Effect::NoteWatermark { watermark } => {
                let volatility = self.pgs.volatility(pg);
                self.store.set_watermark(pg, watermark, volatility);
            }
            Effect::ClearFailure { ticket } => {
                self.store_writer().clear_failure(pg, ticket);
            }
            Effect::Read { request, chunk, view, extent } => {
                self.resync.record_client_io();
                let kind = self.requests.pending().get(request).map(|pending| pending.kind);
                let read = RangeRead { request, chunk, view, extent };
                self.disk_reader().read(pg, read, kind);
            }
            Effect::Merge { request, chunk, view, extent, data } => {
                self.disk_reader().read_for_merge(pg, RangeRead { request, chunk, view, extent }, data);
            }
            Effect::ListVersions { round, above, range } => {
                self.lister.request(&self.store, &mut self.pgs, ListRequest { pg, round, above, range });
            }
            Effect::ReadDigests { round, chunk, tree, layers } => {
                let purpose = Purpose::Digests(self.digest_reads.next_number());
                let theirs = Digests { layers, ..Digests::empty(tree) };
                self.disk_reader().compare(Comparison { pg, round, chunk, purpose, theirs });
            }
            Effect::ReadDelta { round, chunk, theirs } => {
                self.disk_reader().compare(Comparison { pg, round, chunk, purpose: Purpose::Delta, theirs });
            }
            Effect::FindUnreadable { round, chunk, tree, extent } => {
                match (tree, BlockRange::from_bytes(extent.offset, extent.length)) {
                    (Some(tree), Some(range)) => self.disk_reader().search_layers(pg, (round, chunk), tree, range),
                    _ => self.disk_reader().find_unreadable(pg, round, chunk, extent),
                }
            }
            Effect::ReadBlocks { round, chunk, live_layer, extent } => {
                self.disk_reader().read_blocks(pg, round, chunk, live_layer, extent);
            }
            Effect::Repair { ticket, chunk, live_layer, version, extent, data } => {
                let Self { env, merger, stale_replicas, store, pgs, scrub, .. } = self;
                let mut writer = StoreWriter { env, merger, stale_replicas, store: store.narrow(), pgs };
                writer.repair(scrub, pg, ticket, (chunk, live_layer, version), extent, data);
            }
            Effect::Verify { round, chunk, tree, from } => {
                let theirs = Digests { layers: LayerSelection::starting_at(from), ..Digests::empty(tree) };
                self.disk_reader().compare(Comparison { pg, round, chunk, purpose: Purpose::Verify, theirs });
            }
            Effect::Scrubbed { chunk, outcome } => {
                self.scrub.on_checked(&self.env, &self.store, pg, chunk, outcome);
                if matches!(outcome, replication::ScrubOutcome::Checked(_) | replication::ScrubOutcome::Suspect) {
                    self.scrub.start_next(&self.env, self.store.narrow(), &mut self.pgs, &self.split);
                }
            }
            Effect::Unreadable { chunk, extent } => {
                self.scrub.mark_unreadable(pg, chunk);
                tracing::error!(
                    %pg, device = %self.env.own.device, %chunk, ?extent,
                    "critical: data is unreadable here and on every other in-sync replica; restore it from a \
                         backup"
                );
                self.env.counters.unreadable_blocks.fetch_add(1, Ordering::Relaxed);
            }
            Effect::Reserve { chunk, spare } => {
                let keep = self.units_to_keep_free(pg, spare);
                let granted = self.store.reserve(pg, chunk, keep);
                self.pgs.push(pg, Event::Reserved { chunk, granted });
            }
            Effect::Unreserve { chunk } => self.store.release_reservation(pg, chunk),
            Effect::ReleaseReservations => self.store.release_reservations(pg),
            Effect::ReserveBlocks { reservation, blocks, spare } => {
                let keep = self.units_to_keep_free(pg, spare);
                let granted = self.store.reserve_blocks(pg, blocks as usize, keep);
                self.pgs.push(pg, Event::BlocksReserved { reservation, granted });
            }
            Effect::ReleaseBlocks { blocks } => self.store.release_blocks(pg, blocks.map(|blocks| blocks as usize)),
            Effect::HoldGrant { id, space } => {
                let granted = self.store.hold_grant(pg, to_store_grant(space));
                self.pgs.push(pg, Event::GrantHeld { id, granted });
            }
            Effect::DrawGrant { space } => self.store.draw_grant(pg, to_store_grant(space)),
            Effect::ReleaseGrant => self.store.release_grant(pg),
            Effect::Send(message) => {
                if let Body::DigestsRequest { chunk, .. } = message.body {
                    self.read_ahead_of_comparison(pg, chunk);
                } else if let Body::Shard(shard) = &message.body
                    && let ShardMessage::Request(_, request) = &**shard
                {
                    self.count_rebuilt_shard(pg, message.to.device, request);
                }
                self.links.send(&self.env, &self.store, &mut self.connections, &mut self.resync, &message)
            }
            Effect::Reply { request, outcome } => match self.requests.remove(request) {
                Some(pending) => {
                    let outcome = match outcome {
                        Outcome::Refused(PgRejection::NoSpace { .. })
                            if self.erasure.space.defers_refusal(self.env.time(), pg) =>
                        {
                            Outcome::Refused(PgRejection::Busy)
                        }
                        outcome => outcome,
                    };
                    if !matches!(outcome, Outcome::Refused(_)) {
                        self.record_load(&pending);
                    }
                    let (_, requests, mut cx) = self.client_io();
                    requests.reply(&mut cx, &pending, outcome);
                }
                None if self.erasure.sealer.on_reply(&self.env, &mut self.erasure.space, request, &outcome) => {}
                None => self.moves.on_piece_read(&self.env, &mut self.links, &mut self.connections, request, outcome),
            },
            Effect::Propose(proposal) => {
                tracing::info!(
                    pg = %pg, epoch = %proposal.expected_epoch, reason = ?proposal.reason,
                    "proposing a PG configuration change to the MDM"
                );
                let reports = self.env.reports.clone();
                let device = self.env.own.device;
                // Wait for queue space instead of dropping: a lost configuration proposal would block its PG forever.
                tokio::task::spawn_local(async move {
                    drop(reports.send(Report::Propose { device, proposal }).await);
                });
            }
            // PG configurations arrive only with cluster map updates from the MDM, so there is nothing to fetch.
            Effect::FetchConfig { pg, at_least } => {
                tracing::debug!(%pg, epoch = %at_least, "waiting for a newer PG configuration from the MDM")
            }
            Effect::RenewLeases => self.renewal.schedule(),
            Effect::Coded(effect) => self.execute_coded(pg, *effect),
        }
    }

    /// Loads the metadata of a chunk whose digests a peer is about to send, and of the resync's next chunks.
    fn read_ahead_of_comparison(&mut self, pg: PgId, chunk: ChunkId) {
        let upcoming = self.pgs.get(&pg).into_iter().flat_map(|replica| replica.core.resync_upcoming());
        for chunk in std::iter::once(chunk).chain(upcoming) {
            self.store.read_ahead(chunk);
        }
    }

    /// Returns how many spare units a reservation must leave free. Client writes respect the spare space; a resyncing
    /// replica may use all of it. Neither may use the seal reserve (E18).
    fn units_to_keep_free(&self, pg: PgId, spare: bool) -> usize {
        let role = self.pgs.get(&pg).map(|replica| replica.core.status().role);
        let joins = matches!(role, Some(replication::RoleName::Joiner));
        if joins {
            self.resync.seal_reserve_units(&self.store)
        } else {
            self.resync.units_withheld_from_clients(&self.store, spare)
        }
    }

    fn store_writer(&mut self) -> StoreWriter<'_> {
        let Self { env, merger, stale_replicas, store, pgs, .. } = self;
        StoreWriter { env, merger, stale_replicas, store: store.narrow(), pgs }
    }

    pub(crate) fn disk_reader(&mut self) -> DiskReader<'_> {
        let Self { env, read_completions, store, pgs, heads, digest_reads, .. } = self;
        DiskReader { env, completions: read_completions, store: store.narrow(), pgs, heads, digests: digest_reads }
    }
}

const fn to_store_grant(space: Space) -> Grant {
    Grant { units: space.chunks as usize, slots: space.blocks as usize }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pflex_proto::{ids::Version, sizes_and_chunk_to_pg::BLOCK_SIZE};

    use super::*;
    use crate::{
        replication::{EffectTicket, Extent, LayerBlock, LiveLayer, Round, WriteKind},
        worker::disk::reader::ReadCompletion,
    };

    /// Uses one fully written chunk whose block 5 is corrupt on disk.
    #[tokio::test]
    async fn an_unreadable_block_is_found_and_repaired_only_with_matching_data() {
        use crate::{store::Geometry, worker::testing};
        use pflex_proto::ids::{Epoch, Sequence};
        let repair = async {
            let (device, meta) = testing::disk();
            let (config, _reports) = testing::config(device.clone(), &meta);
            let (_commands, commands) = tokio::sync::mpsc::channel(1);
            let mut worker = Worker::new(config, Arc::default(), commands);
            let (sender, mut fetched) = tokio::sync::mpsc::unbounded_channel();
            worker.read_completions = sender;
            let pg = PgId::default();
            let chunk = ChunkId::default();
            let extent = Extent::CHUNK;
            worker.pgs.get_or_create(worker.links.connected(), pg);
            let version = Version { epoch: Epoch(1), sequence: Sequence(1) };
            let payload = |fill: u8, blocks: u32| Payload::computed(vec![fill; (blocks * BLOCK_SIZE) as usize].into());
            let write = replication::OrderedWrite {
                version,
                chunk,
                layer: Default::default(),
                extent,
                kind: WriteKind::Data(payload(7, 256)),
                reservation: None,
                client: replication::ClientKey { sdc: Default::default(), volume: Default::default() },
                operation: Default::default(),
                low_water: Default::default(),
                trace: None,
            };
            let ticket = EffectTicket(1);
            worker.execute(pg, Effect::Apply { ticket, write, view: None, watermark: Sequence(0) });
            let durable = worker.store.durable().await;
            worker.on_durable(durable);
            let geometry = Geometry { units: 16, ..Geometry::for_size(1 << 30, 0).unwrap() };
            (0..16).for_each(|unit| device.corrupt(geometry.unit_offset(unit) + 5 * u64::from(BLOCK_SIZE) + 17));
            worker.execute(pg, Effect::FindUnreadable { round: Round(3), chunk, tree: None, extent });
            let Some(ReadCompletion::Event { found: Event::UnreadableFound { version: of, blocks, .. }, .. }) =
                fetched.recv().await
            else {
                panic!("the search ends")
            };
            assert_eq!((of, blocks.as_slice()), (Some(version), &[LayerBlock::in_base_layer(5)][..]));
            let counted = |worker: &Worker| {
                let counters = &worker.env.counters;
                (counters.repaired_blocks.load(Ordering::Relaxed), counters.unreadable_blocks.load(Ordering::Relaxed))
            };
            let extent = Extent::block(5);
            let stale = Version { epoch: Epoch(1), sequence: Sequence(9) };
            let offers = [(version, 8, (0, 1)), (stale, 7, (0, 1)), (version, 7, (1, 1))];
            for (ticket, (version, fill, expected)) in (2..).map(EffectTicket).zip(offers) {
                worker.pgs.events_mut().clear();
                let data = payload(fill, 1);
                worker.execute(
                    pg,
                    Effect::Repair { ticket, chunk, live_layer: LiveLayer::default(), version, extent, data },
                );
                assert_eq!(counted(&worker), expected, "{version} {fill}");
                let whole = worker.store.read(chunk, BlockRange::WHOLE).await;
                assert_eq!(whole.is_ok(), expected.0 == 1, "{version} {fill}");
                let durable = |(_, event): &(PgId, Event<Payload>)| matches!(event, Event::Durable { through } if *through == ticket);
                assert_eq!(worker.pgs.events().iter().any(durable), expected.0 == 0, "a no-op is durable at once");
            }
            assert!(worker.store.read(chunk, BlockRange::WHOLE).await.unwrap().data.iter().all(|byte| *byte == 7));
        };
        tokio::task::LocalSet::new().run_until(repair).await;
    }
}
