//! The driver's part in a coded pool: it starts seals, runs the codec, reads rows, and serves as a holder.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use pflex_checksum::ChecksumKind;
use pflex_erasure::{
    BlockSize, Compression, Fragment, PositionSet, ReadError, Stripe, StripeFormat, StripeHeader, StripeId, assemble,
    check_parity, rebuild_shard,
};
use pflex_proto::ids::{ChunkId, DeviceId, LayerId, PgId};

use super::{
    super::{
        mdm::Mdm,
        pg_split::PgLayout,
        store::{Data, layers::blocks_of},
        world::{Item, MS, World},
    },
    CodedPool, OpenRequest,
    shards::{Behaviour, checksums, digest, page_end, shard_stack_of},
};
use crate::{
    ChunkRange, CoreConfig, Effect, Event, Outcome, PgRejection, RequestId, WriteKind,
    erasure::{
        Assembled, Caller, CodedBlocks, CodedEffect, CodedEvent, EncodedStripe, Layout, Piece, SealReason, ShardError,
        ShardReply, ShardRequest, StripeRow,
    },
    testing::bugs::Bug,
};

const BLOCK_SIZE: BlockSize = BlockSize::new(size_of::<u64>()).expect("it is below the standard size");

impl CodedPool {
    /// Returns the revisions of the trees under which a device has unanswered requests (L11, E4).
    pub(crate) fn unanswered(&self, mdm: &Mdm, device: DeviceId) -> Vec<usize> {
        let counts = |open: &&OpenRequest| {
            open.unordered_seal.is_none() && (!open.is_abandoned || mdm.config(open.pg).epoch <= open.epoch)
        };
        let of_device = self.open.range((device, RequestId(0))..=(device, RequestId(u64::MAX)));
        of_device.map(|(_, open)| open).filter(counts).map(|open| open.trees).collect()
    }
}

impl World {
    pub(crate) fn execute_coded(
        &mut self,
        device: DeviceId,
        pg: PgId,
        effect: CodedEffect<Data>,
        delay: u64,
    ) -> Result<(), String> {
        let event = match effect {
            CodedEffect::Serve(caller, request) => {
                self.serve_as_holder(device, pg, (caller, request), delay);
                return Ok(());
            }
            CodedEffect::Lost(stripe) => return self.check_loss(device, stripe),
            CodedEffect::Undecided(stripe) => return Err(format!("a scrub cannot decide on {stripe:?}")),
            CodedEffect::Inconsistent(stripe) => {
                self.pool_mut().inconsistent.push(stripe);
                return self.check_loss(device, stripe);
            }
            CodedEffect::Salvage(salvage) => {
                self.pool_mut().salvages.push(salvage);
                return Ok(());
            }
            // A store read may return the state of any moment between request and completion.
            CodedEffect::ReadLayer(..) | CodedEffect::ReadRow(..) | CodedEffect::ListRows(..) => {
                if self.pool_mut().rng.percent(50) {
                    self.node_after(delay, device, Item::Sample(pg, Effect::Coded(Box::new(effect))));
                    return Ok(());
                }
                self.sample_coded(device, pg, effect)
            }
            CodedEffect::Encode { id, stripe, blocks, data } => {
                let format = StripeFormat {
                    scheme: self.pool().scheme,
                    compression: Compression::None,
                    block_size: BLOCK_SIZE,
                    checksum: ChecksumKind::Crc32c,
                };
                let Stripe { mut header, shards, checksums } =
                    Stripe::build(format, stripe, blocks, &to_bytes(&data), &checksums(&data))
                        .map_err(|error| format!("E16: pg {pg} on {device}: {error}"))?;
                let mut shards: Vec<Data> = shards.iter().map(|shard| to_values(&shard.data)).collect();
                if std::mem::take(&mut self.pool_mut().spoils_parity) {
                    shards.last_mut().expect("there is parity")[0] ^= 1;
                    let digests: Vec<_> = shards.iter().map(|shard| digest(shard)).collect();
                    header =
                        StripeHeader::new(stripe, format.scheme, BLOCK_SIZE, blocks, &digests).expect("it is valid");
                }
                CodedEvent::Encoded(id, Some(EncodedStripe { header: Arc::new(header), checksums, shards }))
            }
            CodedEffect::Assemble { id, layout, local, stripes } => {
                CodedEvent::Assembled(id, assemble_read(layout, local, &stripes)?)
            }
            CodedEffect::CheckParity(id, header, pieces) => {
                CodedEvent::ParityChecked(id, check_parity(&header, &fragments(&pieces)).map(|it| to_values(&it.data)))
            }
            CodedEffect::RebuildShard { id, header, position, pieces } => {
                self.pool_mut().counts.1 += 1;
                let is_good = |piece: &&Piece<Data>| header.digest(piece.position) == Some(digest(&piece.data));
                let good: PositionSet = pieces.iter().filter(is_good).map(|piece| piece.position).collect();
                let assembled = match rebuild_shard(&header, position, &fragments(&pieces)) {
                    Ok(shard) => Assembled::Verified(to_values(&shard.value.data), vec![shard.bad]),
                    Err(_) if good.len() >= header.scheme().data_shards() => Assembled::Inconsistent,
                    Err(error) => mismatch(0, &header, error)?,
                };
                CodedEvent::Assembled(id, assembled)
            }
        };
        self.node_after(delay, device, Item::Pg(pg, Event::Coded(Box::new(event))));
        Ok(())
    }

