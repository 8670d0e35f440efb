//! Seals: a layer, or a client's write of a whole chunk, is encoded, stored on the holders, and ordered as a coded
//! write.
//!
//! A seal takes no lock, and waits here until its write can be ordered at once. So its last checks (E2 to E4, E9, E15)
//! and the ordering are one step, and a seal that ends has either been ordered or deletes its shards.

use std::sync::Arc;

use pflex_erasure::{BlockBitmap, StripeId};
use pflex_proto::ids::{ChunkId, DeviceId, LayerId, Member, OperationId};
use pflex_proto::layer_tree::{LayerResolution, Tree};
use pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE;

use super::{
    calls::Purpose,
    coder::{Coder, Scope},
    effect::{CodedEffect, Layout},
    event::{EncodedStripe, PartialRead, SealReason},
    fetch::Reader,
    message::{ShardError, ShardReply, ShardRequest},
    roster::{HolderState, Standing},
    types::{CodedBlocks, StripeKey},
};
use crate::{
    event::ClientWrite,
    layers::blocks,
    limits::{MAX_SEALS, MAX_WHOLE_CHUNKS, SEAL_TIMEOUT, WHOLE_CHUNK_TIMEOUT},
    operations::Lookup,
    scrub::repair::{RepairSource, Requester},
    types::{ClientKey, Extent, Head, LiveLayer, PgRejection, RequestId, Round, Time, WriteKind},
};

/// A stripe on its way to a coded write. The seal's id is the counter in the stripe's.
#[derive(Debug)]
pub(super) struct Seal<D> {
    chunk: ChunkId,
    layer: LayerId,
    origin: Origin<D>,
    deadline: Time,
    blocks: BlockBitmap,
    /// The blocks that were written since the layer was read (E3).
    overwritten: BlockBitmap,
    /// `None` until the stripe is encoded.
    shards: Option<SentShards>,
    salvage: Option<StripeId>,
}

#[derive(Debug)]
enum Origin<D> {
    /// A seal of a layer, with the tree by which the layer was read (E4).
    Layer(RequestId, SealReason, Arc<Tree>),
    WholeChunk(ClientWrite<D>),
}

#[derive(Debug)]
struct SentShards {
    coded: CodedBlocks,
    awaited: Vec<Member>,
    durable: Vec<Member>,
    /// A holder that had no space.
    full: Option<DeviceId>,
}

enum Verdict {
    Wait,
    Order,
    End(PgRejection),
    /// The seal ends because this complete holder has not answered in time.
    TimedOut(DeviceId),
}

impl<D> Seal<D> {
    pub(super) const fn request(&self) -> RequestId {
        match &self.origin {
            Origin::Layer(request, ..) | Origin::WholeChunk(ClientWrite { request, .. }) => *request,
        }
    }

    const fn is_for_space(&self) -> bool {
        matches!(self.origin, Origin::Layer(_, SealReason::Space, _))
    }

    const fn is_whole_chunk(&self) -> bool {
        matches!(self.origin, Origin::WholeChunk(_))
    }

    /// Takes back a holder's acknowledgement, so that the seal does not count on a shard that may be discarded.
    pub(super) fn distrust(&mut self, holder: Member) {
        if let Some(shards) = &mut self.shards {
            shards.awaited.retain(|member| *member != holder);
            shards.durable.retain(|member| *member != holder);
        }
    }
}

impl SentShards {
    /// An acknowledgement counts only for the incarnation that gave it: a restarted holder may have lost the shard
    /// (E13).
    fn is_on(&self, holder: &HolderState) -> bool {
        holder.config.member.is_some_and(|member| self.durable.contains(&member))
    }

    fn awaits(&self, holder: &HolderState) -> bool {
        holder.config.member.is_some_and(|member| self.awaited.contains(&member))
    }
}

