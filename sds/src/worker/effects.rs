//! Executes the effects of the replication cores: store operations, messages to peers, client replies and MDM
//! proposals.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::FutureExt as _;
use pflex_proto::{
    codec::Wire as _,
    data::AllocationReply,
    geometry::BLOCK_SIZE,
    ids::{ChunkId, LayerId, PgId, Version, VolatilityId},
    tree::View,
};

use super::{
    command::Report,
    convert::{client, cut, difference, hull, operation, run_of, run_of_blocks},
    layers::{Search, changes_of},
    pending::Asks,
    spans::JournalSpans,
    worker::Worker,
};
use crate::{
    payload::Payload,
    replication::{
        self, ChunkImage, Effect, EffectTicket, Event, Extent, LayerBlock, Living, RequestId, Round, Sums, WriteKind,
    },
    store::{self, BlockRange, Lane, ReadData, ReadError},
};

/// Payloads up to this size are copied out of the receive buffer, because a 4 KiB slice would pin all 128 KiB of it.
const COPY_LIMIT: usize = 32 << 10;

/// Returns a payload that can be kept for a long time without pinning a much larger buffer.
pub(super) fn copied_if_small(payload: &Bytes) -> Bytes {
    if payload.len() <= COPY_LIMIT { Bytes::copy_from_slice(payload) } else { payload.clone() }
}

/// The completion of an asynchronous disk read.
#[derive(Debug)]
pub(super) enum Fetched {
    /// A store read.
    Data { pg: PgId, purpose: Purpose, result: Result<ReadData, ReadError> },
    /// A finished read whose result is ready as an event for the replication core.
    Found { pg: PgId, found: Event<Payload> },
    /// One layer of a chunk stack has been searched for unreadable blocks.
    Searched(Box<Search>),
    /// A scrub's read of a whole chunk failed, so each block must be read separately.
    Unsound { pg: PgId, round: Round, chunk: ChunkId },
}

/// The reason why the store did not accept a change.
struct Failed {
    no_space: bool,
    error: Box<dyn std::error::Error>,
}

impl From<&'static str> for Failed {
    fn from(why: &'static str) -> Self {
        Self { no_space: false, error: why.into() }
    }
}

/// What a store read is for.
#[derive(Debug)]
pub(super) enum Purpose {
    Read { request: RequestId, range: BlockRange, extent: Extent },
    Merge { request: RequestId, range: BlockRange, extent: Extent, data: Payload },
    Blocks { round: Round, chunk: ChunkId, of: Living, extent: Extent },
    Difference { round: Round, chunk: ChunkId, version: Option<Version>, range: BlockRange, theirs: Vec<u32> },
}

