//! Streams the data of one volume from the store into a sink.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use pflex_proto::pb;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{
    Losses,
    frames::{FrameReader, MAX_REQUEST_BYTES, coalesce},
};
use crate::{
    Error, Repository, Result, Sink,
    format::{
        BLOCK_BYTES, PAGE_BYTES,
        records::{PageFrame, PageRef, Root},
    },
    repository::CONCURRENT_REQUESTS,
    tasks::{Task, TaskWindow},
    volume_io::MAX_VOLUME_REQUESTS,
};

/// Bounds the data that has been requested and not yet handed to the sink.
const READ_AHEAD_BYTES: usize = 8 * MAX_REQUEST_BYTES as usize;
const READ_AHEAD_PAGES: usize = 8;

/// The live data of one request, by volume offset.
struct Batch {
    page: u32,
    pieces: Vec<(u64, Bytes)>,
    _read_ahead: OwnedSemaphorePermit,
}

/// Copies the pages from the one that contains `from` on. The sink is flushed before the first write to each further
/// page, and at the end. `report` gets the bytes written and the offset before which everything is flushed.
/// With `losses`, damage is recorded there and skipped.
pub(super) async fn copy(
    repository: &Repository,
    (volume, root): (&pb::BackupVolume, &Root),
    sink: Option<&Arc<dyn Sink>>,
    from: u64,
    losses: Option<Losses>,
    report: &(dyn Fn(u64, u64) + Send + Sync),
) -> Result<()> {
    let opened = FrameReader::open(repository, root).await;
    let Some((reader, index)) = unless_lost(opened, losses.as_ref(), [(0, volume.size_bytes)])? else { return Ok(()) };
    let mut pages = index.pages;
    drop(index.usage);
    if pages.iter().map(PageRef::data_bytes).sum::<u64>() != volume.data_bytes {
        return Err(Error::damaged("the index does not match the manifest"));
    }
    let skipped = pages.partition_point(|page| u64::from(page.number) < from / PAGE_BYTES);
    let written = Arc::new(AtomicU64::new(pages.drain(..skipped).map(|page| page.data_bytes()).sum()));
    let report = |flushed| report(written.load(Ordering::Relaxed), flushed);
    let mut flushed = from - from % PAGE_BYTES;
    report(flushed);

    let mut batches = read_pages(reader, pages, losses);
    let mut writes = TaskWindow::new(MAX_VOLUME_REQUESTS);
    let mut current_page = None;
    while let Some(batch) = batches.try_next().await? {
        if current_page.replace(batch.page).is_some_and(|previous| previous != batch.page) {
            flush(&mut writes, sink, || report(flushed)).await?;
            flushed = u64::from(batch.page) * PAGE_BYTES;
        }
        for (offset, data) in batch.pieces {
            if offset + data.len() as u64 > volume.size_bytes {
                return Err(Error::damaged("the index has data beyond the end of the volume"));
            }
            let length = data.len() as u64;
            let written = Arc::clone(&written);
            let count = move |()| _ = written.fetch_add(length, Ordering::Relaxed);
            match sink.cloned() {
                Some(sink) => writes.push(async move { sink.write(offset, data).await.map(count) }).await?,
                None => count(()),
            }
            report(flushed);
        }
    }
    flush(&mut writes, sink, || report(flushed)).await?;
    report(volume.size_bytes);
    Ok(())
}

async fn flush(writes: &mut TaskWindow, sink: Option<&Arc<dyn Sink>>, report: impl Fn()) -> Result<()> {
    while writes.finish_oldest().await? {
        report();
    }
    match sink {
        Some(sink) => sink.flush().await,
        None => Ok(()),
    }
}

fn read_pages(
    reader: FrameReader,
    pages: Vec<PageRef>,
    losses: Option<Losses>,
) -> stream::BoxStream<'static, Result<Batch>> {
    let for_pages = (reader.clone(), losses.clone());
    let requests = stream::iter(pages).map(move |reference| {
        let (reader, losses) = for_pages.clone();
        Task::spawn(async move {
            let range = (u64::from(reference.number) * PAGE_BYTES, PAGE_BYTES);
            let mut frames =
                unless_lost(reader.page(reference).await, losses.as_ref(), [range])?.unwrap_or_default().frames;
            frames.sort_unstable_by_key(|entry| (entry.frame.pack_id(), entry.frame.offset));
            let groups = coalesce(frames, |entry| entry.frame);
            Ok(stream::iter(groups).map(move |group| Ok::<_, Error>((reference.number, group))))
        })
    });
    let read_ahead = Arc::new(Semaphore::new(READ_AHEAD_BYTES));
    // Permits are taken in the order in which the batches are consumed, so a later batch cannot starve an earlier one.
    let started = requests.buffered(READ_AHEAD_PAGES).try_flatten().and_then(move |(page, group)| {
        let reader = reader.clone();
        let read_ahead = read_ahead.clone();
        let losses = losses.clone();
        async move {
            let permit = read_ahead.acquire_many_owned(memory_bytes(&group)).await.expect("the semaphore stays open");
            Ok(Task::spawn(read_batch(reader, page, group, losses, permit)))
        }
    });
    started.try_buffered(CONCURRENT_REQUESTS).boxed()
}

fn memory_bytes(group: &[PageFrame]) -> u32 {
    let stored = group[group.len() - 1].frame.end() - u64::from(group[0].frame.offset);
    let raw: u64 = group.iter().map(|entry| u64::from(entry.frame.raw_bytes)).sum();
    stored.max(raw).min(MAX_REQUEST_BYTES) as u32
}

async fn read_batch(
    reader: FrameReader,
    page: u32,
    group: Vec<PageFrame>,
    losses: Option<Losses>,
    read_ahead: OwnedSemaphorePermit,
) -> Result<Batch> {
    let frames: Vec<_> = group.iter().map(|entry| entry.frame).collect();
    let bytes = |blocks: u32| u64::from(blocks) * BLOCK_BYTES;
    let mut pieces = Vec::new();
    let offset = |block| u64::from(page) * PAGE_BYTES + bytes(block);
    let mut together = unless_lost(reader.read(&frames).await, losses.as_ref(), [])?.unwrap_or_default().into_iter();
    for entry in &group {
        // After damage each frame is read alone, so that only the damaged ones are lost.
        let raw = match together.next() {
            Some(raw) => Ok(raw),
            None => reader.read(&[entry.frame]).await.map(|mut raw| raw.remove(0)),
        };
        let ranges = entry.runs().map(|run| (offset(run.page_block), bytes(run.blocks)));
        let Some(raw) = unless_lost(raw, losses.as_ref(), ranges)? else { continue };
        pieces.extend(entry.runs().map(|run| {
            let data = raw.slice(bytes(run.frame_block) as usize..bytes(run.frame_block + run.blocks) as usize);
            (offset(run.page_block), data)
        }));
    }
    Ok(Batch { page, pieces, _read_ahead: read_ahead })
}

/// In a salvage, turns damage into the loss of `ranges`, each an offset and a length.
fn unless_lost<T>(
    result: Result<T>,
    losses: Option<&Losses>,
    ranges: impl IntoIterator<Item = (u64, u64)>,
) -> Result<Option<T>> {
    match (result, losses) {
        (Err(error), Some(losses)) if error.is_damage() => {
            ranges.into_iter().for_each(|(offset, length)| losses.add(offset, length));
            Ok(None)
        }
        (result, _) => result.map(Some),
    }
}
