//! A sparse volume in which a number stands for the content of each block, with a source and a sink for it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::{
        LazyLock, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture, future::ready};

use crate::{
    Error, Extent, ExtentBatch, Result, Sink, Source,
    format::{BLOCK_BYTES, FRAME_BYTES, PAGE_BYTES},
};

const BLOCK: usize = BLOCK_BYTES as usize;

/// The generator is spelled out because the checked-in sample depends on it.
static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let next =
        |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407));
    std::iter::successors(Some(1), next)
        .take(BLOCK << 8)
        .flat_map(|state| ((state >> 32) as u32).to_le_bytes())
        .collect()
});

#[derive(Clone, Debug, Default)]
pub(crate) struct ModelVolume {
    pub(crate) blocks: u64,
    /// The allocated blocks. Version 0 is zeros, odd versions compress well, and even ones do not.
    versions: BTreeMap<u64, u64>,
}

impl ModelVolume {
    /// The version of blocks that end in their own CRC32C, as ext4's do. They all have the same CRC32C.
    pub(crate) const ENDS_IN_CRC: u64 = 1 << 40;

    pub(crate) fn new(blocks: u64) -> Self {
        Self { blocks, versions: BTreeMap::new() }
    }

    #[must_use]
    pub(crate) fn with(&self, blocks: impl IntoIterator<Item = u64>, version: u64) -> Self {
        let mut volume = self.clone();
        volume.versions.extend(blocks.into_iter().filter(|&block| block < self.blocks).map(|block| (block, version)));
        volume
    }

    pub(crate) fn trim(&mut self, blocks: Range<u64>) {
        self.versions.retain(|block, _| !blocks.contains(block));
    }

    pub(crate) fn resize(&mut self, blocks: u64) {
        self.blocks = blocks;
        self.trim(blocks..u64::MAX);
    }

    pub(crate) fn data_bytes(&self) -> u64 {
        self.versions.values().filter(|&&version| version != 0).count() as u64 * BLOCK_BYTES
    }

    fn content(&self, block: u64) -> [u8; BLOCK] {
        let mut content = [0; BLOCK];
        let Some(&version @ 1..) = self.versions.get(&block) else { return content };
        if version.is_multiple_of(2) {
            content.copy_from_slice(&NOISE[((block + version) % 1024) as usize * BLOCK..][..BLOCK]);
        }
        content[100..108].copy_from_slice(&block.to_le_bytes());
        content[108..116].copy_from_slice(&version.to_le_bytes());
        if version == Self::ENDS_IN_CRC {
            let crc = crc32c::crc32c(&content[..BLOCK - 4]);
            content[BLOCK - 4..].copy_from_slice(&crc.to_le_bytes());
        }
        content
    }
}

pub(crate) struct ModelSource {
    pub(crate) volume: ModelVolume,
    changed: BTreeSet<u64>,
    pub(crate) read_bytes: AtomicU64,
    /// Reads at and after this block fail.
    pub(crate) fails_from: u64,
}

impl ModelSource {
    pub(crate) fn new(volume: &ModelVolume, base: Option<&ModelVolume>) -> Self {
        let differing = |base: &ModelVolume| {
            let allocated = volume.versions.keys().chain(base.versions.keys()).copied();
            allocated.filter(|block| volume.versions.get(block) != base.versions.get(block)).collect()
        };
        let changed = base.map(differing).unwrap_or_default();
        Self { volume: volume.clone(), changed, read_bytes: AtomicU64::new(0), fails_from: u64::MAX }
    }

    /// Ends after 100 blocks, in the middle of any longer extent. Extents start and end within their blocks.
    fn batch(&self, mut blocks: impl Iterator<Item = u64>) -> BoxFuture<'_, Result<ExtentBatch>> {
        let extent = |block: u64| match self.volume.versions.contains_key(&block) {
            true => Extent { offset: block * BLOCK_BYTES + 100, length: 512, zero: false },
            false => Extent { offset: block * BLOCK_BYTES, length: BLOCK_BYTES, zero: true },
        };
        let extents = blocks.by_ref().take(100).map(extent).collect();
        ready(Ok(ExtentBatch { extents, end: blocks.next().unwrap_or(self.volume.blocks) * BLOCK_BYTES })).boxed()
    }
}

impl Source for ModelSource {
    fn allocated(&self, from: u64) -> BoxFuture<'_, Result<ExtentBatch>> {
        self.batch(self.volume.versions.range(from / BLOCK_BYTES..).map(|(block, _)| *block))
    }

    fn changed(&self, from: u64) -> BoxFuture<'_, Result<ExtentBatch>> {
        self.batch(self.changed.range(from / BLOCK_BYTES..).copied())
    }

    fn read(&self, offset: u64, length: u32) -> BoxFuture<'_, Result<Bytes>> {
        let end = offset + u64::from(length);
        assert!(end <= self.volume.blocks * BLOCK_BYTES && offset / FRAME_BYTES == (end - 1) / FRAME_BYTES);
        if end / BLOCK_BYTES > self.fails_from {
            return ready(Err(Error::transient("the volume is unavailable"))).boxed();
        }
        self.read_bytes.fetch_add(length.into(), Ordering::Relaxed);
        let blocks: Vec<_> =
            (offset / BLOCK_BYTES..end / BLOCK_BYTES).map(|block| self.volume.content(block)).collect();
        ready(Ok(blocks.into_flattened().into())).boxed()
    }
}

/// Keeps unflushed writes apart, and checks that they are all in one page.
#[derive(Default)]
pub(crate) struct MemorySink {
    pub(crate) unflushed: Mutex<BTreeMap<u64, Bytes>>,
    pub(crate) flushed: Mutex<BTreeMap<u64, Bytes>>,
    /// Writes at and after this offset fail, unless it is 0.
    pub(crate) fails_from: AtomicU64,
}

impl MemorySink {
    /// Whether exactly the non-zero blocks of `volume` have been written and flushed.
    pub(crate) fn holds(&self, volume: &ModelVolume) -> bool {
        let flushed = self.flushed.lock().unwrap();
        flushed.len() as u64 * BLOCK_BYTES == volume.data_bytes()
            && flushed.iter().all(|(offset, data)| data[..] == volume.content(offset / BLOCK_BYTES))
    }

    /// The flushed data without its holes.
    pub(crate) fn concat(&self) -> Vec<u8> {
        self.flushed.lock().unwrap().values().cloned().collect::<Vec<_>>().concat()
    }
}

impl Sink for MemorySink {
    fn write(&self, offset: u64, data: Bytes) -> BoxFuture<'_, Result<()>> {
        if (1..=offset).contains(&self.fails_from.load(Ordering::Relaxed)) {
            return ready(Err(Error::transient("the volume is unavailable"))).boxed();
        }
        let mut unflushed = self.unflushed.lock().unwrap();
        assert!(unflushed.keys().next().is_none_or(|other| other / PAGE_BYTES == offset / PAGE_BYTES));
        for start in (0..data.len()).step_by(BLOCK) {
            let block = data.slice(start..data.len().min(start + BLOCK));
            assert!(unflushed.insert(offset + start as u64, block).is_none(), "a block was written twice");
        }
        ready(Ok(())).boxed()
    }

    fn flush(&self) -> BoxFuture<'_, Result<()>> {
        self.flushed.lock().unwrap().extend(std::mem::take(&mut *self.unflushed.lock().unwrap()));
        ready(Ok(())).boxed()
    }
}