impl Worker {
    pub(super) fn carry_out(&mut self, pg: PgId, effect: Effect<Payload>) {
        match effect {
            Effect::Apply { ticket, write, view, watermark } => {
                self.resync.application();
                let Some(run) = run_of(write.extent, write.kind) else {
                    return self.changed(pg, ticket, Err("an ordered write that is not whole blocks".into()));
                };
                let serving = self.slots.get(&pg).is_some_and(|slot| slot.core.is_serving());
                if !serving && write.layer != LayerId(0) && write.room.is_none() && run.data.is_some() {
                    self.merge_before_write(write.chunk);
                }
                let volatility = self.volatility(pg);
                let span = JournalSpans::begin(write.trace);
                let change = store::OrderedWrite {
                    pg,
                    chunk: ChunkId { layer: write.layer, ..write.chunk },
                    version: write.version,
                    run,
                    origin: store::Origin {
                        client: client(write.client),
                        operation: write.operation,
                        low_water: write.low_water,
                    },
                    watermark,
                    volatility,
                    lane: if serving { Lane::Client } else { Lane::Replication },
                };
                self.change(pg, ticket, |store| match view {
                    None => store.apply(change),
                    Some(view) => store.apply_through(change, &view),
                });
                if let Some(slot) = self.slots.get_mut(&pg) {
                    slot.journal.push(ticket, span);
                    if slot.failed {
                        slot.journal.fail(self.own.device, pg);
                    }
                }
            }
            Effect::FixChunk { ticket, chunk, image, operations } => {
                let operations = operations.into_iter().map(operation).collect();
                let version = image.version;
                if image.tree.is_some() {
                    let fix = store::Fix { pg, chunk, version, runs: Vec::new(), operations };
                    return match changes_of(&self.store, chunk, image) {
                        Some(changes) => self.change(pg, ticket, |store| store.fix_place(fix, changes)),
                        None => self.changed(pg, ticket, Err("a fix that is not whole blocks".into())),
                    };
                }
                match image.runs.into_iter().map(run_of_blocks).collect() {
                    Some(runs) => {
                        let fix = store::Fix { pg, chunk, version, runs, operations };
                        self.change(pg, ticket, |store| store.fix_chunk(fix));
                    }
                    None => self.changed(pg, ticket, Err("a fix that is not whole blocks".into())),
                }
            }
            Effect::MarkUnsynced { ticket, chunk } => self.change(pg, ticket, |store| store.mark_unsynced(pg, chunk)),
            Effect::WriteBlocks { ticket, chunk, image } if image.tree.is_some() => {
                match changes_of(&self.store, chunk, image) {
                    Some(changes) => self.change(pg, ticket, |store| store.write_layers(pg, chunk, changes)),
                    None => self.changed(pg, ticket, Err("resync blocks that are not whole".into())),
                }
            }
            Effect::WriteBlocks { ticket, chunk, image } => match image.runs.into_iter().map(run_of_blocks).collect() {
                Some(runs) => self.change(pg, ticket, |store| store.write_blocks(pg, chunk, runs)),
                None => self.changed(pg, ticket, Err("resync blocks that are not whole".into())),
            },
            Effect::SetVersion { ticket, chunk, version } => {
                self.change(pg, ticket, |store| store.set_version(pg, chunk, version));
            }
            Effect::ReplaceOperations { ticket, operations, watermark, last } => {
                let snapshot = store::OperationSnapshot {
                    entries: operations.entries.into_iter().map(operation).collect(),
                    low_waters: operations.low_waters.into_iter().map(|(key, low)| (client(key), low)).collect(),
                };
                let volatility = self.volatility(pg);
                self.change(pg, ticket, |store| store.replace_operations(pg, snapshot, watermark, volatility, last));
            }
            Effect::NoteWatermark { watermark } => {
                let volatility = self.volatility(pg);
                self.store.set_watermark(pg, watermark, volatility);
            }
            Effect::ClearFailure { ticket } => {
                let Some(slot) = self.slots.get_mut(&pg) else { return };
                slot.failed = false;
                slot.last_core = ticket;
                slot.tickets.push_back((slot.last_asked, ticket));
                self.report_durable(pg);
            }
            Effect::Read { request, chunk, view, extent } => {
                self.resync.application();
                let Some(range) = BlockRange::around(extent.offset, extent.length) else {
                    return self.events.push_back((pg, Event::ReadDone { request, data: None }));
                };
                let written = match (self.pending.get(request).map(|pending| pending.asks), view) {
                    (Some(Asks::Allocation), None) => self.store.written(chunk, range),
                    (Some(Asks::Allocation), Some(view)) => self.store.written_through(&view, chunk, range),
                    (Some(Asks::Changes(since)), view) => self.differences(chunk, view.as_deref(), since),
                    (Some(Asks::Read | Asks::Write | Asks::Flush) | None, view) => {
                        let read = self.read_as_seen(view.as_deref(), chunk, range);
                        return self.fetch(pg, read, Purpose::Read { request, range, extent });
                    }
                };
                let data = Some(Payload::verified(Bytes::from(AllocationReply { written }.to_bytes()), []));
                self.events.push_back((pg, Event::ReadDone { request, data }));
            }
            Effect::Merge { request, chunk, view, extent, data } => {
                match BlockRange::around(extent.offset, extent.length) {
                    Some(range) => {
                        let read = self.read_as_seen(view.as_deref(), chunk, range);
                        self.fetch(pg, read, Purpose::Merge { request, range, extent, data });
                    }
                    None => self.events.push_back((pg, Event::Merged { request, merged: None })),
                }
            }
            Effect::ListVersions { round, above } => {
                let entries = self.store.versions(pg, above).into_iter();
                let entries = entries.map(|e| replication::ChunkEntry { chunk: e.chunk, version: e.version }).collect();
                self.events.push_back((pg, Event::Listed { round, entries }));
            }
            Effect::ReadSums { round, chunk, tree } => {
                let sums = self.sums(chunk, tree);
                self.events.push_back((pg, Event::SumsRead { round, chunk, sums }));
            }
            Effect::ReadDifference { round, chunk, theirs: Sums::Layers(tree, theirs) } => {
                self.read_layered_difference(pg, (round, chunk), tree, &theirs);
            }
            Effect::ReadDifference { round, chunk, theirs: Sums::Plain(theirs) } => {
                let version = self.store.chunk(chunk).and_then(|entry| entry.version);
                let own = self.store.checksums(chunk).map(|sums| sums.blocks).unwrap_or_default();
                match hull(&own, &theirs) {
                    Some(range) => {
                        let read = self.store.read(chunk, range);
                        self.fetch(pg, read, Purpose::Difference { round, chunk, version, range, theirs });
                    }
                    None => {
                        let image = Some(ChunkImage { version, tree: None, runs: Vec::new(), more: false });
                        self.events.push_back((pg, Event::DifferenceRead { round, chunk, image }));
                    }
                }
            }
            Effect::FindUnreadable { round, chunk, tree, extent } => {
                match (tree, BlockRange::from_bytes(extent.offset, extent.length)) {
                    (Some(tree), Some(range)) => self.search_layers(pg, (round, chunk), tree, range, false),
                    _ => self.find_unreadable(pg, round, chunk, extent),
                }
            }
            Effect::ReadBlocks { round, chunk, of, extent } => {
                let has = self.can_supply(&of, chunk, extent);
                match BlockRange::from_bytes(extent.offset, extent.length).filter(|_| has) {
                    Some(range) => {
                        let read = self.read_layer(&of, chunk, range);
                        self.fetch(pg, read, Purpose::Blocks { round, chunk, of, extent });
                    }
                    None => {
                        let none = Event::BlocksRead { round, chunk, of, extent, version: None, data: None };
                        self.events.push_back((pg, none));
                    }
                }
            }
            Effect::Repair { ticket, chunk, of, version, extent, data } => {
                self.repair(pg, ticket, (chunk, of, version), extent, data);
            }
            Effect::Verify { round, chunk, tree: None } => self.verify(pg, round, chunk),
            Effect::Verify { round, chunk, tree: Some(tree) } => {
                self.search_layers(pg, (round, chunk), tree, BlockRange::WHOLE, true);
            }
            Effect::Scrubbed { chunk, outcome } => self.on_scrubbed(pg, chunk, outcome),
            Effect::Unreadable { chunk, extent } => {
                self.scrub.cannot_read(pg, chunk);
                tracing::error!(%pg, device = %self.own.device, %chunk, ?extent, "critical: data that cannot be read here, and no other in-sync copy has it");
                self.counters.unreadable_blocks.fetch_add(1, Ordering::Relaxed);
            }
            Effect::Reserve { chunk, spare } => {
                let keep = self.kept_from(pg, spare);
                let granted = self.store.reserve(pg, chunk, keep);
                self.events.push_back((pg, Event::Reserved { chunk, granted }));
            }
            Effect::Unreserve { chunk } => self.store.release_reservation(pg, chunk),
            Effect::ReleaseReservations => self.store.release_reservations(pg),
            Effect::ReserveBlocks { ask, blocks, spare } => {
                let keep = self.kept_from(pg, spare);
                let granted = self.store.reserve_blocks(pg, blocks as usize, keep);
                self.events.push_back((pg, Event::BlocksReserved { ask, granted }));
            }
            Effect::ReleaseBlocks { blocks } => self.store.release_blocks(pg, blocks.map(|blocks| blocks as usize)),
            Effect::Send(message) => self.send(&message),
            Effect::Reply { request, outcome } => self.answer(request, outcome),
            Effect::Propose(proposal) => {
                tracing::info!(pg = %pg, epoch = %proposal.expected_epoch, reason = ?proposal.reason, "proposing a configuration");
                let (reports, device) = (self.reports.clone(), self.own.device);
                // Wait for queue space instead of dropping: a lost proposal would block its PG forever.
                tokio::task::spawn_local(async move {
                    drop(reports.send(Report::Propose { device, proposal }).await);
                });
            }
            // Configurations arrive only through the map watch, so there is nothing to fetch.
            Effect::FetchConfig { pg, at_least } => {
                tracing::debug!(%pg, epoch = %at_least, "waiting for a configuration")
            }
            Effect::RenewLeases => self.renewal.want(),
        }
    }

