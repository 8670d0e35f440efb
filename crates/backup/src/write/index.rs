//! A volume's index while it is being changed.
//!
//! Invariant: a pack's `live_bytes` is the sum of the pages and blocks in it that the index refers to. The manifest
//! lists the packs with live bytes, and only those are safe from garbage collection.

use std::collections::BTreeMap;

use prost::Message;

use super::packs::{PackKind, PackWriter};
use crate::{
    Error, Repository, Result,
    format::{
        MAX_FRAME_BYTES,
        frame::{self, EncodedFrame},
        names::PackId,
        pack_set::PackSet,
        records::{FrameRef, PackUsage, Page, PageRef, Root, VolumeIndex},
    },
    read::FrameReader,
};

pub(super) struct IndexWriter {
    repository: Repository,
    /// Knows the packs of the index that this one started from.
    old: FrameReader,
    packs: PackWriter,
    pages: BTreeMap<u32, PageRef>,
    usage: BTreeMap<PackId, PackUsage>,
}

impl IndexWriter {
    pub(super) fn new(repository: &Repository, packs: PackWriter, old: FrameReader, index: VolumeIndex) -> Self {
        Self {
            repository: repository.clone(),
            old,
            packs,
            pages: index.pages.into_iter().map(|page| (page.number, page)).collect(),
            usage: index.usage.into_iter().map(|usage| (usage.pack_id(), usage)).collect(),
        }
    }

    pub(super) fn data_bytes(&self) -> u64 {
        self.pages.values().map(PageRef::data_bytes).sum()
    }

    pub(super) fn take_stored_bytes(&mut self) -> u64 {
        self.packs.take_stored_bytes()
    }

    /// Stores a frame, all of which is live.
    pub(super) async fn add(&mut self, kind: PackKind, page: u32, frame: EncodedFrame) -> Result<FrameRef> {
        let frame = self.packs.append(kind, page, frame).await?;
        let usage = self.usage.entry(frame.pack_id()).or_insert(PackUsage {
            series: frame.series,
            pack: frame.pack,
            first_page: page,
            holds_pages: kind == PackKind::Pages,
            ..PackUsage::default()
        });
        usage.stored_bytes += frame.stored_bytes;
        usage.raw_bytes += frame.raw_bytes;
        usage.live_bytes += frame.raw_bytes;
        usage.last_page = page;
        Ok(frame)
    }

    /// Records that `bytes` of `frame` are no longer used.
    pub(super) fn release(&mut self, frame: &FrameRef, bytes: u32) -> Result<()> {
        let usage = self.usage.get_mut(&frame.pack_id()).filter(|usage| usage.live_bytes >= bytes);
        usage.ok_or_else(|| Error::damaged("the index does not match its pages"))?.live_bytes -= bytes;
        Ok(())
    }

    pub(super) async fn replace_page(&mut self, number: u32, page: &Page) -> Result<()> {
        if let Some(old) = self.pages.remove(&number) {
            self.release(&old.frame, old.frame.raw_bytes)?;
        }
        if !page.frames.is_empty() {
            let encoded = self.encode(page.clone()).await?;
            let frame = self.add(PackKind::Pages, number, encoded).await?;
            self.pages.insert(number, PageRef { number, frame, blocks: page.blocks() });
        }
        Ok(())
    }

    /// Stores the index, and waits until all packs are in the store. `stream` is the content of a metadata backup.
    pub(super) async fn save(&mut self, stream: Vec<FrameRef>) -> Result<Root> {
        // The index gets a pack of its own: it cannot describe the pack that it is in.
        self.packs.close_packs().await?;
        self.usage.retain(|_, usage| usage.live_bytes > 0);
        let pages = self.pages.values().copied().collect();
        let usage = self.usage.values().copied().collect();
        let encoded = self.encode(VolumeIndex { pages, usage, stream }).await?;
        let index = self.packs.append(PackKind::Pages, 0, encoded).await?;
        self.packs.flush().await?;

        let mut packs = PackSet::default();
        for &pack in self.usage.keys().chain([&index.pack_id()]) {
            packs.push(self.packs.backup_of(pack).map_or_else(|| self.old.packs().backup_of(pack), Ok)?, pack);
        }
        Ok(Root { index, packs: packs.into_series() })
    }

    async fn encode(&self, message: impl Message + 'static) -> Result<EncodedFrame> {
        let is_encrypted = self.repository.key().is_some();
        let encode = move || match message.encode_to_vec() {
            raw if raw.len() >= MAX_FRAME_BYTES as usize / 2 => {
                Err(Error::permanent("the volume's index is too large"))
            }
            // A frame cannot be empty. Field 15 is not defined, so readers skip it.
            raw if raw.is_empty() => Ok(frame::encode(vec![15 << 3, 0].into(), is_encrypted)),
            raw => Ok(frame::encode(raw.into(), is_encrypted)),
        };
        self.repository.compute(encode).await
    }
}
