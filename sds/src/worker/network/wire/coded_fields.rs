//! Wire encoding of what coded pools add: coded blocks, the stripes in sums, and the messages to and from holders.
//!
//! A stripe's header has its stored encoding, after its length as a `u16`. A bitmap of blocks is four `u64`, and a
//! stripe's id two. No message of a replicated pool has any of this.

use std::sync::Arc;

use pflex_erasure::{BlockBitmap, BlockSize, ShardPosition, StripeHeader, StripeId};
use pflex_proto::{
    codec::CodecError,
    data::BLOCK_WORDS,
    sizes_and_chunk_to_pg::{BLOCK_SIZE, BLOCKS_PER_CHUNK},
};

use super::{Decoder, Encoder};
use crate::{
    checksummed_payload::Payload,
    replication::{
        Body, Extent,
        erasure::{CodedBlocks, ListedStack, ShardError, ShardMessage, ShardPage, ShardReply, ShardRequest, StripeKey},
        limits::{AUDIT_PAGE_SHARDS, DELETION_BATCH},
    },
    worker::context::page_limits::PAGE_STACKS,
};

/// The tags of a request to a holder and of its reply. The id follows, and then a tag for the kind.
pub(super) const REQUEST: u8 = 41;
pub(super) const REPLY: u8 = 42;

/// Each error is sent as its index.
const ERRORS: [ShardError; 6] = [
    ShardError::Refused,
    ShardError::Missing,
    ShardError::Unreadable,
    ShardError::DamagedStack,
    ShardError::NoSpace,
    ShardError::TreeDeleted,
];

/// Returns the blocks of a shard that a message carries.
pub(super) const fn payload(message: &ShardMessage<Payload>) -> Option<&Payload> {
    match message {
        ShardMessage::Request(_, ShardRequest::Put { data, .. }) | ShardMessage::Reply(_, ShardReply::Data(data)) => {
            Some(data)
        }
        ShardMessage::Request(..) | ShardMessage::Reply(..) => None,
    }
}

pub(super) fn extent_of_run(first_block: u16, blocks: u16) -> Extent {
    Extent { offset: u32::from(first_block) * BLOCK_SIZE, length: u32::from(blocks) * BLOCK_SIZE }
}

impl Encoder<'_> {
    pub(super) fn coded_blocks(&mut self, coded: &CodedBlocks) {
        self.header(coded.header()).bitmap(coded.blocks());
        self.list(coded.checksums(), |encoder, checksum| _ = encoder.put(checksum));
    }

    pub(super) fn locations(&mut self, stripes: &[(StripeId, BlockBitmap)]) {
        self.list(stripes, |encoder, (id, blocks)| _ = encoder.put(&id.epoch).put(&id.counter).bitmap(*blocks));
    }

    pub(super) fn shard_message(&mut self, message: &ShardMessage<Payload>) -> &mut Self {
        match message {
            ShardMessage::Request(id, request) => self.put(&REQUEST).put(&id.0).shard_request(request),
            ShardMessage::Reply(id, reply) => self.put(&REPLY).put(&id.0).shard_reply(reply),
        }
    }

    fn shard_request(&mut self, request: &ShardRequest<Payload>) -> &mut Self {
        match request {
            ShardRequest::Put { chunk, header, position, data, may_use_reserve } => {
                self.put(&1_u8).put(chunk).header(header).put(&(position.index() as u8)).put(may_use_reserve);
                self.payload(data);
                self
            }
            ShardRequest::Get(key, offsets) => self.put(&2_u8).key(key).put(&offsets.start).put(&offsets.end),
            ShardRequest::Verify(key) => self.put(&3_u8).key(key),
            ShardRequest::List(from) => self.put(&4_u8).cursor(*from),
            ShardRequest::Delete(keys) => self.put(&5_u8).list(keys, |encoder, key| _ = encoder.key(key)),
            ShardRequest::Discard(stack) => self.put(&6_u8).put(stack),
        }
    }

    fn shard_reply(&mut self, reply: &ShardReply<Payload>) -> &mut Self {
        match reply {
            ShardReply::Done => self.put(&1_u8),
            ShardReply::Data(data) => {
                self.put(&2_u8).payload(data);
                self
            }
            ShardReply::Digest(digest) => self.put(&3_u8).put(digest),
            ShardReply::Page(page) => self.put(&4_u8).cursor(page.end).list(&page.stacks, |encoder, stack| {
                encoder.put(&stack.stack).put(&stack.is_damaged);
                encoder.list(&stack.shards, |encoder, (chunk, header)| _ = encoder.put(chunk).header(header));
            }),
            ShardReply::Failed(error) => {
                let index = ERRORS.iter().position(|known| known == error).expect("the table has every error");
                self.put(&5_u8).put(&(index as u8))
            }
        }
    }

    fn header(&mut self, header: &StripeHeader) -> &mut Self {
        self.put(&(header.encoded_len() as u16));
        header.encode(&mut *self.out);
        self
    }

    fn bitmap(&mut self, blocks: BlockBitmap) -> &mut Self {
        for word in blocks.words() {
            self.put(&word);
        }
        self
    }

    fn key(&mut self, key: &StripeKey) -> &mut Self {
        self.put(&key.chunk).put(&key.id.epoch).put(&key.id.counter)
    }
}