    /// Returns how many spare units a reservation must leave free. Client writes respect the spare space; a resyncing
    /// replica may use all of it.
    fn kept_from(&self, pg: PgId, spare: bool) -> usize {
        let role = self.slots.get(&pg).map(|slot| slot.core.status().role);
        let joins = matches!(role, Some(replication::RoleName::Joiner));
        if joins { 0 } else { self.kept_from_clients(spare) }
    }

    fn read_as_seen(&mut self, view: Option<&View>, chunk: ChunkId, range: BlockRange) -> store::Read {
        match view {
            None => self.store.read(chunk, range),
            Some(view) => self.store.read_through(view, chunk, range),
        }
    }

    fn volatility(&self, pg: PgId) -> VolatilityId {
        self.slots.get(&pg).and_then(|slot| slot.core.config()).map(|config| config.volatility).unwrap_or_default()
    }

    /// Reports tickets that are already durable. A no-op change is durable with its predecessor, which may have
    /// completed already.
    fn report_durable(&mut self, pg: PgId) {
        let reached = self.slots.get_mut(&pg).and_then(|slot| slot.durable(slot.durable));
        self.events.extend(reached.map(|through| (pg, Event::Durable { through })));
    }

    fn change(
        &mut self,
        pg: PgId,
        ticket: EffectTicket,
        change: impl FnOnce(&mut store::Store) -> Result<store::Ticket, store::ApplyError>,
    ) {
        if self.departed.withholds(pg) {
            return self.changed(pg, ticket, Err("what is left of the copy here is being dropped".into()));
        }
        if self.slots.get(&pg).is_some_and(|slot| !slot.failed) {
            let outcome = change(&mut self.store);
            let no_space = matches!(outcome, Err(store::ApplyError::NoSpace { .. }));
            self.changed(pg, ticket, outcome.map_err(|error| Failed { no_space, error: error.into() }));
        }
    }

