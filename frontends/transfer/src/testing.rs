//! Volumes in memory, with snapshots and changed-block tracking.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, ready};
use pflex_proto::ids::VolumeId;
use pflex_sdc::block::{ByteRange, Extent, ExtentState, Extents, IoError, Payload};

use crate::volume::{Device, Devices, Io, Volume, Volumes, is_zero};

const BLOCK: u64 = 4096;
/// Small, so that tests cross pages.
const EXTENTS_PER_PAGE: usize = 7;

/// The volumes of one imaginary tree. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct MemoryVolumes(Arc<Mutex<HashMap<VolumeId, Content>>>);

#[derive(Clone, Default)]
struct Content {
    size: u64,
    /// The allocated blocks by index. Two volumes share a block until one of them writes it.
    blocks: BTreeMap<u64, Arc<Vec<u8>>>,
}

struct MemoryDevice {
    volumes: MemoryVolumes,
    id: VolumeId,
    size: u64,
}

impl MemoryVolumes {
    pub(crate) fn volumes(&self) -> Volumes {
        Volumes(Arc::new(self.clone()))
    }

    pub(crate) fn create(&self, id: VolumeId, size: u64) -> Volume {
        self.insert(id, Content { size, blocks: BTreeMap::new() })
    }

    /// Makes a snapshot or clone, cut or extended to `size`.
    pub(crate) fn clone_volume(&self, from: VolumeId, to: VolumeId, size: u64) -> Volume {
        let mut blocks = self.0.lock().unwrap()[&from].blocks.clone();
        blocks.retain(|index, _| index * BLOCK < size);
        self.insert(to, Content { size, blocks })
    }

    pub(crate) fn remove(&self, id: VolumeId) {
        self.0.lock().unwrap().remove(&id);
    }

    pub(crate) fn content(&self, id: VolumeId) -> Vec<u8> {
        let content = &self.0.lock().unwrap()[&id];
        content.read(ByteRange::new(0, content.size))
    }

    fn insert(&self, id: VolumeId, content: Content) -> Volume {
        let size = content.size;
        self.0.lock().unwrap().insert(id, content);
        Volume::new(Arc::new(MemoryDevice { volumes: self.clone(), id, size }))
    }
}

impl Devices for MemoryVolumes {
    fn open(&self, id: VolumeId) -> BoxFuture<'_, Arc<dyn Device>> {
        Box::pin(async move {
            loop {
                let size = self.0.lock().unwrap().get(&id).map(|content| content.size);
                match size {
                    Some(size) => return Arc::new(MemoryDevice { volumes: self.clone(), id, size }) as Arc<dyn Device>,
                    None => tokio::time::sleep(Duration::from_millis(250)).await,
                }
            }
        })
    }
}

impl Content {
    fn read(&self, range: ByteRange) -> Vec<u8> {
        let first = range.offset.0 / BLOCK;
        let end = range.end().0.div_ceil(BLOCK);
        let mut data = vec![0; ((end - first) * BLOCK) as usize];
        for (index, block) in self.blocks.range(first..end) {
            data[((index - first) * BLOCK) as usize..][..block.len()].copy_from_slice(block);
        }
        data[(range.offset.0 % BLOCK) as usize..][..range.length.0 as usize].to_vec()
    }

    fn write(&mut self, offset: u64, data: &[u8]) {
        let first = offset / BLOCK;
        let end = (offset + data.len() as u64).div_ceil(BLOCK);
        let mut blocks = self.read(ByteRange::new(first * BLOCK, (end - first) * BLOCK));
        blocks[(offset % BLOCK) as usize..][..data.len()].copy_from_slice(data);
        self.blocks.extend((first..).zip(blocks.chunks(BLOCK as usize).map(|block| Arc::new(block.to_vec()))));
    }
}

impl MemoryDevice {
    fn with<T: Send + 'static>(&self, work: impl FnOnce(&mut Content) -> T) -> Io<'_, T> {
        let result = self.volumes.0.lock().unwrap().get_mut(&self.id).map(work);
        Box::pin(ready(result.ok_or_else(|| IoError::Unmapped(format!("volume {}", self.id)))))
    }
}

impl Device for MemoryDevice {
    fn size(&self) -> u64 {
        self.size
    }

    fn set_background(&self, _is_background: bool) {}

    fn read(&self, range: ByteRange) -> Io<'_, Payload> {
        self.with(|content| Bytes::from(content.read(range)).into())
    }

    fn write(&self, offset: u64, data: Bytes) -> Io<'_, ()> {
        self.with(|content| content.write(offset, &data))
    }

    fn zero(&self, range: ByteRange) -> Io<'_, ()> {
        self.with(|content| {
            content.write(range.offset.0, &vec![0; range.length.0 as usize]);
            content
                .blocks
                .retain(|index, block| !(range.overlaps(ByteRange::new(index * BLOCK, BLOCK)) && is_zero(block)));
        })
    }

    fn flush(&self) -> Io<'_, ()> {
        self.with(|_| ())
    }

    fn extents(&self, range: ByteRange, since: Option<VolumeId>) -> Io<'_, Vec<Extent>> {
        let base = since.map_or(Some(Content::default()), |id| self.volumes.0.lock().unwrap().get(&id).cloned());
        let Some(base) = base else { return Box::pin(ready(Err(IoError::Invalid("no such snapshot".to_owned())))) };
        self.with(|content| {
            let mut extents = Extents::new(EXTENTS_PER_PAGE);
            let mut offset = range.offset.0;
            while offset < range.end().0 && !extents.is_full() {
                let [ours, theirs] = [&*content, &base].map(|one| one.blocks.get(&(offset / BLOCK)).map(Arc::as_ptr));
                let next = [&*content, &base].map(|one| one.blocks.range(offset / BLOCK..).next().map(|(at, _)| *at));
                let next = next.into_iter().flatten().min().map_or(u64::MAX, |index| index * BLOCK);
                let length = next.max((offset / BLOCK + 1) * BLOCK).min(range.end().0) - offset;
                extents.push(if ours == theirs { ExtentState::Hole } else { ExtentState::Data }, length);
                offset += length;
            }
            extents.into_list()
        })
    }
}