impl Decoder<'_> {
    /// Decodes the blocks of a write or a run, whose extent must be their span.
    pub(super) fn coded_blocks(&mut self, span: Extent) -> Result<Arc<CodedBlocks>, CodecError> {
        let header = self.header()?;
        let blocks = self.bitmap()?;
        let coded = CodedBlocks::new(header, blocks, self.body.list(BLOCKS_PER_CHUNK as usize)?);
        coded.filter(|coded| coded.span() == span).map(Arc::new).ok_or(invalid("set of coded blocks", 0))
    }

    /// Decodes a layer's stripes. They must have different blocks, out of those `written`.
    pub(super) fn locations(
        &mut self,
        written: [u64; BLOCK_WORDS],
    ) -> Result<Vec<(StripeId, BlockBitmap)>, CodecError> {
        let stripes = self.list(BLOCKS_PER_CHUNK as usize, |decoder| Ok((decoder.stripe_id()?, decoder.bitmap()?)))?;
        let mut local = BlockBitmap::from_words(written);
        for (_, blocks) in &stripes {
            if !blocks.without(local).is_empty() {
                return Err(invalid("set of a stripe's blocks in a layer", 0));
            }
            local = local.without(*blocks);
        }
        Ok(stripes)
    }

    pub(super) fn shard_request(&mut self) -> Result<Body<Payload>, CodecError> {
        let id = self.round()?;
        let request = match self.get::<u8>()? {
            1 => self.put_request()?,
            2 => {
                let key = self.key()?;
                let start = self.get::<u16>()?;
                let end = self.get::<u16>()?;
                if start >= end {
                    return Err(invalid("range of a shard", 0));
                }
                ShardRequest::Get(key, start..end)
            }
            3 => ShardRequest::Verify(self.key()?),
            4 => ShardRequest::List(self.cursor()?),
            5 => ShardRequest::Delete(self.list(DELETION_BATCH, Self::key)?),
            6 => ShardRequest::Discard(self.get()?),
            other => return Err(invalid("request to a holder", other)),
        };
        Ok(Body::Shard(Box::new(ShardMessage::Request(id, request))))
    }

    pub(super) fn shard_reply(&mut self) -> Result<Body<Payload>, CodecError> {
        let id = self.round()?;
        let reply = match self.get::<u8>()? {
            1 => ShardReply::Done,
            2 => ShardReply::Data(self.piece()?),
            3 => ShardReply::Digest(self.get()?),
            4 => ShardReply::Page(ShardPage { end: self.cursor()?, stacks: self.list(PAGE_STACKS, Self::stack)? }),
            5 => {
                let index = self.get::<u8>()?;
                ShardReply::Failed(*ERRORS.get(usize::from(index)).ok_or(invalid("error of a holder", index))?)
            }
            other => return Err(invalid("reply of a holder", other)),
        };
        Ok(Body::Shard(Box::new(ShardMessage::Reply(id, reply))))
    }

    /// Accepts only the shard that the header describes. The caller checks the data against its checksums.
    fn put_request(&mut self) -> Result<ShardRequest<Payload>, CodecError> {
        let chunk = self.get()?;
        let header = self.header()?;
        let index = self.get::<u8>()?;
        let position = ShardPosition::new(index);
        let may_use_reserve = self.get()?;
        let data = self.piece()?;
        let is_whole = data.data.len() == header.shard_len() && data.checksums.len() == usize::from(header.width());
        if !is_whole || header.digest(position) != Some(pflex_erasure::shard_digest(&data.checksums)) {
            return Err(invalid("shard of a position", index));
        }
        Ok(ShardRequest::Put { chunk, header, position, data, may_use_reserve })
    }

    fn stack(&mut self) -> Result<ListedStack, CodecError> {
        let stack = self.get()?;
        let is_damaged = self.get()?;
        let shards = self.list(AUDIT_PAGE_SHARDS, |decoder| Ok((decoder.get()?, decoder.header()?)))?;
        Ok(ListedStack { stack, is_damaged, shards })
    }

    fn header(&mut self) -> Result<Arc<StripeHeader>, CodecError> {
        let length = self.get::<u16>()?;
        let bytes = self.body.take(length.into())?;
        let version = bytes.first().copied().unwrap_or_default();
        StripeHeader::decode(bytes, BlockSize::STANDARD).map(Arc::new).map_err(|_| invalid("stripe header", version))
    }

    fn bitmap(&mut self) -> Result<BlockBitmap, CodecError> {
        Ok(BlockBitmap::from_words([self.get()?, self.get()?, self.get()?, self.get()?]))
    }

    pub(super) fn stripe_id(&mut self) -> Result<StripeId, CodecError> {
        Ok(StripeId { epoch: self.get()?, counter: self.get()? })
    }

    fn key(&mut self) -> Result<StripeKey, CodecError> {
        Ok(StripeKey { chunk: self.get()?, id: self.stripe_id()? })
    }
}

fn invalid(what: &'static str, value: u8) -> CodecError {
    CodecError::BadTag { what, value: value.into() }
}
