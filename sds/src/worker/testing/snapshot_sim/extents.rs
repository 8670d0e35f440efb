//! A second client, which writes and trims extents of any size beside the cells, and its model of their bytes.
//!
//! It pauses while the leader copies or replaces content, so the model of every snapshot is exact.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use pflex_proto::{
    frame::FrameKind,
    ids::{OperationId, SdcId, VolumeId},
    sizes_and_chunk_to_pg::{BLOCK_SIZE, BLOCKS_PER_CHUNK, CHUNK_SIZE},
};
use pflex_testing::blocks;
use rand::{Rng, RngExt, seq::IteratorRandom};

use super::{
    SentFrame, World,
    clients::{CELLS, offset_of},
    requests::{Action, Request},
};

pub(super) const SDC: SdcId = SdcId(2);
const BLOCK: u64 = BLOCK_SIZE as u64;

#[derive(Default)]
pub(super) struct Extents {
    /// The blocks of each volume that have data, by their offsets.
    content: BTreeMap<VolumeId, BTreeMap<u64, Bytes>>,
    /// The unanswered writes by operation, each with the node that has it. No two of them share a block.
    pub(super) writes: BTreeMap<u64, (Request, Option<usize>)>,
    last: u64,
}

impl Extents {
    pub(super) fn is_idle(&self) -> bool {
        self.writes.is_empty()
    }

    /// Returns the number of blocks that have data.
    pub(super) fn blocks(&self, volume: VolumeId) -> usize {
        self.content.get(&volume).map_or(0, BTreeMap::len)
    }

    /// Returns the bytes of the block at `offset`; `None` while it is being written.
    pub(super) fn expected(&self, volume: VolumeId, offset: u64) -> Option<&[u8]> {
        let block = self.content.get(&volume).and_then(|blocks| blocks.get(&offset));
        let block = block.map_or(&[0; blocks::BLOCK][..], |block| block);
        (!self.is_writing(volume, &(offset..offset + BLOCK))).then_some(block)
    }

    pub(super) fn copy(&mut self, from: VolumeId, to: VolumeId) {
        self.content.insert(to, self.content.get(&from).cloned().unwrap_or_default());
    }

    /// Drops the data from `size` on, and returns whether there was any.
    pub(super) fn truncate(&mut self, volume: VolumeId, size: u64) -> bool {
        self.content.get_mut(&volume).is_some_and(|blocks| !blocks.split_off(&size).is_empty())
    }

    pub(super) fn connection_lost(&mut self, node: usize) {
        self.writes.values_mut().for_each(|(_, at)| *at = at.filter(|at| *at != node));
    }

    pub(super) fn on_reply(&mut self, frame: &SentFrame) {
        let Some((write, _)) = self.writes.remove(&frame.request_id) else { return };
        if frame.kind == FrameKind::Refusal {
            self.writes.insert(frame.request_id, (write, None));
            return;
        }
        let content = self.content.entry(write.volume).or_default();
        let end = write.offset + u64::from(write.length);
        for start in whole_blocks(&write).step_by(blocks::BLOCK) {
            let old = content.remove(&start);
            let Action::Write(data) = &write.action else { continue };
            let mut block = old.map_or_else(|| vec![0; blocks::BLOCK], |old| old.to_vec());
            let part = start.max(write.offset)..end.min(start + BLOCK);
            let relative_to = |origin: u64| (part.start - origin) as usize..(part.end - origin) as usize;
            block[relative_to(start)].copy_from_slice(&data[relative_to(write.offset)]);
            content.insert(start, block.into());
        }
    }

    fn is_writing(&self, volume: VolumeId, range: &Range<u64>) -> bool {
        let of_volume = self.writes.values().filter(|(write, _)| write.volume == volume);
        of_volume.map(|(write, _)| whole_blocks(write)).any(|other| other.start < range.end && range.start < other.end)
    }
}

impl World {
    /// Begins a write or a trim in this chunk of a random volume.
    pub(super) fn begin_extent(&mut self, chunk: u64) {
        let random = &mut self.random;
        let writable = self.leader.volumes.iter().filter(|(_, volume)| volume.origin.is_none());
        let (id, volume) = writable.choose(random).unwrap();
        let start = chunk * u64::from(CHUNK_SIZE);
        let cells = (0..CELLS).filter(|cell| offset_of(*cell) / u64::from(CHUNK_SIZE) == chunk).count() as u64;
        let chosen = choose_blocks(random);
        let mut range = start + chosen.start.max(cells) * BLOCK..volume.size.min(start + chosen.end * BLOCK);
        if range.is_empty() || self.extents.is_writing(*id, &range) {
            return;
        }
        let count = (range.end - range.start) / BLOCK;
        let action = if random.random_ratio(1, 4) {
            Action::Trim
        } else {
            let mut data = (0..count).map(|_| choose_data(random)).collect::<Vec<_>>().into_flattened();
            if count <= 8 && random.random_ratio(1, 6) {
                range.start += 512 * random.random_range(0..4);
                range.end -= 512 * random.random_range(0..4);
                data.truncate((range.end - range.start) as usize);
            }
            Action::Write(data.into())
        };
        let write = Request { volume: *id, offset: range.start, length: (range.end - range.start) as u32, action };
        self.extents.last += 1;
        self.extents.writes.insert(self.extents.last, (write, None));
    }

    pub(super) fn send_extents(&mut self) {
        let low_water = OperationId(self.extents.writes.keys().next().copied().unwrap_or(0));
        for (id, (write, at)) in &mut self.extents.writes {
            if at.is_none() && self.random.random_ratio(1, 6) {
                *at = self.nodes.send(&mut self.random, (SDC, OperationId(*id), low_water), write);
            }
        }
    }
}

/// Returns some blocks of a chunk. Small extents keep to a few places, so that they often overlap.
fn choose_blocks(random: &mut impl Rng) -> Range<u64> {
    let end = u64::from(BLOCKS_PER_CHUNK);
    let (first, count) = match random.random_range(0..16) {
        0 => (0, end),
        1..4 => (16 * random.random_range(0..16), 16 * random.random_range(1..5)),
        4 => (random.random_range(0..end), random.random_range(1..64)),
        _ => ([0, 124, 248][random.random_range(0..3)] + random.random_range(0..6), random.random_range(1..=8)),
    };
    first..end.min(first + count)
}

fn choose_data(random: &mut impl Rng) -> [u8; blocks::BLOCK] {
    if random.random() { blocks::recurring(random.random()) } else { blocks::labelled(random.random()) }
}

fn whole_blocks(write: &Request) -> Range<u64> {
    write.offset / BLOCK * BLOCK..(write.offset + u64::from(write.length)).next_multiple_of(BLOCK)
}
