//! Reading and validating the pages of a volume's index.

use std::ops::Range;

use prost::Message as _;

use super::{
    BLOCK_BYTES, FRAME_BYTES, PAGE_BLOCKS,
    records::{Page, PageFrame, PageRef},
};
use crate::{Error, Result};

/// Blocks that are consecutive both in a page and in a frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run {
    pub(crate) page_block: u32,
    pub(crate) frame_block: u32,
    pub(crate) blocks: u32,
}

impl Run {
    pub(crate) fn page_range(self) -> Range<u32> {
        self.page_block..self.page_block + self.blocks
    }
}

impl PageFrame {
    pub(crate) fn runs(&self) -> impl Iterator<Item = Run> {
        self.runs.as_chunks().0.iter().map(|&[page_block, frame_block, blocks]| Run { page_block, frame_block, blocks })
    }

    pub(crate) fn live_blocks(&self) -> u32 {
        self.runs().map(|run| run.blocks).sum()
    }
}

impl Page {
    /// Decodes a page whose runs are disjoint, lie within their frames and the page, and add up to `reference.blocks`.
    pub(crate) fn parse(raw: &[u8], reference: &PageRef) -> Result<Self> {
        let invalid = || Error::damaged(format!("page {} of the index is not valid", reference.number));
        let page = Self::decode(raw).map_err(|_| invalid())?;
        let mut ranges = Vec::new();
        for entry in &page.frames {
            let raw_bytes = u64::from(entry.frame.raw_bytes);
            for run in entry.runs() {
                let end = |first: u32| u64::from(first) + u64::from(run.blocks);
                let in_frame = end(run.frame_block) * BLOCK_BYTES <= raw_bytes && raw_bytes <= FRAME_BYTES;
                if run.blocks == 0 || !in_frame || end(run.page_block) > u64::from(PAGE_BLOCKS) {
                    return Err(invalid());
                }
                ranges.push(run.page_range());
            }
        }
        ranges.sort_unstable_by_key(|range| range.start);
        let valid = ranges.is_sorted_by(|a, b| a.end <= b.start) && page.blocks() == reference.blocks;
        if valid { Ok(page) } else { Err(invalid()) }
    }

    pub(crate) fn blocks(&self) -> u32 {
        self.frames.iter().map(PageFrame::live_blocks).sum()
    }
}