impl<D: Clone> Coder<D> {
    pub(super) fn seal_layer(
        &mut self,
        scope: &mut Scope<'_, '_, D>,
        request: RequestId,
        (chunk, layer): (ChunkId, LayerId),
        reason: SealReason,
        salvage: Option<StripeId>,
    ) {
        if let Some(refusal) = scope.primary.not_ready(scope.base).or_else(|| scope.base.below_min_in_sync()) {
            return scope.cx.refuse(request, refusal);
        }
        if let (SealReason::Space, Some(absent)) = (reason, self.roster.absent(scope.cx.now)) {
            self.roster.propose_to_skip(scope, absent);
        }
        let has_room = self.seals.values().filter(|seal| !seal.is_whole_chunk()).count() < MAX_SEALS;
        let tree = scope.base.tree_of(chunk).filter(|tree| tree.resolve(layer) == LayerResolution::Live(layer));
        let Some(tree) = tree.filter(|_| has_room && self.has_holders(scope, reason)) else {
            return scope.cx.refuse(request, PgRejection::Busy);
        };
        let id = scope.base.next_round();
        let deadline = scope.cx.now.plus(SEAL_TIMEOUT);
        scope.emit(CodedEffect::ReadLayer(id, chunk, LiveLayer { layer, tree: Some(Arc::clone(&tree)) }));
        let origin = Origin::Layer(request, reason, tree);
        let none = BlockBitmap::EMPTY;
        self.seals.insert(
            id,
            Seal { chunk, layer, origin, deadline, blocks: none, overwritten: none, shards: None, salvage },
        );
    }

    /// Takes a client's write. A whole chunk is coded at once if every holder can take its shard.
    pub(crate) fn on_write(&mut self, scope: &mut Scope<'_, '_, D>, write: ClientWrite<D>) {
        let data = match &write.kind {
            WriteKind::Data(data) if self.may_code(scope, &write) => data.clone(),
            WriteKind::Data(_) | WriteKind::Zeroes | WriteKind::Coded(_) => {
                return scope.primary.on_write(scope.base, scope.cx, write);
            }
        };
        let id = scope.base.next_round();
        let deadline = scope.cx.now.plus(WHOLE_CHUNK_TIMEOUT);
        let chunk = write.chunk;
        let layer = write.head.layer;
        let blocks = bitmap(write.extent);
        let origin = Origin::WholeChunk(write);
        let overwritten = BlockBitmap::EMPTY;
        self.seals
            .insert(id, Seal { chunk, layer, origin, deadline, blocks, overwritten, shards: None, salvage: None });
        self.encode(scope, id, data);
    }

    fn may_code(&self, scope: &Scope<'_, '_, D>, write: &ClientWrite<D>) -> bool {
        let base = &*scope.base;
        blocks(write.extent) == base.chunk_blocks
            && !write.merge
            && scope.primary.is_serving()
            && base.below_min_in_sync().is_none()
            && base.operations.lookup(write.client, write.operation) == Lookup::New
            // Replicas compare a chunk without a tree by its checksums alone (E5).
            && base.trees.contains_key(&write.chunk.vtree)
            && self.seals.values().filter(|seal| seal.is_whole_chunk()).count() < MAX_WHOLE_CHUNKS
            && self.has_holders(scope, SealReason::Age)
            && self.roster.holders.iter().all(|holder| holder.slow_until <= scope.cx.now)
    }

    fn has_holders(&self, scope: &Scope<'_, '_, D>, reason: SealReason) -> bool {
        let is_present = |holder: &HolderState| holder.reachable.is_some() || !holder.config.is_complete;
        let are_present = match reason {
            SealReason::Age => self.roster.reaches_all(),
            SealReason::Space => self.roster.holders.iter().all(is_present),
        };
        are_present && self.roster.has_enough(scope.base, |_| true)
    }

