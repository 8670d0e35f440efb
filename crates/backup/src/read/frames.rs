//! Reads the frames of one volume, with one ranged request for neighbours in a pack.

use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use prost::Message as _;

use crate::{
    Error, Repository, Result,
    format::{
        MAX_FRAME_BYTES, frame,
        pack_set::PackSet,
        records::{FrameRef, Page, PageRef, Root, VolumeIndex},
    },
};

/// The most that one request reads or decompresses to, unless a single frame is larger.
pub(super) const MAX_REQUEST_BYTES: u64 = 8 << 20;
/// Reading this many unused bytes takes less time than another request.
const MAX_GAP_BYTES: u64 = 256 << 10;

#[derive(Clone)]
pub(crate) struct FrameReader {
    repository: Repository,
    packs: Arc<PackSet>,
}

impl FrameReader {
    /// Reads the index of a volume, and returns it with a reader for the frames that it refers to.
    pub(crate) async fn open(repository: &Repository, root: &Root) -> Result<(Self, VolumeIndex)> {
        let reader = Self { repository: repository.clone(), packs: Arc::new(PackSet::new(&root.packs)) };
        let index = reader.read_one(root.index, |raw| {
            let index = VolumeIndex::decode(raw).ok();
            let index = index.filter(|index| index.pages.is_sorted_by(|a, b| a.number < b.number));
            index.ok_or_else(|| Error::damaged("the index is not valid"))
        });
        let index = index.await?;
        Ok((reader, index))
    }

    /// A reader for a volume that has no frames yet.
    pub(crate) fn empty(repository: &Repository) -> Self {
        Self { repository: repository.clone(), packs: Arc::default() }
    }

    pub(crate) fn packs(&self) -> &PackSet {
        &self.packs
    }

    pub(crate) async fn page(&self, reference: PageRef) -> Result<Page> {
        self.read_one(reference.frame, move |raw| Page::parse(&raw, &reference)).await
    }

    /// Returns the raw bytes of one of the groups that [`coalesce`] makes.
    pub(super) async fn read(&self, frames: &[FrameRef]) -> Result<Vec<Bytes>> {
        match self.read_once(frames).await {
            // Plain HTTP can corrupt or shorten a response, which says nothing about the stored object.
            Err(error) if error.is_damage() => self.read_once(frames).await,
            result => result,
        }
    }

    async fn read_one<T: Send + 'static>(
        &self,
        frame: FrameRef,
        parse: impl FnOnce(Bytes) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let raw = self.read(&[frame]).await?.remove(0);
        self.repository.compute(move || parse(raw)).await
    }

    async fn read_once(&self, frames: &[FrameRef]) -> Result<Vec<Bytes>> {
        let object = self.packs.key(frames[0].pack_id())?;
        if frames
            .iter()
            .any(|frame| frame.stored_bytes == 0 || frame.stored_bytes.max(frame.raw_bytes) > MAX_FRAME_BYTES)
        {
            return Err(Error::damaged(format!("the index has an invalid reference to object {object}")));
        }
        let mut position = u64::from(frames[0].offset);
        let end = frames[frames.len() - 1].end();
        let stored = self.repository.get(&object, Some(position..end)).await?;
        let mut stored = stored.ok_or_else(|| Error::damaged(format!("object {object} is missing")))?;
        if (stored.len() as u64) < end - position {
            return Err(Error::damaged(format!("object {object} is truncated")));
        }
        let key = self.repository.key().cloned();
        let frames = frames.to_vec();
        let decode = move || {
            let key = key.map(|key| key.for_object(&object, &[]));
            let decoded = frames.iter().map(|frame| {
                stored.advance((u64::from(frame.offset) - position) as usize);
                position = frame.end();
                frame::decode(key.as_ref(), &object, frame, stored.split_to(frame.stored_bytes as usize))
            });
            decoded.collect()
        };
        self.repository.compute(decode).await
    }
}

/// Groups consecutive items whose frames one request can read.
pub(super) fn coalesce<T>(items: Vec<T>, frame_of: impl Fn(&T) -> FrameRef) -> Vec<Vec<T>> {
    let mut groups: Vec<Vec<T>> = Vec::new();
    let mut raw_bytes = 0;
    for item in items {
        let frame = frame_of(&item);
        raw_bytes += u64::from(frame.raw_bytes);
        let joins = |group: &&mut Vec<T>| {
            let first = frame_of(&group[0]);
            let last = frame_of(&group[group.len() - 1]);
            last.pack_id() == frame.pack_id()
                && (last.end()..=last.end() + MAX_GAP_BYTES).contains(&frame.offset.into())
                && raw_bytes.max(frame.end() - u64::from(first.offset)) <= MAX_REQUEST_BYTES
        };
        match groups.last_mut().filter(joins) {
            Some(group) => group.push(item),
            None => {
                raw_bytes = frame.raw_bytes.into();
                groups.push(vec![item]);
            }
        }
    }
    groups
}
