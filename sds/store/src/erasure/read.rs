//! Reads of ranges with coded blocks. The store reads the local blocks, and releases them only together with the
//! fetched ones (E11).

use bytes::{Bytes, BytesMut};
use pflex_checksum::Verifier;
use pflex_proto::{
    ids::{ChunkId, LayerId, Version},
    layer_tree::{Tree, View},
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};

use super::stripes::CodedBlocks;
use crate::{
    Store,
    error::ReadError,
    pending_read::Read,
    types::{BlockRange, ReadData},
};

const BLOCK: usize = BLOCK_SIZE as usize;

/// A read that may need stripes.
#[derive(Debug)]
pub enum LocatedRead {
    /// No block of the range is coded, or the read has failed.
    Local(Read),
    /// Some blocks must be fetched from their holders.
    Coded(CodedRead),
}

/// A read of the local blocks of a range that has coded ones too.
#[derive(Debug)]
pub struct CodedRead {
    stack: ChunkId,
    range: BlockRange,
    coded: Vec<CodedBlocks>,
    local: Read,
}

/// The result of a [`CodedRead`], which lacks the coded blocks.
#[derive(Debug)]
pub struct IncompleteData {
    stack: ChunkId,
    range: BlockRange,
    coded: Vec<CodedBlocks>,
    /// Has zeros in place of the coded blocks.
    local: ReadData,
}

impl Store {
    /// Like [`Self::read_through`], or without a view [`Self::read`], which fail if a block is coded.
    pub fn read_located(&mut self, view: Option<&View>, stack: ChunkId, range: BlockRange) -> LocatedRead {
        if let Err(error) = self.load(stack) {
            return LocatedRead::Local(Read::ready(Err(error.into())));
        }
        if let Some(entry) = self.chunks.cache.get(&stack).filter(|entry| entry.visible().stripes().is_some()) {
            let base = view.is_none().then(|| Tree::new().view(LayerId(0)));
            let view = view.or(base.as_ref()).expect("there is a view either way");
            let coded = entry.visible().coded_through(view, stack.index, range);
            if !coded.is_empty() {
                let local = self.read_around(view, stack, range, &coded);
                return LocatedRead::Coded(CodedRead { stack, range, coded, local });
            }
        }
        LocatedRead::Local(match view {
            Some(view) => self.read_through(view, stack, range),
            None => self.read(stack, range),
        })
    }
}

impl LocatedRead {
    /// Returns the read of the local blocks, and the coded blocks. The read has zeros in their place: the caller must
    /// fill in the coded blocks, or a client would get zeros for its data (E11).
    pub fn into_parts(self) -> (Read, Vec<CodedBlocks>) {
        match self {
            Self::Local(read) => (read, Vec::new()),
            Self::Coded(CodedRead { local, coded, .. }) => (local, coded),
        }
    }
}

impl CodedRead {
    /// Returns the blocks to fetch, which need not wait for the local ones.
    pub fn coded(&self) -> &[CodedBlocks] {
        &self.coded
    }

    /// Calls `done` once the local blocks are read, on the thread that completes the read.
    pub fn when_done(self, done: impl FnOnce(Result<IncompleteData, ReadError>) + Send + 'static) {
        let Self { stack, range, coded, local } = self;
        local.when_done(move |outcome| done(outcome.map(|local| IncompleteData { stack, range, coded, local })));
    }
}

impl IncompleteData {
    /// Returns the blocks to fetch.
    pub fn coded(&self) -> &[CodedBlocks] {
        &self.coded
    }

    /// Returns the chunk's version when the read was issued, or `None` if it was unsynced.
    pub const fn version(&self) -> Option<Version> {
        self.local.version
    }

    /// Returns the whole range. `fetched` has the blocks of each element of [`Self::coded`], without gaps.
    ///
    /// # Errors
    /// [`ReadError::Coded`] if a block is missing or does not match the replica's checksum (E10).
    pub fn complete(self, fetched: &[Bytes]) -> Result<ReadData, ReadError> {
        let Self { stack, range, coded, local: ReadData { data, mut checksums, version } } = self;
        let mut blocks = Vec::new();
        let mut verifier = Verifier::default();
        for (part, coded) in coded.iter().enumerate() {
            let mut found = fetched.get(part).map_or(&[][..], |bytes| &bytes[..]).chunks_exact(BLOCK);
            for (block, checksum) in coded.iter() {
                let bytes = found.next().filter(|bytes| verifier.matches(checksum, bytes));
                let at = usize::from(u16::from(block) - range.first());
                blocks.push((at, bytes.ok_or(ReadError::Coded { chunk: stack, block: block.into() })?));
                checksums[at] = checksum;
            }
        }
        if coded.len() == 1 && blocks.len() == checksums.len() {
            return Ok(ReadData { data: fetched[0].slice(..range.bytes()), checksums, version });
        }
        let mut data = BytesMut::from(data);
        blocks.into_iter().for_each(|(at, bytes)| data[at * BLOCK..][..BLOCK].copy_from_slice(bytes));
        Ok(ReadData { data: data.freeze(), checksums, version })
    }
}