    /// Discards a whole chunk that waits for its shards (E15), or a seal that the driver no longer wants.
    pub(crate) fn on_cancel(&mut self, scope: &mut Scope<'_, '_, D>, request: RequestId) {
        planted!(IgnoreCancelOfWholeChunk => return);
        let id = self.seals.iter().find(|(_, seal)| seal.request() == request).map(|(id, _)| *id);
        if let Some(seal) = id.and_then(|id| self.remove_seal(id)) {
            self.delete_shards_of(&seal);
            scope.cx.refuse(request, PgRejection::Cancelled);
        }
    }

    pub(super) fn on_layer_read(
        &mut self,
        scope: &mut Scope<'_, '_, D>,
        id: Round,
        blocks: BlockBitmap,
        read: Option<PartialRead<D>>,
    ) {
        let Some(seal) = self.seals.get_mut(&id) else { return };
        let chunk = seal.chunk;
        seal.blocks = blocks;
        match (read, seal.salvage.take()) {
            (None, _) => {
                self.end_seal(scope, id, PgRejection::Unrepaired);
                if scope.primary.repair_source(scope.base) == RepairSource::Available {
                    scope.primary.repair(scope.base, scope.cx, chunk, Extent::CHUNK, Requester::Seal);
                }
            }
            (Some(PartialRead { local, coded }), Some(lost)) => {
                let of_stripe = coded.iter().filter(|coded| coded.header().id() == lost);
                let read = PartialRead { local, coded: of_stripe.flat_map(CodedBlocks::singly).collect() };
                self.fetch_blocks(scope, (id, Reader::Seal), chunk, Layout::Coded, read);
            }
            (Some(read), None) if read.coded.is_empty() => self.encode(scope, id, read.local),
            (Some(read), None) => self.fetch_blocks(scope, (id, Reader::Seal), chunk, Layout::Blocks(blocks), read),
        }
    }

    /// Limits a salvage to the blocks that it found.
    pub(super) fn narrow_seal(&mut self, id: Round, blocks: BlockBitmap) {
        if let Some(seal) = self.seals.get_mut(&id) {
            seal.blocks = blocks;
        }
    }

    pub(super) fn encode(&mut self, scope: &mut Scope<'_, '_, D>, id: Round, data: D) {
        match self.seals.get(&id).map(|seal| seal.blocks) {
            Some(blocks) if blocks.is_empty() => self.end_seal(scope, id, PgRejection::Cancelled),
            Some(blocks) => scope.emit(CodedEffect::Encode { id, stripe: self.stripe_id(id), blocks, data }),
            None => {}
        }
    }

    /// Rounds never repeat on a device, and an epoch has one primary (S2).
    pub(super) const fn stripe_id(&self, seal: Round) -> StripeId {
        StripeId { epoch: self.epoch.0, counter: seal.0 }
    }

    pub(super) fn on_encoded(&mut self, scope: &mut Scope<'_, '_, D>, id: Round, stripe: Option<EncodedStripe<D>>) {
        let stripe_id = self.stripe_id(id);
        let scheme = self.roster.scheme;
        let Some(seal) = self.seals.get_mut(&id) else { return };
        let checked = stripe.and_then(|EncodedStripe { header, checksums, shards }| {
            let fits = (header.id(), header.scheme(), shards.len()) == (stripe_id, scheme, scheme.total_shards());
            Some((CodedBlocks::new(header, seal.blocks, checksums).filter(|_| fits)?, shards))
        });
        let Some((coded, shards)) = checked else { return self.end_seal(scope, id, PgRejection::Busy) };
        let chunk = seal.chunk;
        let may_use_reserve = seal.is_for_space();
        let mut awaited = Vec::new();
        planted!(AnySealUsesReserve => let may_use_reserve = true);
        for holder in &self.roster.holders {
            let position = holder.config.position;
            let (Some(member), Some(data)) = (holder.reachable, shards.get(position.index())) else { continue };
            let header = Arc::clone(coded.header());
            let data = data.clone();
            let put = ShardRequest::Put { chunk, header, position, data, may_use_reserve };
            self.calls.extend([scope.call(member, Purpose::Seal(id), put)]);
            awaited.push(member);
        }
        seal.shards = Some(SentShards { coded, awaited, durable: Vec::new(), full: None });
    }

