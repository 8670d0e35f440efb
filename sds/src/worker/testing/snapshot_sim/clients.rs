//! The simulator's clients and their reference model: one number for each of a few blocks of each volume, 0 for zeros.
//!
//! A block has one operation at a time, so a read's expected value is known exactly. A write whose reply is *lost* has
//! executed; the block is then free for other operations, and the write is resent much later and must change nothing
//! (safety rule S7).

use std::collections::BTreeMap;

use bytes::Bytes;
use pflex_proto::{
    frame::FrameKind,
    ids::{ByteOffset, ChunkId, LayerId, OperationId, SdcId, VolumeId},
    layer_tree::View,
    sizes_and_chunk_to_pg::{BLOCK_SIZE, CHUNK_SIZE, locate},
};
use pflex_testing::blocks;
use rand::{RngExt, seq::IteratorRandom};

use super::{
    CheckResult, SentFrame, World,
    mdm_leader::Volume,
    requests::{Action, Request},
};
use crate::store::BlockRange;

/// The number of blocks ("cells") modelled per simulated volume: the first two of each of three chunks.
pub(super) const CELLS: usize = 6;
pub(super) const CHUNKS: u64 = 9;
pub(super) const SIZE: u64 = CHUNKS * CHUNK_SIZE as u64;
pub(super) const SDC: SdcId = SdcId(1);

type Content = [u64; CELLS];

pub(super) const fn offset_of(cell: usize) -> u64 {
    (cell / 2 * CHUNK_SIZE as usize + cell % 2 * BLOCK_SIZE as usize) as u64
}

/// A value that a block had, with the steps at which its write was issued and acknowledged.
#[derive(Clone, Copy, Debug, Default)]
struct Written {
    value: u64,
    issued: u64,
    acknowledged: u64,
}

#[derive(Clone, Copy, Debug)]
struct Operation {
    volume: VolumeId,
    cell: usize,
    writes: bool,
    /// The value that a simulated client writes; for a read, the block's value when the read was issued.
    value: u64,
    issued: u64,
    /// The simulated client's write has already been applied to the model of the volume's expected content.
    has_run: bool,
    /// The simulated node that is processing the client's operation; `None` if it has yet to be sent.
    at: Option<usize>,
}

#[derive(Debug, Default)]
pub(super) struct Clients {
    /// The values of each block since the MDM leader's command began, the current one last.
    blocks: BTreeMap<(VolumeId, usize), Vec<Written>>,
    operations: BTreeMap<u64, Operation>,
    last: u64,
}

impl Clients {
    pub(super) fn is_idle(&self) -> bool {
        self.operations.is_empty()
    }

    /// Whether a restore or a shrink has zeroed a block that an unanswered write zeroes too. The stores then cannot show
    /// whether that write has run, which the model would have to know for another restore.
    pub(super) fn has_invisible_write(&self) -> bool {
        self.operations.values().any(|it| it.writes && !it.has_run && it.value == self.content(it.volume)[it.cell])
    }

    pub(super) fn content(&self, volume: VolumeId) -> Content {
        std::array::from_fn(|cell| {
            self.blocks.get(&(volume, cell)).and_then(|all| all.last()).map_or(0, |last| last.value)
        })
    }

    /// Whether a read of the block may return `value` now: it was acknowledged last, or is being written.
    pub(super) fn may_read(&mut self, volume: VolumeId, cell: usize, value: u64) -> bool {
        self.content(volume)[cell] == value
            || self.open_at(volume, cell).is_some_and(|it| it.writes && it.value == value)
    }

    pub(super) fn add(&mut self, volume: VolumeId, content: Content) {
        self.blocks.extend(
            (0..CELLS).map(|cell| ((volume, cell), vec![Written { value: content[cell], ..Written::default() }])),
        );
    }

    pub(super) fn remove(&mut self, volume: VolumeId) {
        self.blocks.retain(|(of, _), _| *of != volume);
        self.operations.retain(|_, operation| operation.volume != volume);
    }

    pub(super) fn begin_command(&mut self) {
        self.blocks.values_mut().for_each(|all| drop(all.drain(..all.len() - 1)));
    }

    pub(super) fn connection_lost(&mut self, node: usize) {
        self.operations.values_mut().for_each(|operation| operation.at = operation.at.filter(|at| *at != node));
    }

    fn history(&mut self, volume: VolumeId, cell: usize) -> &mut Vec<Written> {
        self.blocks.entry((volume, cell)).or_insert_with(|| vec![Written::default()])
    }

    fn open_at(&mut self, volume: VolumeId, cell: usize) -> Option<&mut Operation> {
        self.operations.values_mut().find(|it| (it.volume, it.cell, it.has_run) == (volume, cell, false))
    }