    pub(crate) fn sample_coded(&self, device: DeviceId, pg: PgId, effect: CodedEffect<Data>) -> CodedEvent<Data> {
        let store = &self.nodes[&device].stores[&pg];
        match effect {
            CodedEffect::ReadLayer(id, chunk, layer) => {
                let (blocks, read) = store.read_for_seal(chunk, &layer);
                CodedEvent::LayerRead { id, blocks, read }
            }
            CodedEffect::ReadRow(id, chunk) => CodedEvent::RowRead(id, self.row(device, pg, chunk)),
            CodedEffect::ListRows(id, range) => {
                let chunks = || store.applied.chunks.keys().copied();
                let stacks: BTreeSet<_> = chunks().map(shard_stack_of).filter(|stack| range.contains(*stack)).collect();
                let end = page_end(&stacks, self.pool().page_stacks, range);
                let in_page = chunks().filter(|chunk| ChunkRange { to: end, ..range }.contains(shard_stack_of(*chunk)));
                CodedEvent::RowsListed { id, end, rows: in_page.map(|chunk| self.row(device, pg, chunk)).collect() }
            }
            other => panic!("not a store read: {other:?}"),
        }
    }

    fn row(&self, device: DeviceId, pg: PgId, chunk: ChunkId) -> StripeRow {
        let node = &self.nodes[&device];
        let shard_stack = shard_stack_of(chunk);
        if self.pool().damaged_row == Some(chunk) {
            return StripeRow { chunk, shard_stack, is_damaged: true, in_use: Vec::new(), unused: Vec::new() };
        }
        let tree = self.volumes.as_ref().expect("a coded volume has a tree").tree_at(node.trees);
        let image = &node.stores[&pg].applied;
        let in_use = image.stripes_in_use(chunk, tree);
        let mut unused = image.stripes(chunk);
        unused.retain(|header| !in_use.contains(header));
        StripeRow { chunk, shard_stack, is_damaged: false, in_use, unused }
    }

    fn serve_as_holder(&mut self, device: DeviceId, pg: PgId, call: (Caller, ShardRequest<Data>), mut delay: u64) {
        let (caller, request) = call;
        let now = self.now;
        let layout = PgLayout { is_split: self.nodes[&device].is_split, ..self.layout };
        let CodedPool { holders, changed, page_stacks, .. } = self.pool_mut();
        let holder = holders.get_mut(&device).expect("known node");
        if let ShardRequest::Delete(keys) = &request {
            changed.extend(keys.iter().map(|key| key.chunk));
        }
        if matches!(request, ShardRequest::Put { .. }) {
            delay += holder.put_delay;
        }
        let reply = match holder.behaviour {
            Behaviour::Answers => {
                holder.serve(request, (now, now + delay), |chunk| layout.pg_of(chunk) == pg, *page_stacks)
            }
            Behaviour::Refuses => Err(ShardError::Refused),
            Behaviour::Silent => return,
        };
        let event = CodedEvent::Served(caller, reply.unwrap_or_else(ShardReply::Failed));
        self.node_after(delay, device, Item::Pg(pg, Event::Coded(Box::new(event))));
    }