    fn changed(&mut self, pg: PgId, ticket: EffectTicket, outcome: Result<store::Ticket, Failed>) {
        let Some(slot) = self.slots.get_mut(&pg) else { return };
        slot.last_core = ticket;
        match outcome {
            Ok(asked) => {
                slot.last_asked = asked;
                slot.tickets.push_back((asked, ticket));
                // S14: a change that waits for journal space does not count as held in memory. This throttles clients
                // that write faster than the disk, and bounds held but non-durable data by the journal's size.
                if slot.core.is_writeback() && !self.store.is_waiting(pg) {
                    self.events.push_back((pg, Event::Held { through: ticket }));
                }
            }
            Err(Failed { no_space, error }) => {
                tracing::error!(%pg, device = %self.own.device, error = error.as_ref(), "a copy cannot apply an ordered change and leaves");
                slot.failed = true;
                // Deliver this before any queued event, so that the core serves no read without knowing of the failure.
                self.events.push_front((pg, Event::StoreFailed { ticket, no_space }));
            }
        }
    }

    /// Completes a store read: immediately if the data is in memory or the page cache, otherwise when the disk answers.
    fn fetch(&mut self, pg: PgId, mut read: store::Read, purpose: Purpose) {
        match (&mut read).now_or_never() {
            Some(result) => self.on_fetched(Fetched::Data { pg, purpose, result }),
            None => {
                let fetched = self.fetched.clone();
                tokio::task::spawn_local(async move {
                    // The receiver is gone if the event loop has ended.
                    drop(fetched.send(Fetched::Data { pg, purpose, result: read.await }));
                });
            }
        }
    }