    pub(super) fn on_shard_stored(&mut self, id: Round, holder: Member, reply: &ShardReply<D>) {
        let Some(shards) = self.seals.get_mut(&id).and_then(|seal| seal.shards.as_mut()) else { return };
        let Some(at) = shards.awaited.iter().position(|member| *member == holder) else { return };
        shards.awaited.swap_remove(at);
        if matches!(reply, ShardReply::Done) {
            shards.durable.push(holder);
        } else if matches!(reply, ShardReply::Failed(ShardError::NoSpace)) {
            shards.full = Some(holder.device);
        } else if matches!(reply, ShardReply::Failed(ShardError::DamagedStack)) {
            self.request_audit(false);
        }
    }

    /// Orders or ends the seals that need not wait any longer.
    pub(super) fn advance_seals(&mut self, scope: &mut Scope<'_, '_, D>) {
        self.note_writes(scope);
        let mut next = Round(0);
        while let Some((&id, seal)) = self.seals.range(next..).next() {
            next = Round(id.0 + 1);
            match self.verdict(scope, seal) {
                Verdict::Wait => continue,
                Verdict::Order => self.order(scope, id),
                Verdict::End(refusal) => self.end_seal(scope, id, refusal),
                Verdict::TimedOut(device) => {
                    if seal.is_for_space() {
                        self.roster.propose_to_skip(scope, device);
                    }
                    // Without this mark, every whole chunk would wait for the silent holder in turn.
                    if let Some(holder) = self.roster.get_mut(device) {
                        holder.slow_until = scope.cx.now.plus(SEAL_TIMEOUT);
                    }
                    self.end_seal(scope, id, PgRejection::Busy);
                }
            }
            self.note_writes(scope);
        }
    }

    /// Marks the blocks that this event's writes change, so that no seal puts an older block back over an acknowledged
    /// write (E3). These writes are still in the window, because they cannot have committed yet.
    fn note_writes(&mut self, scope: &Scope<'_, '_, D>) {
        let noted = std::mem::replace(&mut self.noted, scope.base.last);
        planted!(SealOverWrites => return);
        if self.seals.is_empty() || noted == self.noted {
            return;
        }
        for write in scope.primary.window.after(noted).map(|entry| &entry.write) {
            for seal in self.seals.values_mut().filter(|seal| seal.chunk == write.chunk) {
                // A client's whole chunk is ordered after `write`, and so must replace the blocks of `write`.
                let Origin::Layer(_, _, tree) = &seal.origin else { continue };
                if tree.resolve(write.layer) == LayerResolution::Live(seal.layer) {
                    bitmap(write.extent).iter().for_each(|block| seal.overwritten.insert(block));
                }
            }
        }
    }

    fn verdict(&self, scope: &Scope<'_, '_, D>, seal: &Seal<D>) -> Verdict {
        let primary = &*scope.primary;
        let base = &*scope.base;
        let is_tree_new =
            matches!(&seal.origin, Origin::Layer(_, _, tree) if base.trees.get(&seal.chunk.vtree) != Some(tree));
        planted!(SealAcrossTrees => let is_tree_new = false);
        // The minimum of replicas may have risen since the seal began (E9).
        let has_enough = self.roster.has_enough(base, |_| true);
        planted!(KeepOldMinimum => let has_enough = true);
        if is_tree_new || !has_enough {
            return Verdict::End(PgRejection::Busy);
        }
        let is_late = scope.cx.now > seal.deadline;
        let not_yet = if is_late { Verdict::End(PgRejection::Busy) } else { Verdict::Wait };
        let Some(shards) = &seal.shards else { return not_yet };
        let proposed = primary.membership.proposed_holder();
        planted!(SkipProposedHolder => let proposed = None);
        for holder in self.roster.holders.iter().filter(|holder| !shards.is_on(holder)) {
            let is_needed = holder.config.is_complete || proposed == Some(holder.config.device) || !seal.is_for_space();
            planted!(SkipCompleteHolder => let is_needed = false);
            planted!(OrderBeforeShardsAreDurable => continue);
            match (shards.awaits(holder), is_needed) {
                // The seal does not wait: this holder may be frozen, and a later audit will rebuild its shard.
                (true, false) if holder.standing == Standing::Unknown => {}
                (true, _) if !is_late => return Verdict::Wait,
                (true, true) => return Verdict::TimedOut(holder.config.device),
                (false, true) => {
                    return Verdict::End(
                        shards.full.map_or(PgRejection::Busy, |device| PgRejection::NoSpace { device }),
                    );
                }
                (_, false) => {}
            }
        }
        let must_wait = primary.locks.is_locked(seal.chunk)
            || primary.window.is_full()
            || primary.window.would_diverge(seal.chunk, seal.layer, shards.coded.span(), base.max_divergence);
        if must_wait { not_yet } else { Verdict::Order }
    }