    /// Reports the stripes that have left a row, whatever the device's role.
    pub(crate) fn on_row_changed(&mut self, device: DeviceId, pg: PgId, chunk: ChunkId, before: &[Arc<StripeHeader>]) {
        let Some(pool) = &mut self.coded else { return };
        pool.changed.insert(chunk);
        let named = self.nodes[&device].stores[&pg].applied.stripes(chunk);
        let left: Vec<StripeId> = before.iter().filter(|header| !named.contains(header)).map(|it| it.id()).collect();
        if !left.is_empty() {
            let delay = if pool.rng.percent(2) { pool.rng.below(2000 * MS) } else { 0 };
            self.node_after(if self.faulty { delay } else { 0 }, device, Item::Released(pg, chunk, left));
        }
    }

    pub(crate) fn report_released(
        &mut self,
        device: DeviceId,
        pg: PgId,
        chunk: ChunkId,
        stripes: Vec<StripeId>,
    ) -> Result<(), String> {
        if self.pg_on(device, chunk) != pg {
            return Ok(());
        }
        self.step(device, pg, Event::Coded(Box::new(CodedEvent::Released(chunk, stripes))))
    }

    /// Sometimes seals a random layer, even one that is hot or not merged. Called on each tick.
    pub(crate) fn seal_sometimes(&mut self, device: DeviceId, pg: PgId) -> Result<(), String> {
        let node = &self.nodes[&device];
        let Some(pool) = self.coded.as_mut().filter(|_| self.faulty && node.pgs[&pg].is_serving()) else {
            return Ok(());
        };
        let rows: Vec<_> = node.stores[&pg].applied.chunks.iter().collect();
        if rows.is_empty() || !pool.rng.percent(60) {
            return Ok(());
        }
        let (chunk, row) = *pool.rng.pick(&rows);
        let tree = self.volumes.as_ref().expect("a coded volume has a tree").tree_at(node.trees);
        let layers: Vec<_> = row.live_layers(tree, chunk.index).into_keys().collect();
        if layers.is_empty() {
            return Ok(());
        }
        let chunk = *chunk;
        let layer = *pool.rng.pick(&layers);
        let reason = if pool.rng.percent(50) { SealReason::Age } else { SealReason::Space };
        self.start_seal(device, pg, (chunk, layer), reason).map(drop)
    }

    pub(super) fn start_seal(
        &mut self,
        device: DeviceId,
        pg: PgId,
        (chunk, layer): (ChunkId, LayerId),
        reason: SealReason,
    ) -> Result<RequestId, String> {
        let request = self.own_request();
        self.open_request(device, pg, request, self.nodes[&device].trees, Some(chunk));
        self.step(device, pg, Event::Coded(Box::new(CodedEvent::Seal { request, chunk, layer, reason })))?;
        Ok(request)
    }

    pub(super) fn own_request(&mut self) -> RequestId {
        self.next += 1;
        let request = RequestId(self.next);
        self.pool_mut().own_requests.insert(request, None);
        request
    }

    pub(crate) fn open_write(&mut self, device: DeviceId, pg: PgId, request: RequestId) {
        if let Some(volumes) = self.volumes.as_ref().filter(|_| self.coded.is_some()) {
            self.open_request(device, pg, request, volumes.newest(), None);
        }
    }

    fn open_request(&mut self, device: DeviceId, pg: PgId, request: RequestId, trees: usize, seal: Option<ChunkId>) {
        let epoch = self.nodes[&device].pgs.get(&pg).and_then(|core| core.epoch()).unwrap_or_default();
        let open = OpenRequest { pg, epoch, trees, unordered_seal: seal, is_abandoned: false };
        self.pool_mut().open.insert((device, request), open);
    }

    /// Makes the seals of a chunk stack count as unanswered requests from its next coded write on (E4).
    pub(crate) fn note_ordered_seal(&mut self, device: DeviceId, effect: &Effect<Data>) {
        let (Some(pool), Effect::Apply { write, .. }) = (&mut self.coded, effect) else { return };
        if matches!(write.kind, WriteKind::Coded(_)) && !Bug::MergeBeforeSealCommits.is_planted() {
            for (_, open) in pool.open.range_mut((device, RequestId(0))..=(device, RequestId(u64::MAX))) {
                open.unordered_seal.take_if(|chunk| *chunk == write.chunk);
            }
        }
    }

