//! Takes blocks out of a stripe's stream, and checks each against its checksum (E10, E16).

use std::ops::Range;

use bytes::Bytes;
use pflex_checksum::{Checksum, Verifier};

use super::blocks::BlockBitmap;
use super::compression::{Compression, Decompressor};
use super::header::StripeHeader;

/// The parts of a stream that are at hand.
#[derive(Default)]
pub(crate) struct Stream {
    /// Each part with its first byte's place in the stream. Ascending, and without overlaps.
    parts: Vec<(usize, Bytes)>,
}

impl Stream {
    /// Adds a part that lies after all others.
    pub(crate) fn push(&mut self, start: usize, part: Bytes) {
        self.parts.push((start, part));
    }

    /// Returns the `wanted` blocks in ascending order, or the first that does not match its entry of `checksums`.
    /// The stripe must have these blocks, and the parts must cover their frames.
    pub(crate) fn unpack(
        &self,
        header: &StripeHeader,
        wanted: BlockBitmap,
        checksums: &[Checksum],
    ) -> Result<Bytes, u8> {
        let size = header.block_size().bytes();
        let ranks = wanted.iter().map(|block| (block, header.rank(block).expect("the caller checked the blocks")));
        let (Some((_, first)), Some((_, last))) = (ranks.clone().next(), ranks.clone().last()) else {
            return Ok(Bytes::new());
        };
        let data = if header.compression() == Compression::None && last - first + 1 == wanted.len() {
            self.get(first * size..(last + 1) * size)
        } else {
            self.gather(header, ranks, wanted.len())?
        };
        let mut blocks = wanted.iter().zip(data.chunks(size)).zip(checksums);
        let mut verifier = Verifier::default();
        match blocks.find(|((_, bytes), checksum)| !verifier.matches(**checksum, bytes)) {
            Some(((block, _), _)) => Err(block),
            None => Ok(data),
        }
    }

    /// Copies `count` blocks out of their frames, each of which is decompressed once.
    fn gather(
        &self,
        header: &StripeHeader,
        ranks: impl Iterator<Item = (u8, usize)>,
        count: usize,
    ) -> Result<Bytes, u8> {
        let size = header.block_size().bytes();
        let mut data = Vec::with_capacity(count * size);
        let mut decompressor = Decompressor::default();
        let mut ranks = ranks.peekable();
        while let Some(&(block, first)) = ranks.peek() {
            let frame = header.frame_of(first);
            let stored = self.get(frame.stored);
            let plain = decompressor.load(header.compression(), &stored, frame.ranks.len() * size).ok_or(block)?;
            while let Some((_, rank)) = ranks.next_if(|(_, rank)| frame.ranks.contains(rank)) {
                data.extend_from_slice(&plain[(rank - frame.ranks.start) * size..][..size]);
            }
        }
        Ok(data.into())
    }

    /// Copies only if the range spans several parts.
    fn get(&self, range: Range<usize>) -> Bytes {
        let mut joined = Vec::new();
        for (start, part) in &self.parts {
            let from = range.start.max(*start);
            let to = range.end.min(start + part.len());
            if (from..to) == range {
                return part.slice(from - start..to - start);
            } else if from < to {
                joined.reserve_exact(range.len() - joined.len());
                joined.extend_from_slice(&part[from - start..to - start]);
            }
        }
        assert_eq!(joined.len(), range.len(), "the parts cover the wanted frames");
        joined.into()
    }
}