    /// Checks snapshot consistency: the snapshot has every write acknowledged before the command, or before an included
    /// write was issued.
    pub(super) fn check_snapshot(&mut self, closed: &BTreeMap<VolumeId, Content>) -> CheckResult {
        let mut last_in = 0;
        let mut first_out = u64::MAX;
        for ((volume, content), cell) in closed.iter().flat_map(|volume| (0..CELLS).map(move |cell| (volume, cell))) {
            let mut all = self.history(*volume, cell).clone();
            let open = self.open_at(*volume, cell).filter(|open| open.writes);
            all.extend(open.map(|open| Written { value: open.value, issued: open.issued, acknowledged: u64::MAX }));
            // A block may have been zero more than once in its history, whereas other values are unique.
            let is_it = |written: &Written| written.value == content[cell];
            let Some((first, last)) = all.iter().position(is_it).zip(all.iter().rposition(is_it)) else {
                return Err(format!(
                    "a snapshot has {} in block {cell} of volume {volume}, which had {all:?}",
                    content[cell]
                ));
            };
            last_in = last_in.max(all[first].issued);
            first_out = first_out.min(all.get(last + 1).map_or(u64::MAX, |out| out.acknowledged));
        }
        if first_out < last_in {
            return Err(format!(
                "a snapshot has a write issued at {last_in}, but lacks one acknowledged at {first_out}"
            ));
        }
        Ok(())
    }

    /// Replaces a volume's content from byte `from` on, for a restore or shrink. Fails unless `closed` has every
    /// acknowledged write.
    pub(super) fn replace(&mut self, volume: VolumeId, from: u64, closed: Content, new: Content) -> CheckResult {
        for cell in (0..CELLS).filter(|cell| offset_of(*cell) >= from) {
            let had = self.content(volume)[cell];
            match self.open_at(volume, cell) {
                _ if had == closed[cell] => {}
                Some(open) if open.writes && open.value == closed[cell] => open.has_run = true,
                Some(_) | None => {
                    return Err(format!("{had} in block {cell} of volume {volume} was acknowledged and is lost"));
                }
            }
            self.history(volume, cell).push(Written { value: new[cell], ..Written::default() });
            // A read that is in flight while its block changes may return either content, so it is not checked.
            self.operations.retain(|_, it| (it.volume, it.cell) != (volume, cell) || it.writes);
        }
        Ok(())
    }

    fn begin(&mut self, volume: VolumeId, cell: usize, write: Option<u64>, issued: u64) {
        let value = write.unwrap_or(self.content(volume)[cell]);
        self.last += 1;
        self.operations.insert(
            self.last,
            Operation { volume, cell, writes: write.is_some(), value, issued, has_run: false, at: None },
        );
    }
}

impl World {
    pub(super) fn begin_io(&mut self) {
        let (id, volume) = self.leader.volumes.iter().choose(&mut self.random).unwrap();
        let cell = self.random.random_range(0..CELLS);
        if offset_of(cell) >= volume.size || self.clients.open_at(*id, cell).is_some() {
            return;
        }
        let write = match self.random.random_range(0..8) {
            0..5 => Some(self.step + 1),
            5 => (self.clients.content(*id)[cell] != 0).then_some(0),
            _ => None,
        };
        self.clients.begin(*id, cell, write.filter(|_| volume.origin.is_none()), self.step + 1);
    }

    pub(super) fn read_everything(&mut self) {
        for id in self.leader.volumes.keys() {
            (0..CELLS).for_each(|cell| self.clients.begin(*id, cell, None, self.step));
        }
    }

    /// Sends some of the simulated clients' unsent IO, each routed by a cluster map that may be stale.
    pub(super) fn send_io(&mut self) {
        let low_water = OperationId(self.clients.operations.keys().next().copied().unwrap_or(0));
        for (id, operation) in self.clients.operations.iter_mut().filter(|(_, operation)| operation.at.is_none()) {
            let odds = if operation.has_run && self.has_faults { 300 } else { 8 };
            if operation.issued != self.step && !self.random.random_ratio(1, odds) {
                continue;
            }
            let action = match (operation.writes, operation.value) {
                (false, _) => Action::Read,
                (true, 0) => Action::Trim,
                (true, value) => Action::Write(Bytes::copy_from_slice(&block_of(value))),
            };
            let offset = offset_of(operation.cell);
            let request = Request { volume: operation.volume, offset, length: BLOCK_SIZE, action };
            operation.at = self.nodes.send(&mut self.random, (SDC, OperationId(*id), low_water), &request);
        }
    }