    /// Notes a reply. Returns it if it is for a client.
    pub(crate) fn answer_coded(
        &mut self,
        device: DeviceId,
        request: RequestId,
        outcome: Outcome<Data>,
    ) -> Option<Outcome<Data>> {
        let Some(pool) = &mut self.coded else { return Some(outcome) };
        if let Some(open) = pool.open.remove(&(device, request))
            && matches!(outcome, Outcome::Refused(PgRejection::OutcomeUnknown { .. }))
        {
            pool.open.insert((device, request), OpenRequest { is_abandoned: true, ..open });
        }
        let Some(answer) = pool.own_requests.get_mut(&request) else { return Some(outcome) };
        pool.counts.0 += u64::from(matches!(outcome, Outcome::Written { .. }));
        assert!(answer.replace(outcome).is_none(), "{request:?} was answered twice");
        None
    }

    /// Grants the permit that an audit or a rebuild wants, and counts the step.
    pub(crate) fn after_coded_step(&mut self, device: DeviceId, pg: PgId, is_quiet: bool) {
        let Some(pool) = &mut self.coded else { return };
        if let Some((steps, _)) = pool.crash_in.as_mut().filter(|_| !is_quiet) {
            *steps = steps.saturating_sub(1);
        }
        if pool.permits > 0 && self.nodes[&device].pgs[&pg].wants_shard_permit() && (is_quiet || pool.rng.percent(30)) {
            pool.permits -= 1;
            self.node_after(MS, device, Item::Pg(pg, Event::Coded(Box::new(CodedEvent::Permit))));
        }
    }

    /// Deletes a PG's shards that are not of the device's position, as soon as it learns of that.
    pub(crate) fn drop_foreign_shards(&mut self, device: DeviceId, config: &CoreConfig) {
        let (Some(pool), Some(coding)) = (&mut self.coded, &config.coding) else { return };
        let layout = PgLayout { is_split: self.nodes[&device].is_split, ..self.layout };
        let position = coding.holders.iter().find(|holder| holder.device == device).map(|holder| holder.position);
        let holder = pool.holders.get_mut(&device).expect("known node");
        holder.shards.retain(|key, shard| layout.pg_of(key.chunk) != config.pg || Some(shard.position) == position);
        holder.damaged_stacks.retain(|stack| layout.pg_of(*stack) != config.pg || position.is_some());
    }
}

/// Replaces the cells in `local` by the stripes' data. A read-modify-write has the client's whole blocks there.
fn assemble_read(
    layout: Layout,
    mut local: Data,
    stripes: &[(CodedBlocks, Vec<Piece<Data>>)],
) -> Result<Assembled<Data>, String> {
    let mut wrong = Vec::new();
    if layout == Layout::Coded {
        local.clear();
    }
    for (index, (coded, pieces)) in stripes.iter().enumerate() {
        let values = match assemble(coded.header(), coded.blocks(), coded.checksums(), &fragments(pieces)) {
            Ok(blocks) => {
                wrong.push(blocks.bad);
                to_values(&blocks.value)
            }
            Err(_) if Bug::TrustShards.is_planted() => pieces.iter().flat_map(|piece| piece.data.clone()).collect(),
            Err(error) => return mismatch(index, coded.header(), error),
        };
        for (block, value) in coded.blocks().iter().zip(values) {
            match layout {
                Layout::Read(extent) => local[usize::from(block) - blocks_of(extent).start] = value,
                Layout::Blocks(all) => local[all.rank(block).expect("the layer has the block")] = value,
                Layout::Coded => local.push(value),
                Layout::Merge(_) => {}
            }
        }
    }
    Ok(Assembled::Verified(local, wrong))
}

fn mismatch(index: usize, header: &StripeHeader, error: ReadError) -> Result<Assembled<Data>, String> {
    match error {
        ReadError::BlockMismatch { .. } | ReadError::DigestMismatch { .. } => Ok(Assembled::Mismatch(index)),
        error => Err(format!("stripe {} is decoded from too few pieces: {error}", header.id())),
    }
}

fn fragments(pieces: &[Piece<Data>]) -> Vec<Fragment> {
    pieces.iter().map(|it| Fragment { position: it.position, offset: it.offset, data: to_bytes(&it.data) }).collect()
}

fn to_bytes(values: &[u64]) -> Bytes {
    values.iter().flat_map(|value| value.to_le_bytes()).collect()
}

fn to_values(bytes: &[u8]) -> Data {
    bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
}
