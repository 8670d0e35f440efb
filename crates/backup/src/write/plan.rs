//! The concurrent part of a volume's backup: reads the base's pages and the source's data, and compresses the data.

use std::{collections::BTreeSet, future::ready, sync::Arc};

use bytes::{Bytes, BytesMut};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture, stream, stream::BoxStream};
use tokio::sync::Semaphore;

use super::{
    changes::{Changes, PageChanges},
    compaction::Compaction,
    ranges::{self, Blocks},
};
use crate::{
    Error, Repository, Result, Source,
    format::{
        BLOCK_BYTES, FRAME_BLOCKS, FRAME_BYTES, PAGE_BYTES,
        frame::{self, EncodedFrame},
        records::{Page, PageRef, VolumeIndex},
    },
    read::FrameReader,
    tasks::Task,
    volume_io::MAX_VOLUME_REQUESTS,
};

const READ_AHEAD_PAGES: usize = 16;
/// Each holds up to 1 MiB, and its compressed copy.
const CONCURRENT_STEPS: usize = 16;
static ZERO_BLOCK: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];

/// Steps come in ascending order: a page, then its new frames.
pub(super) enum Step {
    Page(PageStep),
    Frame(FrameStep),
}

pub(super) struct PageStep {
    pub(super) number: u32,
    /// The page before the changes.
    pub(super) page: Page,
    pub(super) replaced: Vec<Blocks>,
    /// The page is written again even if it does not change.
    pub(super) must_move: bool,
    /// Unchanged data that is read for compaction.
    pub(super) moved_bytes: u64,
}

pub(super) struct FrameStep {
    /// The frame and the blocks that it holds. `None` if all that was read is zeros.
    pub(super) data: Option<(EncodedFrame, Vec<Blocks>)>,
    /// The page has been read up to this block.
    pub(super) end: u32,
    pub(super) read_bytes: u64,
}

/// The steps that turn the volume of `index` into that of the source, from block `position` on.
pub(super) fn steps(
    repository: &Repository,
    reader: &FrameReader,
    index: &VolumeIndex,
    changes: Changes,
    position: u64,
) -> BoxStream<'static, Result<Step>> {
    let mut compaction = Compaction::new(index, changes.replaced_bytes, position);
    let source = SourceReader {
        repository: repository.clone(),
        source: changes.source(),
        requests: Arc::new(Semaphore::new(MAX_VOLUME_REQUESTS)),
    };
    let pages = load_pages(reader.clone(), index.pages.clone(), changes, compaction.take_pages());
    let steps = pages.map_ok(move |(mut changes, reference, page)| {
        let moved_bytes = u64::from(compaction.extend(&mut changes, &page)) * BLOCK_BYTES;
        let must_move = reference.is_some_and(|reference| compaction.must_move(&reference));
        let PageChanges { number, replaced, reads } = changes;
        let first = Step::Page(PageStep { number, page, replaced, must_move, moved_bytes });
        let source = source.clone();
        let frames = stream::iter(group_into_frames(reads))
            .map(move |reads| Task::spawn(source.clone().read_frame(number, reads)).boxed());
        let first: BoxFuture<'static, Result<Step>> = ready(Ok(first)).boxed();
        stream::once(ready(first)).chain(frames).map(Ok::<_, Error>).boxed()
    });
    steps.try_flatten().try_buffered(CONCURRENT_STEPS).boxed()
}

/// The pages that have changes or are in `extra`, each with its old content.
fn load_pages(
    reader: FrameReader,
    references: Vec<PageRef>,
    changes: Changes,
    extra: BTreeSet<u32>,
) -> BoxStream<'static, Result<(PageChanges, Option<PageRef>, Page)>> {
    let pages = stream::try_unfold((changes, extra), |(mut changes, mut extra)| async move {
        let next = changes.next_page().await?.into_iter().chain(extra.first().copied()).min();
        let Some(number) = next else { return Ok(None) };
        extra.remove(&number);
        Ok(Some((changes.take_page(number).await?, (changes, extra))))
    });
    let loads = pages.map_ok(move |changes: PageChanges| {
        let position = references.binary_search_by_key(&changes.number, |reference| reference.number);
        let reader = reader.clone();
        let reference = position.ok().map(|position| references[position]);
        Task::spawn(async move {
            let page = if let Some(reference) = reference { reader.page(reference).await? } else { Page::default() };
            Ok((changes, reference, page))
        })
    });
    loads.try_buffered(READ_AHEAD_PAGES).boxed()
}

