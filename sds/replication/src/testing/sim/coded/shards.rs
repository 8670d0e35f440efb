//! A model of one holder's shards: what is durable, what a fault has damaged, and how much space is left.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pflex_checksum::{Checksum, ChecksumKind};
use pflex_erasure::{ShardPosition, StripeHeader, WorkingSpace, shard_digest};
use pflex_proto::ids::{ChunkId, ChunkIndex};

use super::super::store::Data;
use crate::{
    ChunkRange, ListCursor,
    erasure::{ListedStack, ShardError, ShardPage, ShardReply, ShardRequest, StripeKey},
};

/// In blocks, so that the seal reserve takes one shard of any scheme.
const WORKING_SPACE: WorkingSpace = WorkingSpace::from_bytes(8);

#[derive(Default)]
pub(super) struct ShardStore {
    pub(super) shards: BTreeMap<StripeKey, StoredShard>,
    pub(super) damaged_stacks: BTreeSet<ChunkId>,
    /// The blocks that it has room for, while it is short of space.
    pub(super) capacity: Option<u64>,
    /// Is added to the time that storing a shard takes.
    pub(super) put_delay: u64,
    pub(super) behaviour: Behaviour,
    /// The shards that it was asked to verify.
    pub(super) verified: BTreeSet<StripeKey>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum Behaviour {
    #[default]
    Answers,
    Refuses,
    Silent,
}

#[derive(Clone)]
pub(super) struct StoredShard {
    header: Arc<StripeHeader>,
    pub(super) position: ShardPosition,
    data: Data,
    pub(super) durable_at: u64,
    pub(super) defect: Option<Defect>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Defect {
    Unreadable,
    /// The holder returns other data, with checksums that match it.
    Wrong,
}

/// Returns the stack of a chunk's shards. Two chunks share one, and a PG split keeps them together.
pub(super) const fn shard_stack_of(chunk: ChunkId) -> ChunkId {
    ChunkId { index: ChunkIndex(chunk.index.0 & !2), ..chunk }
}

/// Returns where a page of `limit` of these ascending stacks ends.
pub(super) fn page_end(stacks: &BTreeSet<ChunkId>, limit: usize, range: ChunkRange) -> ListCursor {
    stacks.iter().nth(limit - 1).map_or(range.to, |last| ListCursor::After(*last))
}

pub(super) fn checksums(data: &[u64]) -> Vec<Checksum> {
    data.iter().map(|value| ChecksumKind::Crc32c.of(&value.to_le_bytes())).collect()
}

pub(super) fn digest(shard: &[u64]) -> u32 {
    shard_digest(&checksums(shard))
}

impl ShardStore {
    pub(super) fn used(&self) -> u64 {
        self.shards.values().map(|shard| shard.data.len() as u64).sum()
    }

    pub(super) fn durable(&self, key: StripeKey, now: u64) -> Option<&StoredShard> {
        self.shards.get(&key).filter(|shard| shard.durable_at <= now)
    }

    pub(super) fn has_good(&self, key: StripeKey, now: u64) -> bool {
        self.durable(key, now).is_some_and(|shard| shard.defect.is_none()) && !self.is_damaged(key.chunk)
    }

    /// Executes a request for the PG whose chunks `is_in_pg` selects. Changes are durable at `done_at`.
    pub(super) fn serve(
        &mut self,
        request: ShardRequest<Data>,
        (now, done_at): (u64, u64),
        is_in_pg: impl Fn(ChunkId) -> bool,
        page_stacks: usize,
    ) -> Result<ShardReply<Data>, ShardError> {
        Ok(match request {
            ShardRequest::Put { chunk, header, position, data, may_use_reserve } => {
                assert_eq!(header.digest(position), Some(digest(&data)), "E10: a wrong shard is sent");
                if self.is_damaged(chunk) {
                    return Err(ShardError::DamagedStack);
                }
                let free = self.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(self.used()));
                if WORKING_SPACE.available(free, may_use_reserve) < data.len() as u64 {
                    return Err(ShardError::NoSpace);
                }
                let key = StripeKey { chunk, id: header.id() };
                let durable_at = self.shards.get(&key).map_or(done_at, |copy| copy.durable_at.min(done_at));
                self.shards.insert(key, StoredShard { header, position, data, durable_at, defect: None });
                ShardReply::Done
            }
            ShardRequest::Get(key, offsets) => {
                ShardReply::Data(self.read(key, now)?[usize::from(offsets.start)..usize::from(offsets.end)].to_vec())
            }
            ShardRequest::Verify(key) => {
                self.verified.insert(key);
                ShardReply::Digest(digest(&self.read(key, now)?))
            }
            ShardRequest::List(from) => {
                ShardReply::Page(self.list(ChunkRange::after(from), now, is_in_pg, page_stacks))
            }
            ShardRequest::Delete(keys) => {
                self.shards.retain(|key, _| !keys.contains(key));
                ShardReply::Done
            }
            ShardRequest::Discard(stack) => {
                if self.damaged_stacks.remove(&stack) {
                    self.shards.retain(|key, _| shard_stack_of(key.chunk) != stack);
                }
                ShardReply::Done
            }
        })
    }

    fn is_damaged(&self, chunk: ChunkId) -> bool {
        self.damaged_stacks.contains(&shard_stack_of(chunk))
    }

    fn read(&self, key: StripeKey, now: u64) -> Result<Data, ShardError> {
        if self.is_damaged(key.chunk) {
            return Err(ShardError::DamagedStack);
        }
        let shard = self.durable(key, now).ok_or(ShardError::Missing)?;
        match shard.defect {
            None => Ok(shard.data.clone()),
            Some(Defect::Unreadable) => Err(ShardError::Unreadable),
            Some(Defect::Wrong) => {
                // No three of these errors cancel out, whatever they are multiplied by.
                let error = match shard.position.index() {
                    byte @ 0..8 => 1 << (8 * byte),
                    8 => 0x0101_0101_0101_0101,
                    _ => 0x0102_0304_0506_0708,
                };
                Ok(shard.data.iter().map(|value| value ^ error).collect())
            }
        }
    }

    fn list(&self, range: ChunkRange, now: u64, is_in_pg: impl Fn(ChunkId) -> bool, limit: usize) -> ShardPage {
        let all = self.shards.keys().map(|key| shard_stack_of(key.chunk)).chain(self.damaged_stacks.iter().copied());
        let stacks: BTreeSet<ChunkId> = all.filter(|stack| range.contains(*stack) && is_in_pg(*stack)).collect();
        let listed = |&stack: &ChunkId| {
            let is_damaged = self.damaged_stacks.contains(&stack);
            let of_stack = self.shards.iter().filter(|(key, _)| shard_stack_of(key.chunk) == stack);
            let readable = of_stack.filter(|(_, shard)| shard.durable_at <= now && !is_damaged);
            let shards = readable.map(|(key, shard)| (key.chunk, Arc::clone(&shard.header))).collect();
            ListedStack { stack, is_damaged, shards }
        };
        ShardPage { end: page_end(&stacks, limit, range), stacks: stacks.iter().take(limit).map(listed).collect() }
    }
}
