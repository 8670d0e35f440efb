//! Executes the requests that this device gets as a holder of shards. The replication core has checked their epoch.
//!
//! A request waits here for the rows of its shard stacks, so that it delays neither the data thread nor the link.
//!
//! **Invariant:** a PG's requests are executed in the order of their arrival, except that reads overtake the others,
//! and only in the epoch in which they arrived (E7).

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    ops::Bound,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use pflex_erasure::{Shard, ShardPosition, StripeHeader, shard_digest};
use pflex_proto::ids::{ChunkId, ChunkIndex, Epoch, PgId};

use crate::{
    checksummed_payload::Payload,
    device::DeviceError,
    replication::{
        Event, ListCursor,
        erasure::{Caller, CodedEvent, ListedStack, ShardError, ShardPage, ShardReply, ShardRequest, StripeKey},
    },
    store::{
        ApplyError, BlockRange, Durable, ListedShard, MetadataLocation, ReadData, ReadError, Ticket, owner_pg,
        shard_pg, shard_stack_of, views::Shards,
    },
    worker::{
        context::{env::Env, page_limits::PAGE_STACKS},
        disk::reader::{ReadCompletion, ReadCompletions},
        pacing::resync_throttle::ResyncThrottle,
        pg::{
            coding::{coded_event, holders_of},
            table::PgTable,
        },
    },
};

/// Maximum requests in one queue. A primary sends fewer, unless they time out behind a hung disk.
const MAX_WAITING: usize = 1024;

/// The components that a holder uses.
pub(crate) struct HolderContext<'a> {
    pub(crate) env: &'a Env,
    pub(crate) store: &'a mut Shards,
    pub(crate) pgs: &'a mut PgTable,
    pub(crate) resync: &'a ResyncThrottle,
    pub(crate) completions: &'a ReadCompletions,
}

/// The unanswered requests of all PGs.
#[derive(Debug, Default)]
pub(crate) struct ShardServer {
    /// For each PG its reads (`true`) and its other requests. No queue is empty.
    waiting: BTreeMap<(PgId, bool), VecDeque<Waiting>>,
    /// The changes whose reply waits until they are durable, by shard PG. After the reply, the replicas may free the
    /// blocks, so a power loss must not take the shard (E1).
    changes: HashMap<PgId, VecDeque<Change>>,
}

#[derive(Debug)]
struct Waiting {
    caller: Caller,
    request: ShardRequest<Payload>,
    epoch: Option<Epoch>,
    /// The rows that it needs and that are not cached yet.
    rows: Vec<ChunkId>,
}

#[derive(Debug)]
struct Change {
    ticket: Ticket,
    caller: Caller,
    stored: Option<StripeKey>,
}

impl ShardServer {
    pub(crate) fn serve(
        &mut self,
        cx: &mut HolderContext<'_>,
        pg: PgId,
        caller: Caller,
        request: ShardRequest<Payload>,
    ) {
        let queue = (pg, matches!(request, ShardRequest::Get(..)));
        let epoch = cx.pgs.get(&pg).and_then(|replica| replica.core.epoch());
        let mut waiting = Waiting { caller, epoch, rows: missing_rows(cx.store, pg, &request), request };
        match self.waiting.get(&queue).map_or(0, VecDeque::len) {
            0 if self.is_ready(cx.store, pg, &mut waiting) => self.execute(cx, pg, waiting),
            MAX_WAITING.. => cx.pgs.push(pg, served(caller, Err(ShardError::Refused))),
            _ => self.waiting.entry(queue).or_default().push_back(waiting),
        }
    }

    /// Executes the requests that need not wait any longer. Runs in every loop iteration.
    pub(crate) fn advance(&mut self, cx: &mut HolderContext<'_>) {
        if self.waiting.is_empty() {
            return;
        }
        let mut all = std::mem::take(&mut self.waiting);
        for (&(pg, _), queue) in &mut all {
            while let Some(waiting) = queue.pop_front_if(|first| self.is_ready(cx.store, pg, first)) {
                self.execute(cx, pg, waiting);
            }
        }
        all.retain(|_, queue| !queue.is_empty());
        self.waiting = all;
    }

    /// Answers the changes that have become durable. A failed store answers none, and their callers time out.
    pub(crate) fn on_durable(&mut self, pgs: &mut PgTable, durable: &[Durable]) {
        if self.changes.is_empty() {
            return;
        }
        for Durable { pg, through } in durable {
            let Some(changes) = self.changes.get_mut(pg) else { continue };
            while let Some(change) = changes.pop_front_if(|change| change.ticket <= *through) {
                pgs.push(owner_pg(*pg), served(change.caller, Ok(ShardReply::Done)));
            }
            if changes.is_empty() {
                self.changes.remove(pg);
            }
        }
    }