/// Cuts `reads` at MiB boundaries, and gathers the pieces into frames.
fn group_into_frames(reads: Vec<Blocks>) -> Vec<Vec<Blocks>> {
    let mut frames = Vec::<Vec<Blocks>>::new();
    let mut blocks = 0;
    for piece in reads.into_iter().flat_map(|range| ranges::split(range, FRAME_BLOCKS)) {
        blocks += piece.end - piece.start;
        match frames.last_mut() {
            Some(frame) if blocks <= FRAME_BLOCKS => frame.push(piece),
            _ => {
                blocks = piece.end - piece.start;
                frames.push(vec![piece]);
            }
        }
    }
    frames
}

#[derive(Clone)]
struct SourceReader {
    repository: Repository,
    source: Arc<dyn Source>,
    requests: Arc<Semaphore>,
}

impl SourceReader {
    async fn read_frame(self, page: u32, reads: Vec<Blocks>) -> Result<Step> {
        let end = reads[reads.len() - 1].end;
        let read_bytes = u64::from(ranges::count(&reads)) * BLOCK_BYTES;
        let pieces = stream::iter(reads).map(|blocks| self.read(page, blocks)).buffered(MAX_VOLUME_REQUESTS).boxed();
        let pieces = pieces.try_collect().await?;
        let is_encrypted = self.repository.key().is_some();
        let data = self.repository.compute(move || Ok(encode_without_zeros(pieces, is_encrypted))).await?;
        Ok(Step::Frame(FrameStep { data, end, read_bytes }))
    }

    async fn read(&self, page: u32, blocks: Blocks) -> Result<(u32, Bytes)> {
        let _request = self.requests.acquire().await.expect("the semaphore stays open");
        let offset = u64::from(page) * PAGE_BYTES + u64::from(blocks.start) * BLOCK_BYTES;
        let length = (blocks.end - blocks.start) * BLOCK_BYTES as u32;
        let data = self.source.read(offset, length).await?;
        if data.len() != length as usize {
            let read = data.len();
            return Err(Error::permanent(format!("the volume returned {read} of {length} bytes at byte {offset}")));
        }
        Ok((blocks.start, data))
    }
}

/// `pieces` are data by their first block.
fn encode_without_zeros(pieces: Vec<(u32, Bytes)>, is_encrypted: bool) -> Option<(EncodedFrame, Vec<Blocks>)> {
    let mut blocks = Vec::new();
    let mut parts = Vec::new();
    for (first, data) in pieces {
        let mut non_zero = Vec::new();
        for (index, block) in (0..).zip(data.chunks(ZERO_BLOCK.len())) {
            if block != ZERO_BLOCK {
                ranges::push(&mut non_zero, index..index + 1);
            }
        }
        for range in non_zero {
            parts.push(data.slice(range.start as usize * ZERO_BLOCK.len()..range.end as usize * ZERO_BLOCK.len()));
            ranges::push(&mut blocks, first + range.start..first + range.end);
        }
    }
    let total = parts.iter().map(Bytes::len).sum();
    // A slice is not copied, unless it would keep a much larger buffer alive while its pack fills.
    let raw = if parts.len() == 1 && total as u64 * 2 > FRAME_BYTES {
        parts.pop()?
    } else {
        let mut raw = BytesMut::with_capacity(total);
        parts.iter().for_each(|part| raw.extend_from_slice(part));
        raw.freeze()
    };
    (total > 0).then(|| (frame::encode(raw, is_encrypted), blocks))
}