    pub(super) fn on_reply(&mut self, frame: &SentFrame) -> CheckResult {
        let Some(operation) = self.clients.operations.remove(&frame.request_id) else { return Ok(()) };
        let Operation { volume, cell, value, issued, .. } = operation;
        match frame.kind {
            FrameKind::Refusal => {
                _ = self.clients.operations.insert(frame.request_id, Operation { at: None, ..operation })
            }
            FrameKind::ReadReply if value_of(&frame.payload)? != value => {
                let read = value_of(&frame.payload)?;
                let stored = self.stored(self.leader.volumes[&volume]);
                return Err(format!(
                    "block {cell} of volume {volume} reads {read}, not {value}; the stores have {stored:?}, the PGs \
                     are {:?}, the absent node is {:?}, after {:?}",
                    self.leader.pgs, self.nodes.absent, self.events
                ));
            }
            FrameKind::WriteReply if !operation.has_run => {
                self.clients.history(volume, cell).push(Written { value, issued, acknowledged: self.step });
                if self.random.random_ratio(1, 6) {
                    self.clients
                        .operations
                        .insert(frame.request_id, Operation { at: None, has_run: true, ..operation });
                }
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn view_of(&self, volume: Volume) -> View {
        self.leader.trees.get(&volume.tree).cloned().unwrap_or_default().view(volume.head)
    }

    /// Returns the chunk and block of a modelled volume block (cell), and the simulated nodes that have it in sync.
    fn locate(&self, volume: Volume, cell: usize) -> (ChunkId, BlockRange, Vec<usize>) {
        let (index, offset) = locate(ByteOffset(offset_of(cell)));
        let stack = ChunkId { vtree: volume.tree, layer: LayerId(0), index };
        let nodes = self.leader.pgs[self.pg_of(stack)].in_sync.clone();
        (stack, BlockRange::from_bytes(offset, BLOCK_SIZE).unwrap(), nodes)
    }

    /// Reads a volume's content from the stores. Fails if the replicas differ (layer rule L7).
    pub(super) fn stored(&mut self, volume: Volume) -> Result<Content, String> {
        let view = self.view_of(volume);
        let mut content = [0; CELLS];
        for (cell, value) in content.iter_mut().enumerate() {
            let (stack, block, nodes) = self.locate(volume, cell);
            let read = |node: &usize| value_of(&self.nodes.all[*node].read(&view, stack, block)?);
            let values = nodes.iter().map(read).collect::<Result<Vec<_>, _>>()?;
            if values.iter().any(|other| *other != values[0]) {
                return Err(format!("the replicas {nodes:?} of block {cell} of {volume:?} have {values:?}"));
            }
            *value = values[0];
        }
        Ok(content)
    }

    /// Returns whether all merging is finished and each volume's usage accounting matches the model.
    pub(super) fn is_merged_and_counted(&self) -> bool {
        let counts: Vec<_> = self.nodes.all.iter().map(|node| node.worker.env.counters.usage.borrow()).collect();
        let is_right = |id: &VolumeId| {
            let written =
                self.clients.content(*id).iter().filter(|value| **value != 0).count() + self.extents.blocks(*id);
            counts.iter().filter_map(|count| count.volumes.get(&id.0)).sum::<u64>() == written as u64
        };
        counts.iter().all(|count| count.revision == self.leader.map.revision.0)
            && counts.iter().flat_map(|count| count.trees.values()).all(|tree| tree.unmerged_chunks == 0)
            && self.leader.volumes.keys().all(is_right)
    }

    /// Checks that diffs between volumes of a tree list the right blocks.
    pub(super) fn check_differences(&mut self) -> CheckResult {
        for (id, volume) in self.leader.volumes.clone() {
            let content = self.clients.content(id);
            let relatives = self.leader.volumes.iter().filter(|(_, other)| other.tree == volume.tree);
            for ((other, base), cell) in relatives.flat_map(|other| (0..CELLS).map(move |cell| (other, cell))) {
                let (stack, block, nodes) = self.locate(volume, cell);
                let stack = self.nodes.all[nodes[0]].worker.store.stack(stack).unwrap();
                let differences =
                    stack.map_or(0, |stack| stack.differences(&self.view_of(volume), &self.view_of(*base))[0]);
                let is_listed = differences >> block.first() & 1 == 1;
                let differs = content[cell] != self.clients.content(*other)[cell];
                // A volume move may rewrite the first block of a chunk.
                if is_listed != differs && (differs || block.first() > 0) {
                    return Err(format!(
                        "block {cell} of volumes {id} and {other}: differs {differs}, listed {is_listed}"
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Returns the value of a cell, after checking all its bytes. A hole has no bytes.
pub(super) fn value_of(bytes: &[u8]) -> Result<u64, String> {
    let Some(block) = bytes.first_chunk().filter(|block| **block != [0; blocks::BLOCK]) else { return Ok(0) };
    let [value, ..] = blocks::label_of(block);
    (*block == block_of(value)).then_some(value).ok_or_else(|| format!("a block labelled {value} was never written"))
}

fn block_of(value: u64) -> [u8; blocks::BLOCK] {
    blocks::labelled([value, 0, 0, 0])
}