    fn is_ready(&self, store: &mut Shards, pg: PgId, waiting: &mut Waiting) -> bool {
        waiting.rows.retain(|row| !store.read_ahead(*row));
        // An audit takes a digest as proof that the shard is durable (E2).
        let is_volatile =
            |key| self.changes.get(&shard_pg(pg)).is_some_and(|all| all.iter().any(|it| it.stored == Some(key)));
        waiting.rows.is_empty() && !matches!(waiting.request, ShardRequest::Verify(key) if is_volatile(key))
    }

    fn execute(&mut self, cx: &mut HolderContext<'_>, pg: PgId, Waiting { caller, request, epoch, .. }: Waiting) {
        // A replica that is paused for a PG split has no configuration.
        let replica = cx.pgs.get(&pg).filter(|replica| replica.config.is_some() && replica.core.epoch() == epoch);
        let own = replica.and_then(|it| holders_of(&it.core).iter().find(|holder| holder.device == cx.env.own.device));
        let is_usable = cx.store.metadata_location() == MetadataLocation::Device;
        let Some(position) = own.map(|own| own.position).filter(|_| is_usable) else {
            return cx.pgs.push(pg, served(caller, Err(ShardError::Refused)));
        };
        let (stored, submitted) = match request {
            ShardRequest::Get(key, offsets) => {
                cx.env.counters.erasure.shard_reads.fetch_add(1, Relaxed);
                let Some(offsets) = BlockRange::new(offsets.start, offsets.end.saturating_sub(offsets.start)) else {
                    return cx.pgs.push(pg, served(caller, Err(ShardError::Refused)));
                };
                let reply = |read: ReadData| ShardReply::Data(Payload::verified(read.data, read.checksums));
                return read(cx, (pg, caller), (key, position), Some(offsets), reply);
            }
            ShardRequest::Verify(key) => {
                let reply = |read: ReadData| ShardReply::Digest(shard_digest(&read.checksums));
                return read(cx, (pg, caller), (key, position), None, reply);
            }
            ShardRequest::List(from) => {
                let page = list(cx.store, pg, from, position).map(ShardReply::Page);
                return cx.pgs.push(pg, served(caller, page));
            }
            ShardRequest::Put { chunk, .. } if cx.env.map.is_tree_deleted(chunk.vtree) => {
                return cx.pgs.push(pg, served(caller, Err(ShardError::TreeDeleted)));
            }
            ShardRequest::Put { chunk, header, position, data, may_use_reserve } => {
                // A seal ends with its epoch, so an older stripe is being rebuilt, and may use the spare space.
                let keep = match (may_use_reserve, Some(Epoch(header.id().epoch)) == epoch) {
                    (true, _) => 0,
                    (false, true) => cx.resync.units_withheld_from_clients(cx.store, false),
                    (false, false) => cx.resync.seal_reserve_units(cx.store),
                };
                let shard = Shard { position, data: data.data, checksums: data.checksums.to_vec() };
                (Some(StripeKey { chunk, id: header.id() }), put(cx.store, pg, (chunk, header), shard, keep).map(Some))
            }
            ShardRequest::Delete(keys) => (None, delete(cx.store, pg, &keys)),
            ShardRequest::Discard(stack) => (None, cx.store.discard_damaged_shards(pg, stack)),
        };
        let reply = match submitted {
            Ok(Some(ticket)) => {
                return self.changes.entry(shard_pg(pg)).or_default().push_back(Change { ticket, caller, stored });
            }
            Ok(None) => Ok(ShardReply::Done),
            Err(ApplyError::NoSpace { .. }) => Err(ShardError::NoSpace),
            Err(ApplyError::DamagedShards { .. }) => Err(ShardError::DamagedStack),
            Err(error) => {
                tracing::warn!(%pg, device = %cx.env.own.device, %error, "cannot change a shard");
                Err(ShardError::Refused)
            }
        };
        cx.pgs.push(pg, served(caller, reply));
    }
}

fn served(caller: Caller, reply: Result<ShardReply<Payload>, ShardError>) -> Event<Payload> {
    coded_event(CodedEvent::Served(caller, reply.unwrap_or_else(ShardReply::Failed)))
}

/// Starts loading the rows of a request, and returns those that it must wait for.
fn missing_rows(store: &mut Shards, pg: PgId, request: &ShardRequest<Payload>) -> Vec<ChunkId> {
    match request {
        ShardRequest::Put { chunk, .. } | ShardRequest::Get(StripeKey { chunk, .. }, _) => {
            Some(shard_stack_of(*chunk)).filter(|stack| !store.prefetch(*stack)).into_iter().collect()
        }
        ShardRequest::Verify(key) => vec![shard_stack_of(key.chunk)],
        ShardRequest::Delete(keys) => keys.iter().map(|key| shard_stack_of(key.chunk)).collect(),
        ShardRequest::List(from) => store.shard_stacks(pg, stacks_after(*from)).take(PAGE_STACKS).collect(),
        ShardRequest::Discard(_) => Vec::new(),
    }
}

