//! The extents of a source that a backup must replace, page by page.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use super::ranges::{self, Blocks};
use crate::{
    Error, Extent, Result, Source,
    format::{BLOCK_BYTES, PAGE_BLOCKS, records::VolumeState},
    tasks::Task,
};

/// The remaining changes of a volume.
pub(super) struct Changes {
    /// The bytes to read.
    pub(super) data_bytes: u64,
    /// These and the bytes that become holes.
    pub(super) replaced_bytes: u64,
    cursor: Cursor,
}

/// The changes within one page.
#[derive(Default)]
pub(super) struct PageChanges {
    pub(super) number: u32,
    /// The blocks whose old content is dropped.
    pub(super) replaced: Vec<Blocks>,
    /// Those of them that are read from the source.
    pub(super) reads: Vec<Blocks>,
}

#[derive(Clone)]
struct Change {
    blocks: Range<u64>,
    zero: bool,
}

/// Asks the source for changes below the base's size, and for allocated extents above it. All numbers are blocks.
#[derive(Clone)]
struct Cursor {
    source: Arc<dyn Source>,
    size: u64,
    base_size: u64,
    /// Where the next query starts.
    position: u64,
    fetched: VecDeque<Change>,
}

impl Changes {
    /// Counts the changes after the position of `state`. Those beyond the first `cached_extents` are queried again.
    pub(super) async fn count(source: Arc<dyn Source>, state: &VolumeState, cached_extents: usize) -> Result<Self> {
        let size = state.size_bytes / BLOCK_BYTES;
        let base_size = state.base_size_bytes / BLOCK_BYTES;
        let position = if state.finished { u64::MAX } else { state.position };
        let mut counter = Cursor { source, size, base_size, position, fetched: VecDeque::new() };
        let mut changes = Self { data_bytes: 0, replaced_bytes: 0, cursor: counter.clone() };
        while counter.fetch().await? {
            for change in &counter.fetched {
                let bytes = (change.blocks.end - change.blocks.start) * BLOCK_BYTES;
                changes.replaced_bytes += bytes;
                changes.data_bytes += if change.zero { 0 } else { bytes };
            }
            if changes.cursor.fetched.len() <= cached_extents {
                changes.cursor.fetched.append(&mut counter.fetched);
                changes.cursor.position = counter.position;
            }
            counter.fetched.clear();
        }
        Ok(changes)
    }

    pub(super) fn source(&self) -> Arc<dyn Source> {
        self.cursor.source.clone()
    }

    /// The number of the next page with changes.
    pub(super) async fn next_page(&mut self) -> Result<Option<u32>> {
        while self.cursor.fetched.is_empty() && self.cursor.fetch().await? {}
        Ok(self.cursor.fetched.front().map(|change| (change.blocks.start / u64::from(PAGE_BLOCKS)) as u32))
    }

    /// Takes the changes of page `number`, which must not be after the next page with changes.
    pub(super) async fn take_page(&mut self, number: u32) -> Result<PageChanges> {
        let mut page = PageChanges { number, ..PageChanges::default() };
        let first = u64::from(number) * u64::from(PAGE_BLOCKS);
        while self.next_page().await? == Some(number) {
            let change = &mut self.cursor.fetched[0];
            let end = change.blocks.end.min(first + u64::from(PAGE_BLOCKS));
            let blocks = (change.blocks.start - first) as u32..(end - first) as u32;
            if !change.zero {
                ranges::push(&mut page.reads, blocks.clone());
            }
            ranges::push(&mut page.replaced, blocks);
            change.blocks.start = end;
            if change.blocks.is_empty() {
                self.cursor.fetched.pop_front();
            }
        }
        Ok(page)
    }
}

impl Cursor {
    /// Appends the next batch to `fetched`. Returns false at the end.
    async fn fetch(&mut self) -> Result<bool> {
        if self.position >= self.size {
            let shrunk = self.position..self.base_size;
            self.position = u64::MAX;
            self.fetched.extend((!shrunk.is_empty()).then(|| Change { blocks: shrunk.clone(), zero: true }));
            return Ok(!shrunk.is_empty());
        }
        let incremental = self.position < self.base_size;
        let source = self.source.clone();
        let from = self.position * BLOCK_BYTES;
        let query = async move { if incremental { source.changed(from).await } else { source.allocated(from).await } };
        let batch = Task::spawn(query).await?;
        let extent_end = |extent: &Extent| extent.offset.saturating_add(extent.length);
        if batch.end <= from || !batch.extents.is_sorted_by(|a, b| extent_end(a) <= b.offset) {
            return Err(Error::permanent(format!("the volume's list of extents at byte {from} is not in order")));
        }
        let limit = if incremental { self.size.min(self.base_size) } else { self.size };
        let end = batch.end.div_ceil(BLOCK_BYTES).min(limit);
        for extent in batch.extents.iter().filter(|extent| extent.length > 0 && (incremental || !extent.zero)) {
            let start = extent.offset;
            let stop = extent_end(extent);
            let outer = start / BLOCK_BYTES..stop.div_ceil(BLOCK_BYTES);
            let inner = start.div_ceil(BLOCK_BYTES)..stop / BLOCK_BYTES;
            if extent.zero && !inner.is_empty() {
                self.append(outer.start..inner.start, false, end);
                self.append(inner.clone(), true, end);
                self.append(inner.end..outer.end, false, end);
            } else {
                self.append(outer, false, end);
            }
        }
        // The batch says nothing about the rest of a block in which it ends.
        self.append(batch.end / BLOCK_BYTES..end, false, end);
        self.position = end;
        Ok(true)
    }

    fn append(&mut self, blocks: Range<u64>, zero: bool, end: u64) {
        let blocks = blocks.start.max(self.position)..blocks.end.min(end);
        if blocks.is_empty() {
            return;
        }
        self.position = blocks.end;
        match self.fetched.back_mut() {
            Some(last) if last.blocks.end == blocks.start && last.zero == zero => last.blocks.end = blocks.end,
            _ => self.fetched.push_back(Change { blocks, zero }),
        }
    }
}