    /// Finds the unreadable blocks of an extent by reading each separately, because a multi-block read fails as a
    /// whole.
    fn find_unreadable(&mut self, pg: PgId, round: Round, chunk: ChunkId, extent: Extent) {
        let version = self.store.chunk(chunk).and_then(|entry| entry.version);
        let blocks = BlockRange::from_bytes(extent.offset, extent.length).map(BlockRange::blocks).unwrap_or_default();
        let one = |block| Some((block, self.store.read(chunk, BlockRange::new(block, 1)?)));
        let reads: Vec<_> = blocks.filter_map(one).collect();
        let fetched = self.fetched.clone();
        tokio::task::spawn_local(async move {
            let mut blocks = Vec::new();
            for (block, read) in reads {
                if read.await.is_err() {
                    blocks.push(block);
                }
            }
            let blocks = blocks.into_iter().map(LayerBlock::of_base).collect();
            let found = Event::UnreadableFound { round, chunk, version, blocks };
            // The receiver is gone if the event loop has ended.
            drop(fetched.send(Fetched::Found { pg, found }));
        });
    }

    /// Rewrites an unreadable block with data from another replica (S13). The chunk's version and the block's stored
    /// checksum must match the data; otherwise the replica is left unchanged.
    fn repair(
        &mut self,
        pg: PgId,
        ticket: EffectTicket,
        (chunk, of, version): (ChunkId, Living, Version),
        extent: Extent,
        data: Payload,
    ) {
        // The core asks for one block at a time.
        let known = self.holder(&of, chunk, extent);
        let same = known.is_some_and(|(_, checksum)| *data.checksums == [checksum]);
        let holder = known.map_or(chunk, |(holder, _)| holder);
        let run = run_of(extent, WriteKind::Data(data)).filter(|run| same && run.is_sound());
        let last = self.slots.get(&pg).map(|slot| slot.last_asked).unwrap_or_default();
        let Some(run) = run else {
            tracing::error!(%pg, device = %self.own.device, %chunk, ?extent, "critical: another copy has other bytes under the same version; not taken");
            self.counters.unreadable_blocks.fetch_add(1, Ordering::Relaxed);
            self.change(pg, ticket, |_| Ok(last));
            return self.report_durable(pg);
        };
        let mut repaired = 0;
        self.change(pg, ticket, |store| match store.repair(pg, holder, version, run) {
            Ok(asked) => {
                repaired = u64::from(extent.length / BLOCK_SIZE);
                Ok(asked)
            }
            // The chunk's volume is being deleted.
            Err(store::ApplyError::WrongState { .. }) => Ok(last),
            Err(error) => Err(error),
        });
        self.report_durable(pg);
        if repaired > 0 {
            self.scrub.can_read(chunk);
            tracing::warn!(%pg, device = %self.own.device, %chunk, ?extent, "blocks that could not be read were put back from another copy");
            self.counters.repaired_blocks.fetch_add(repaired, Ordering::Relaxed);
        }
    }

