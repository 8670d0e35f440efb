//! Gathers frames into packs, and uploads them concurrently.

use bytes::Bytes;

use crate::{
    Repository, Result,
    format::{
        encryption::TAG_BYTES,
        frame::{self, EncodedFrame},
        names::{PackId, random_number},
        records::FrameRef,
    },
    tasks::TaskWindow,
};

const CONCURRENT_UPLOADS: usize = 6;
/// Packs grow with the volume up to this factor, which bounds the index of a 64 TiB volume to 2 million packs.
const MAX_PACK_GROWTH: u32 = 4;
/// Limits a pack's raw bytes to this multiple of its size, and so the reads that compacting it takes.
const MAX_COMPRESSION_FACTOR: u32 = 4;
/// Limits the pages that must be read to find a pack's live data.
const MAX_PAGE_SPAN: u32 = 256;

/// Pages and data have separate packs, because pages turn into garbage much sooner.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PackKind {
    Data,
    Pages,
}

/// Writes one series of packs.
pub(super) struct PackWriter {
    repository: Repository,
    backup: String,
    next: PackId,
    pack_bytes: u32,
    /// By [`PackKind`].
    open: [Option<OpenPack>; 2],
    uploads: TaskWindow,
    stored_bytes: u64,
}

struct OpenPack {
    id: PackId,
    first_page: u32,
    payloads: Vec<Bytes>,
    stored_bytes: u32,
    raw_bytes: u32,
}

impl PackWriter {
    pub(super) fn new(repository: &Repository, backup: &str, volume_bytes: u64) -> Self {
        let least = repository.tuning().pack_bytes;
        Self {
            repository: repository.clone(),
            backup: backup.to_owned(),
            next: PackId { series: random_number(), number: 0 },
            pack_bytes: (volume_bytes >> 20).clamp(least.into(), (least * MAX_PACK_GROWTH).into()) as u32,
            open: [None, None],
            uploads: TaskWindow::new(CONCURRENT_UPLOADS),
            stored_bytes: 0,
        }
    }

    /// The backup that wrote `pack`, if it is of this series.
    pub(super) fn backup_of(&self, pack: PackId) -> Option<&str> {
        (pack.series == self.next.series).then_some(&self.backup)
    }

    /// The bytes appended since the last call.
    pub(super) fn take_stored_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.stored_bytes)
    }

    /// The frame is in the store after the next [`Self::flush`]. Pages must be ascending.
    pub(super) async fn append(&mut self, kind: PackKind, page: u32, frame: EncodedFrame) -> Result<FrameRef> {
        let spans_too_much = |pack: &OpenPack| kind == PackKind::Data && page - pack.first_page >= MAX_PAGE_SPAN;
        if self.open[kind as usize].as_ref().is_some_and(spans_too_much) {
            self.upload(kind).await?;
        }
        let pack = self.open[kind as usize].get_or_insert_with(|| {
            let id = self.next;
            self.next.number += 1;
            OpenPack { id, first_page: page, payloads: Vec::new(), stored_bytes: 0, raw_bytes: 0 }
        });
        let reference = FrameRef {
            series: pack.id.series,
            pack: pack.id.number,
            offset: pack.stored_bytes,
            stored_bytes: (frame.payload.len() + self.repository.key().map_or(0, |_| TAG_BYTES)) as u32,
            raw_bytes: frame.raw_bytes,
            crc32c: frame.crc32c,
            compressed: frame.compressed,
            digest: frame.digest,
        };
        pack.payloads.push(frame.payload);
        pack.stored_bytes += reference.stored_bytes;
        pack.raw_bytes += reference.raw_bytes;
        self.stored_bytes += u64::from(reference.stored_bytes);
        if pack.stored_bytes.max(pack.raw_bytes / MAX_COMPRESSION_FACTOR) >= self.pack_bytes {
            self.upload(kind).await?;
        }
        Ok(reference)
    }

    /// Starts the uploads of the open packs.
    pub(super) async fn close_packs(&mut self) -> Result<()> {
        self.upload(PackKind::Data).await?;
        self.upload(PackKind::Pages).await
    }

    pub(super) async fn flush(&mut self) -> Result<()> {
        self.close_packs().await?;
        self.uploads.drain().await
    }

    async fn upload(&mut self, kind: PackKind) -> Result<()> {
        let Some(pack) = self.open[kind as usize].take() else { return Ok(()) };
        let repository = self.repository.clone();
        let object = pack.id.key(&self.backup);
        let key = repository.key().cloned();
        let name = object.clone();
        let upload = async move {
            let content = repository.compute(move || Ok(frame::seal_pack(key.as_ref(), &name, pack.payloads))).await?;
            repository.put(&object, &content).await
        };
        self.uploads.push(upload).await
    }
}