    fn order(&mut self, scope: &mut Scope<'_, '_, D>, id: Round) {
        let left = self.seals.get(&id).and_then(|seal| seal.shards.as_ref()?.coded.without(seal.overwritten));
        let Some(coded) = left else { return self.end_seal(scope, id, PgRejection::Busy) };
        let Some(Seal { chunk, layer, origin, shards: Some(shards), .. }) = self.remove_seal(id) else { return };
        let extent = coded.span();
        let kind = WriteKind::Coded(Arc::new(coded));
        let write = match origin {
            Origin::WholeChunk(write) => ClientWrite { kind, creates_chunk: false, ..write },
            Origin::Layer(request, ..) => ClientWrite {
                request,
                epoch: self.epoch,
                client: ClientKey::SEALER,
                operation: OperationId(0),
                low_water: OperationId(0),
                chunk,
                head: Head { layer, ..Head::default() },
                extent,
                kind,
                merge: false,
                creates_chunk: false,
                spare: false,
                fua: false,
                trace: None,
            },
        };
        let before = scope.base.last;
        planted!(OrderWholeChunkUnchecked => return scope.primary.order(scope.base, scope.cx, write));
        // `on_write` checks the write again, then orders or answers it. Otherwise a write that was resent or fenced
        // while it waited for its shards could land over newer data (E15).
        scope.primary.on_write(scope.base, scope.cx, write);
        if scope.base.last == before {
            return self.delete_now(StripeKey { chunk, id: self.stripe_id(id) });
        }
        planted!(SkipAuditedHolder => return);
        self.roster.holders.iter_mut().filter(|holder| !shards.is_on(holder)).for_each(HolderState::start_over);
    }

    /// Ends a seal without a coded write. A whole chunk is replicated instead.
    pub(super) fn end_seal(&mut self, scope: &mut Scope<'_, '_, D>, id: Round, refusal: PgRejection) {
        let Some(seal) = self.remove_seal(id) else { return };
        self.delete_shards_of(&seal);
        match seal.origin {
            Origin::Layer(request, ..) => scope.cx.refuse(request, refusal),
            // The chunk's blocks may have been freed during the wait, so the write must reserve space again (S4).
            Origin::WholeChunk(write) => {
                scope.primary.on_write(scope.base, scope.cx, ClientWrite { creates_chunk: true, ..write });
            }
        }
    }

    fn remove_seal(&mut self, id: Round) -> Option<Seal<D>> {
        self.remove_fetch(id);
        self.seals.remove(&id)
    }

    pub(super) fn delete_shards_of(&mut self, seal: &Seal<D>) {
        if let Some(shards) = &seal.shards {
            self.delete_now(StripeKey { chunk: seal.chunk, id: shards.coded.header().id() });
        }
    }
}

fn bitmap(extent: Extent) -> BlockBitmap {
    let first = extent.offset / BLOCK_SIZE;
    (first..first + blocks(extent)).filter_map(|block| u8::try_from(block).ok()).collect()
}