    pub(super) fn on_fetched(&mut self, fetched: Fetched) {
        let (pg, purpose, result) = match fetched {
            Fetched::Data { pg, purpose, result } => (pg, purpose, result),
            Fetched::Found { pg, found } => return self.events.push_back((pg, found)),
            Fetched::Searched(search) => return self.search_next(search),
            Fetched::Unsound { pg, round, chunk } => return self.verify_blocks(pg, round, chunk),
        };
        let data =
            result.inspect_err(|error| tracing::error!(%pg, device = %self.own.device, %error, "a read failed")).ok();
        let event = match purpose {
            Purpose::Read { request, range, extent } => {
                Event::ReadDone { request, data: data.map(|read| cut(&read, range, extent)) }
            }
            Purpose::Merge { request, range, extent, data: new } => {
                let at = extent.offset - u32::from(range.first()) * BLOCK_SIZE;
                let merged = data.and_then(|read| store::patch_blocks(&read.data, at as usize, &new.data));
                let offset = u32::from(range.first()) * BLOCK_SIZE;
                let whole = Extent { offset, length: u32::from(range.count()) * BLOCK_SIZE };
                Event::Merged { request, merged: merged.map(|(bytes, sums)| (whole, Payload::verified(bytes, sums))) }
            }
            Purpose::Blocks { round, chunk, of, extent } => {
                let version = data.as_ref().and_then(|read| read.version);
                let data = data.map(|read| Payload::verified(read.data, read.checksums));
                Event::BlocksRead { round, chunk, of, extent, version, data }
            }
            Purpose::Difference { round, chunk, version, range, theirs } => {
                // The chunk may have changed since the read was issued. The core's ordering covers that: a write
                // forwarded after this read also arrives after it at the other replica.
                let runs = data.map(|read| difference(&read, range.first(), &theirs));
                let image = runs.map(|runs| ChunkImage { version, tree: None, runs, more: false });
                Event::DifferenceRead { round, chunk, image }
            }
        };
        self.events.push_back((pg, event));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Uses one fully written chunk whose block 5 is corrupt on disk.
    #[tokio::test]
    async fn what_cannot_be_read_is_found_and_put_back_with_its_own_bytes_alone() {
        use crate::{store::Geometry, worker::testing};
        use pflex_proto::ids::{Epoch, Sequence};
        let repair = async {
            let (device, meta) = testing::disk();
            let (config, _reports) = testing::config(device.clone(), &meta);
            let (_commands, commands) = tokio::sync::mpsc::channel(1);
            let mut worker = Worker::new(config, Arc::default(), commands);
            let (sender, mut fetched) = tokio::sync::mpsc::unbounded_channel();
            worker.fetched = sender;
            let (pg, chunk, extent) = (PgId::default(), ChunkId::default(), Extent::CHUNK);
            worker.slot(pg);
            let version = Version { epoch: Epoch(1), sequence: Sequence(1) };
            let payload = |fill: u8, blocks: u32| Payload::computed(vec![fill; (blocks * BLOCK_SIZE) as usize].into());
            let write = replication::OrderedWrite {
                version,
                chunk,
                layer: Default::default(),
                extent,
                kind: WriteKind::Data(payload(7, 256)),
                room: None,
                client: replication::ClientKey { sdc: Default::default(), volume: Default::default() },
                operation: Default::default(),
                low_water: Default::default(),
                trace: None,
            };
            let ticket = EffectTicket(1);
            worker.carry_out(pg, Effect::Apply { ticket, write, view: None, watermark: Sequence(0) });
            let durable = worker.store.durable().await;
            worker.on_durable(durable);
            let geometry = Geometry { units: 16, ..Geometry::divide(1 << 30, 0).unwrap() };
            (0..16).for_each(|unit| device.corrupt(geometry.unit_offset(unit) + 5 * u64::from(BLOCK_SIZE) + 17));
            worker.carry_out(pg, Effect::FindUnreadable { round: Round(3), chunk, tree: None, extent });
            let Some(Fetched::Found { found: Event::UnreadableFound { version: of, blocks, .. }, .. }) =
                fetched.recv().await
            else {
                panic!("the search ends")
            };
            assert_eq!((of, blocks.as_slice()), (Some(version), &[LayerBlock::of_base(5)][..]));
            let counted = |worker: &Worker| {
                let counters = &worker.counters;
                (counters.repaired_blocks.load(Ordering::Relaxed), counters.unreadable_blocks.load(Ordering::Relaxed))
            };
            let extent = Extent::block(5);
            let stale = Version { epoch: Epoch(1), sequence: Sequence(9) };
            let offers = [(version, 8, (0, 1)), (stale, 7, (0, 1)), (version, 7, (1, 1))];
            for (ticket, (version, fill, expected)) in (2..).map(EffectTicket).zip(offers) {
                worker.events.clear();
                let data = payload(fill, 1);
                worker.carry_out(pg, Effect::Repair { ticket, chunk, of: Living::default(), version, extent, data });
                assert_eq!(counted(&worker), expected, "{version} {fill}");
                let whole = worker.store.read(chunk, BlockRange::WHOLE).await;
                assert_eq!(whole.is_ok(), expected.0 == 1, "{version} {fill}");
                let durable = |(_, event): &(PgId, Event<Payload>)| matches!(event, Event::Durable { through } if *through == ticket);
                assert_eq!(
                    worker.events.iter().any(durable),
                    expected.0 == 0,
                    "what changes nothing is durable at once"
                );
            }
            assert!(worker.store.read(chunk, BlockRange::WHOLE).await.unwrap().data.iter().all(|byte| *byte == 7));
        };
        tokio::task::LocalSet::new().run_until(repair).await;
    }
}
