//! Streams the data of one volume from the store into a sink.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use pflex_proto::pb;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::frames::{FrameReader, MAX_REQUEST_BYTES, coalesce};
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
pub(super) async fn copy(
    repository: &Repository,
    (volume, root): (&pb::BackupVolume, &Root),
    sink: Option<&Arc<dyn Sink>>,
    from: u64,
    report: &(dyn Fn(u64, u64) + Send + Sync),
) -> Result<()> {
    let (reader, index) = FrameReader::open(repository, root).await?;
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

    let mut batches = read_pages(reader, pages);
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
            let (length, written) = (data.len() as u64, Arc::clone(&written));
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

fn read_pages(reader: FrameReader, pages: Vec<PageRef>) -> stream::BoxStream<'static, Result<Batch>> {
    let page_reader = reader.clone();
    let requests = stream::iter(pages).map(move |reference| {
        let reader = page_reader.clone();
        Task::spawn(async move {
            let mut frames = reader.page(reference).await?.frames;
            frames.sort_unstable_by_key(|entry| (entry.frame.pack_id(), entry.frame.offset));
            let groups = coalesce(frames, |entry| entry.frame);
            Ok(stream::iter(groups).map(move |group| Ok::<_, Error>((reference.number, group))))
        })
    });
    let read_ahead = Arc::new(Semaphore::new(READ_AHEAD_BYTES));
    // Permits are taken in the order in which the batches are consumed, so a later batch cannot starve an earlier one.
    let started = requests.buffered(READ_AHEAD_PAGES).try_flatten().and_then(move |(page, group)| {
        let (reader, read_ahead) = (reader.clone(), read_ahead.clone());
        async move {
            let permit = read_ahead.acquire_many_owned(memory_bytes(&group)).await.expect("the semaphore stays open");
            Ok(Task::spawn(read_batch(reader, page, group, permit)))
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
    read_ahead: OwnedSemaphorePermit,
) -> Result<Batch> {
    let frames: Vec<_> = group.iter().map(|entry| entry.frame).collect();
    let bytes = |blocks: u32| u64::from(blocks) * BLOCK_BYTES;
    let mut pieces = Vec::new();
    for (entry, raw) in group.iter().zip(reader.read(&frames).await?) {
        pieces.extend(entry.runs().map(|run| {
            let data = raw.slice(bytes(run.frame_block) as usize..bytes(run.frame_block + run.blocks) as usize);
            (u64::from(page) * PAGE_BYTES + bytes(run.page_block), data)
        }));
    }
    Ok(Batch { page, pieces, _read_ahead: read_ahead })
}