/// Shard stacks follow all chunks in the index, so a list starts at the first possible one.
fn stacks_after(from: ListCursor) -> (Bound<ChunkId>, Bound<ChunkId>) {
    let first = ChunkId { index: ChunkIndex(0), ..shard_stack_of(ChunkId::default()) };
    match from {
        ListCursor::Start => (Bound::Included(first), Bound::Unbounded),
        ListCursor::After(stack) => (Bound::Excluded(stack), Bound::Unbounded),
        ListCursor::End => (Bound::Included(first), Bound::Excluded(first)),
    }
}

fn read(
    cx: &mut HolderContext<'_>,
    (pg, caller): (PgId, Caller),
    (key, position): (StripeKey, ShardPosition),
    offsets: Option<BlockRange>,
    reply: fn(ReadData) -> ShardReply<Payload>,
) {
    let device = cx.env.own.device;
    let failure = move |error: ReadError| match error {
        ReadError::Damaged { .. } => ShardError::DamagedStack,
        ReadError::Poisoned(_) | ReadError::Device { source: DeviceError::Closed, .. } => ShardError::Refused,
        error => {
            tracing::error!(%pg, %device, chunk = %key.chunk, stripe = %key.id, %error, "cannot read a shard");
            ShardError::Unreadable
        }
    };
    let error = match cx.store.read_shard(key.chunk, key.id, offsets) {
        Ok((found, mut read)) if found == position => {
            let answer =
                move |outcome: Result<ReadData, ReadError>| served(caller, outcome.map(reply).map_err(failure));
            if let Some(outcome) = read.take_outcome() {
                return cx.pgs.push(pg, answer(outcome));
            }
            let completions = cx.completions.clone();
            // Sending fails only if the device's event loop has ended.
            return read.when_done(move |it| drop(completions.send(ReadCompletion::Event { pg, found: answer(it) })));
        }
        _ if cx.env.map.is_tree_deleted(key.chunk.vtree) => ShardError::TreeDeleted,
        Ok(_) | Err(ReadError::NoShard { .. }) => ShardError::Missing,
        Err(error) => failure(error),
    };
    cx.pgs.push(pg, served(caller, Err(error)));
}

/// Stores a shard, in place of one that the device has kept from an earlier position.
fn put(
    store: &mut Shards,
    pg: PgId,
    (chunk, header): (ChunkId, Arc<StripeHeader>),
    shard: Shard,
    keep: usize,
) -> Result<Ticket, ApplyError> {
    let is_valid = header.digest(shard.position) == Some(shard_digest(&shard.checksums));
    match store.put_shard(pg, chunk, Arc::clone(&header), shard.clone(), keep) {
        Err(ApplyError::BadShard { id, .. }) if is_valid => {
            store.delete_shard(pg, chunk, id)?;
            store.put_shard(pg, chunk, header, shard, keep)
        }
        outcome => outcome,
    }
}

/// Skips a damaged stack, so that the other deletions go on. The audit discards that stack.
fn delete(store: &mut Shards, pg: PgId, keys: &[StripeKey]) -> Result<Option<Ticket>, ApplyError> {
    keys.iter().try_fold(None, |last, key| match store.delete_shard(pg, key.chunk, key.id) {
        Err(ApplyError::DamagedShards { .. }) => Ok(last),
        outcome => outcome.map(|ticket| ticket.max(last)),
    })
}

/// Lists the shards of `position`, and deletes those that the device has kept from an earlier one.
fn list(store: &mut Shards, pg: PgId, from: ListCursor, position: ShardPosition) -> Result<ShardPage, ShardError> {
    let page = store.list_shards(pg, stacks_after(from), PAGE_STACKS).map_err(|_| ShardError::Refused)?;
    let damaged =
        page.damaged.into_iter().map(|stack| (stack, ListedStack { stack, is_damaged: true, shards: Vec::new() }));
    let mut stacks: BTreeMap<_, _> = damaged.collect();
    for ListedShard { chunk, position: found, header } in page.shards {
        if found != position {
            store.delete_shard(pg, chunk, header.id()).map_err(|_| ShardError::Refused)?;
            continue;
        }
        let stack = shard_stack_of(chunk);
        let listed = stacks.entry(stack).or_insert(ListedStack { stack, is_damaged: false, shards: Vec::new() });
        listed.shards.push((chunk, header));
    }
    Ok(ShardPage { end: page.end.map_or(ListCursor::End, ListCursor::After), stacks: stacks.into_values().collect() })
}
