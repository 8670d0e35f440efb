//! The manifest: the log of changes to the [`Tables`], from which an open rebuilds them.
//!
//! Its blocks are numbered, and fill the first half of a segment; the second half has a copy. So a damaged block loses
//! nothing. A block, little-endian: crc u32 (of the rest, continuing the salt), number u64, the manifest's previous
//! segment u32, whether it ends a commit u8, length of the payload u16, payload, zeros.

use std::collections::VecDeque;

use bytes::Bytes;
use pflex_proto::codec::{Reader, Wire as _};

use super::{
    anchor::Anchor,
    area::{Area, SEGMENT},
    segments::{Segments, start_of},
    tables::Tables,
    writer::Failure,
};
use crate::device::ALIGNMENT;

const HEADER_BYTES: usize = 4 + 8 + 4 + 1 + 2;
pub(super) const PAYLOAD_BYTES: usize = ALIGNMENT - HEADER_BYTES;
const HALF: usize = SEGMENT / 2;
pub(super) const SEGMENT_BLOCKS: u64 = (HALF / ALIGNMENT) as u64;

struct Block<'a> {
    previous: u32,
    ends_commit: bool,
    payload: &'a [u8],
}

/// The segments of the blocks that an open would replay, oldest first.
#[derive(Debug, Default)]
pub(super) struct Manifest {
    segments: VecDeque<u32>,
}

/// Returns the most segments that appending a commit of this size takes.
pub(super) const fn segments_for(bytes: usize) -> usize {
    (bytes / PAYLOAD_BYTES + 1).div_ceil(SEGMENT_BLOCKS as usize)
}

impl Manifest {
    /// Replays the blocks that `anchor` names. The error says what is unreadable.
    pub(super) fn replay(area: &Area, anchor: &Anchor) -> Result<(Self, Tables), String> {
        let unreadable = |number| format!("both copies of block {number} of its manifest are unreadable");
        let ordinals = anchor.first / SEGMENT_BLOCKS..anchor.end.div_ceil(SEGMENT_BLOCKS);
        let mut segments = VecDeque::new();
        let mut segment = anchor.last_segment;
        for number in ordinals.clone().rev().map(|ordinal| ordinal * SEGMENT_BLOCKS) {
            segments.push_front(segment);
            let block = read_block(area, anchor.salt, segment, number).ok_or_else(|| unreadable(number))?;
            segment = Block::decode(&block, anchor.salt, number).ok_or_else(|| unreadable(number))?.previous;
        }
        let mut tables = Tables::default();
        let mut commit = Vec::new();
        for (ordinal, &segment) in ordinals.zip(&segments) {
            let half = area.read(start_of(segment), HALF).unwrap_or_default();
            let start = ordinal * SEGMENT_BLOCKS;
            for number in start.max(anchor.first)..(start + SEGMENT_BLOCKS).min(anchor.end) {
                let at = (number - start) as usize * ALIGNMENT;
                let copy = &mut None;
                let block = half.get(at..at + ALIGNMENT).and_then(|block| Block::decode(block, anchor.salt, number));
                let block = block.or_else(|| {
                    Block::decode(copy.insert(read_block(area, anchor.salt, segment, number)?), anchor.salt, number)
                });
                let block = block.ok_or_else(|| unreadable(number))?;
                commit.extend_from_slice(block.payload);
                if block.ends_commit {
                    tables.replay(&commit).map_err(|error| format!("block {number} of its manifest: {error}"))?;
                    commit.clear();
                }
            }
        }
        Ok((Self { segments }, tables))
    }

    pub(super) fn segments(&self) -> Vec<u32> {
        self.segments.iter().copied().collect()
    }

    /// Writes the entries of one commit, and advances `anchor` past them.
    pub(super) fn append(
        &mut self,
        area: &Area,
        segments: &mut Segments,
        anchor: &mut Anchor,
        mut entries: &[u8],
    ) -> Result<(), Failure> {
        let mut ends_commit = false;
        while !ends_commit {
            let at = anchor.end % SEGMENT_BLOCKS;
            let previous = anchor.last_segment;
            if at == 0 {
                anchor.last_segment = segments.take().ok_or(Failure::Full)?;
                self.segments.push_back(anchor.last_segment);
            }
            let mut blocks = Vec::new();
            for _ in at..SEGMENT_BLOCKS {
                let payload;
                (payload, entries) = entries.split_at(entries.len().min(PAYLOAD_BYTES));
                ends_commit = entries.is_empty();
                Block { previous, ends_commit, payload }.encode(anchor.salt, anchor.end, &mut blocks);
                anchor.end += 1;
                if ends_commit {
                    break;
                }
            }
            let address = start_of(anchor.last_segment) + at * ALIGNMENT as u64;
            let blocks = Bytes::from(blocks);
            area.write(address, blocks.clone())?;
            planted!(SingleManifest => continue);
            area.write(address + HALF as u64, blocks)?;
        }
        Ok(())
    }

    /// Frees the segments that a durable anchor does not need.
    pub(super) fn trim(&mut self, segments: &mut Segments, anchor: &Anchor) {
        let needed = (anchor.end.div_ceil(SEGMENT_BLOCKS) - anchor.first / SEGMENT_BLOCKS) as usize;
        self.segments.drain(..self.segments.len() - needed).for_each(|segment| segments.close(segment));
    }
}

impl<'a> Block<'a> {
    fn encode(&self, salt: u32, number: u64, out: &mut Vec<u8>) {
        let start = out.len();
        0_u32.encode(out);
        number.encode(out);
        self.previous.encode(out);
        self.ends_commit.encode(out);
        (self.payload.len() as u16).encode(out);
        out.extend_from_slice(self.payload);
        out.resize(start + ALIGNMENT, 0);
        let checksum = crc32c::crc32c_append(salt, &out[start + 4..]);
        out[start..start + 4].copy_from_slice(&checksum.to_le_bytes());
    }

    fn decode(block: &'a [u8], salt: u32, number: u64) -> Option<Self> {
        let mut reader = Reader::new(block);
        let stored: (u32, u64) = (reader.get().ok()?, reader.get().ok()?);
        if stored != (crc32c::crc32c_append(salt, &block[4..]), number) {
            return None;
        }
        let previous = reader.get().ok()?;
        let ends_commit = reader.get().ok()?;
        let length = reader.get::<u16>().ok()?;
        Some(Self { previous, ends_commit, payload: reader.take(length.into()).ok()? })
    }
}

/// Returns an intact copy of a block.
fn read_block(area: &Area, salt: u32, segment: u32, number: u64) -> Option<Bytes> {
    let address = start_of(segment) + number % SEGMENT_BLOCKS * ALIGNMENT as u64;
    let mut copies = [0, HALF as u64].into_iter().filter_map(|copy| area.read(address + copy, ALIGNMENT).ok());
    copies.find(|block| Block::decode(block, salt, number).is_some()).map(Into::into)
}
