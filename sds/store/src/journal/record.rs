//! Journal records. Each is one atomic change of one chunk stack or one PG.
//!
//! The same value serves as the pending change in memory, is encoded into a journal group, and is applied by replay.
//! Encoding, little-endian: length u32, kind u8, placed u8, pg 8, chunk 20, version 16, unit u32, watermark u64,
//! volatility u64; then three lists, each after a u32 count: runs (first u16, count u16, has data u8, checksums),
//! operations, low-water marks; then the data of all runs, except that of a large run if `placed` says that it was
//! written directly to the data area.
//!
//! A record that changes layers above 0 has `HAS_UPPER_LAYERS` set in its kind, and three more counted lists before the
//! data: runs (layer u32, first u16, count u16, content tag u8, checksums), slots (unit u32, position u8), merges (from
//! u32, into u32, end u16). The data of those runs comes last. Only devices of format 2 have such records.
//!
//! A record that moves blocks of layer 0 has `HAS_MOVE` set in its kind, and just before the data: first u16, count
//! u16, and their new extents. Only devices of format 3 have such records, or placed ones with more than one run.
//!
//! A record that adds coded blocks or a shard has `HAS_STRIPES` and `HAS_UPPER_LAYERS` set, and its [`Stripes`] after
//! the merges. Only devices of format 4 have such records.

use bytes::Bytes;
use pflex_proto::{
    codec::{CodecError, Reader, Wire},
    ids::{ChunkId, LayerId, PgId, Sequence, Version, VolatilityId},
    layer_tree::Merge,
    sizes_and_chunk_to_pg::BLOCKS_PER_CHUNK,
    wire_fields,
};

use crate::{
    erasure::stripes::Stripes,
    layers::{BlockSlot, extent_map::Extent},
    types::{BlockRange, Client, LayerRun, Operation, OperationSnapshot, Origin, Run},
};

/// Index of a unit: a 1 MiB extent of the data area.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct UnitId(pub(crate) u32);

/// Runs of at least this many blocks (64 KiB) are written directly to the data area if their target is unreferenced.
/// For smaller runs, one sequential journal write beats a random write and a flush.
pub(crate) const LARGE_BLOCKS: usize = 16;
const NO_UNIT: u32 = u32::MAX;
/// Flag in the kind byte of a journal record that changes snapshot layers above 0 ([`UpperChanges`]).
const HAS_UPPER_LAYERS: u8 = 0x40;
/// Flag in the kind byte of a journal record that has a [`Move`].
const HAS_MOVE: u8 = 0x20;
/// Flag in the kind byte of a journal record that has [`Stripes`].
const HAS_STRIPES: u8 = 0x80;
/// Maximum client operation ids in one journal record: 2,048 clients with 32 in flight each.
pub(crate) const MAX_OPERATIONS: usize = 1 << 16;

/// What a journal record does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// A client write that the primary has ordered: its blocks, chunk version and operation id (safety rules S4, S7).
    Write = 1,
    /// Makes a chunk equal to the primary's: its differing blocks, version and all of its operation ids (safety rule
    /// S1).
    Fix = 2,
    /// Changes a chunk's blocks but not its version: resync, repair, layer merge or compaction.
    Blocks = 3,
    /// Starts a chunk's resync: it matches no version until `SetVersion` (safety rule S10).
    MarkUnsynced = 4,
    /// Ends a chunk's resync: it is in sync, at the record's version.
    SetVersion = 5,
    /// A journal record that removes a chunk without a tombstone, and those of its operation ids that it does not list.
    Remove = 6,
    /// Replaces a PG's table of executed operations and its commit watermark. The record's version holds the highest
    /// write sequence assigned (safety rule S25).
    ReplaceOperations = 7,
    /// A journal record that removes a PG's remaining state after its chunks were removed.
    DropPg = 8,
    /// Drops a chunk's content without needing its row. With a run it is then a `Write`, and otherwise `MarkUnsynced`.
    /// Only self-contained devices have such records.
    Replace = 9,
}

impl Kind {
    const ALL: [Self; 9] = [
        Self::Write,
        Self::Fix,
        Self::Blocks,
        Self::MarkUnsynced,
        Self::SetVersion,
        Self::Remove,
        Self::ReplaceOperations,
        Self::DropPg,
        Self::Replace,
    ];

    /// Whether this kind of journal record changes one chunk; the others change a placement group.
    pub(crate) const fn is_chunk_change(self) -> bool {
        !matches!(self, Self::ReplaceOperations | Self::DropPg)
    }
}

/// One atomic change, as it is held in memory and written to the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) kind: Kind,
    pub(crate) pg: PgId,
    pub(crate) chunk: ChunkId,
    pub(crate) version: Version,
    /// The unit (1 MiB extent) that the chunk gets if it has none when this journal record is applied.
    pub(crate) unit: Option<UnitId>,
    pub(crate) watermark: Sequence,
    pub(crate) volatility: VolatilityId,
    pub(crate) runs: Vec<Run>,
    pub(crate) operations: OperationSnapshot,
    /// Changes to snapshot layers above 0. Boxed because few journal records have any.
    pub(crate) upper: Option<Box<UpperChanges>>,
    pub(crate) moved: Option<Box<Move>>,
}

/// Fresh slots for some blocks of layer 0. The record's runs rewrite all of those blocks that have data, and a large
/// run has exactly these blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Move {
    pub(crate) blocks: BlockRange,
    pub(crate) to: Vec<Extent>,
}

impl Run {
    /// Whether the run has enough data to be written directly to the data area.
    pub(crate) fn is_large(&self) -> bool {
        self.data.is_some() && usize::from(self.blocks.count()) >= LARGE_BLOCKS
    }
}

/// What a journal record changes in a chunk's snapshot layers above the base layer 0.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(crate) struct UpperChanges {
    pub(crate) runs: Vec<LayerRun>,
    /// The 4 KiB slot on the device for each data block in `runs`, in order.
    pub(crate) slots: Vec<BlockSlot>,
    /// Merges of snapshot layers, which are applied before the block writes in `runs`.
    pub(crate) merges: Vec<Merge>,
    /// Coded blocks or a shard, which are added after the block writes in `runs`.
    pub(crate) stripes: Option<Box<Stripes>>,
    /// There is one large run and its slots are newly allocated, so its data can bypass the journal. Not journaled,
    /// because replay does not need it.
    pub(crate) is_fresh: bool,
}

impl UpperChanges {
    /// Returns the number of data blocks that the journal record writes to snapshot layers.
    pub(crate) fn blocks(&self) -> usize {
        self.runs.iter().map(|change| change.run.checksums.len()).sum()
    }

    fn encoded_bytes(&self) -> usize {
        let runs: usize = self.runs.iter().map(|change| 4 + 2 + 2 + 1 + 4 + 4 * change.run.checksums.len()).sum();
        let stripes = self.stripes.as_deref().map_or(0, Stripes::encoded_bytes);
        3 * 4 + runs + 5 * self.blocks() + 10 * self.merges.len() + stripes
    }

    fn encode(&self, out: &mut Vec<u8>) {
        (self.runs.len() as u32).encode(out);
        for LayerRun { layer, run, is_zero_marker } in &self.runs {
            layer.encode(out);
            run.blocks.first().encode(out);
            run.blocks.count().encode(out);
            out.push(if run.data.is_some() { DATA } else { u8::from(*is_zero_marker) });
            run.checksums.encode(out);
        }
        (self.slots.len() as u32).encode(out);
        for slot in &self.slots {
            slot.unit.0.encode(out);
            out.push(slot.at);
        }
        (self.merges.len() as u32).encode(out);
        for merge in &self.merges {
            merge.from.encode(out);
            merge.into.map_or(NO_LAYER, |into| into.0).encode(out);
            merge.end.encode(out);
        }
        if let Some(stripes) = &self.stripes {
            stripes.encode(out);
        }
    }

    /// Decodes everything but the runs' data. Also returns, for each run, whether it has data.
    fn decode(reader: &mut Reader<'_>) -> Result<(Self, Vec<bool>), CodecError> {
        let mut above = Self::default();
        let mut has_data = Vec::new();
        for _ in 0..bounded(reader, MAX_LAYER_RUNS)? {
            let layer: LayerId = reader.get()?;
            let first: u16 = reader.get()?;
            let count: u16 = reader.get()?;
            let what: u8 = reader.get()?;
            let run =
                Run { blocks: range(first, count)?, data: None, checksums: reader.list(BLOCKS_PER_CHUNK as usize)? };
            above.runs.push(LayerRun { layer, run, is_zero_marker: what == 1 });
            has_data.push(what == DATA);
        }
        for _ in 0..bounded(reader, MAX_LAYER_RUNS)? {
            above.slots.push(BlockSlot { unit: UnitId(reader.get()?), at: reader.get()? });
        }
        if above.slots.len() != above.blocks() {
            return Err(CodecError::BadTag { what: "number of block slots", value: above.slots.len() as u64 });
        }
        for _ in 0..bounded(reader, MAX_LAYER_RUNS)? {
            let from: LayerId = reader.get()?;
            let into: u32 = reader.get()?;
            let end: u16 = reader.get()?;
            planted!(NarrowLayer => let into = into.cast_signed().max(-1).cast_unsigned());
            above.merges.push(Merge { from, into: (into != NO_LAYER).then_some(LayerId(into)), end });
        }
        Ok((above, has_data))
    }
}

/// Content tag of an encoded run of blocks in [`UpperChanges`]: the run has data. Tag 1 means zero markers, and tag 0
/// unmaps the blocks.
const DATA: u8 = 2;
/// No tree allocates this number.
const NO_LAYER: u32 = u32::MAX;
/// Decoding limit for each list in `UpperChanges`; more entries than fit into a journal group.
const MAX_LAYER_RUNS: usize = 1 << 20;

fn range(first: u16, count: u16) -> Result<BlockRange, CodecError> {
    let value = u64::from(first) << 16 | u64::from(count);
    BlockRange::new(first, count).ok_or(CodecError::BadTag { what: "block range", value })
}

impl Record {
    /// Creates an empty journal record for the caller to fill in.
    pub(crate) fn new(kind: Kind, pg: PgId, chunk: ChunkId) -> Self {
        Self {
            kind,
            pg,
            chunk,
            version: Version::ZERO,
            unit: None,
            watermark: Sequence(0),
            volatility: VolatilityId(0),
            runs: Vec::new(),
            operations: OperationSnapshot::default(),
            upper: None,
            moved: None,
        }
    }

    /// Records the client operation that caused this write (safety rule S7).
    pub(crate) fn set_origin(&mut self, Origin { client, operation, low_water }: Origin) {
        self.operations = OperationSnapshot {
            entries: vec![Operation { client, id: operation, version: self.version, chunk: self.chunk }],
            low_waters: vec![(client, low_water)],
        };
    }

    /// Whether the record adds coded blocks or a shard.
    pub(crate) fn has_stripes(&self) -> bool {
        self.upper.as_ref().is_some_and(|above| above.stripes.is_some())
    }

    /// Whether nothing of the chunk's earlier content, in any layer, outlasts the record.
    pub(crate) const fn drops_content(&self) -> bool {
        matches!(self.kind, Kind::Remove | Kind::Replace)
    }

    /// Whether the record zeroes the whole chunk and so frees its unit (1 MiB extent).
    pub(crate) fn empties_chunk(&self) -> bool {
        self.drops_content() || self.runs.iter().any(|run| run.blocks.is_whole() && run.data.is_none())
    }

    /// Returns the run that may be written directly to the data area: a large one that is alone or has fresh slots.
    pub(crate) fn large_run(&self) -> Option<&Run> {
        let is_eligible = match &self.upper {
            None => self.runs.len() == 1 || self.moved.is_some(),
            Some(above) => self.runs.is_empty() && above.is_fresh,
        };
        self.all_runs().find(|run| run.is_large()).filter(|_| is_eligible)
    }

    /// Returns the slots of the large run if they were free until this change, so that no read or checkpoint uses them.
    pub(crate) fn fresh_extents(&self) -> Option<Vec<Extent>> {
        let count = self.large_run()?.checksums.len();
        let Some(above) = &self.upper else { return self.moved.as_ref().map(|moved| moved.to.clone()) };
        let before: usize = self.all_runs().take_while(|run| !run.is_large()).map(|run| run.checksums.len()).sum();
        Some(Extent::join(&above.slots[before..before + count]))
    }

    /// Whether the journal record merges the base layer into a snapshot layer, which turns its 1 MiB unit into a shared
    /// (packed) one.
    pub(crate) fn merges_base_layer(&self) -> bool {
        self.upper.as_ref().is_some_and(|above| above.merges.iter().any(|merge| merge.from == LayerId(0)))
    }

    /// Whether the journal record writes data to the chunk's base layer, which then needs a unit (1 MiB extent).
    pub(crate) fn has_data(&self) -> bool {
        self.runs.iter().any(|run| run.data.is_some())
    }

    /// Returns the journal record's encoded size. It includes the block data unless that was written directly to the
    /// data area (`placed`).
    pub(crate) fn encoded_bytes(&self, placed: bool) -> usize {
        let data: usize = self.journaled_data(placed).map(Bytes::len).sum();
        let runs: usize = self.runs.iter().map(|run| 2 + 2 + 1 + 4 + 4 * run.checksums.len()).sum();
        FIXED_BYTES
            + data
            + runs
            + OPERATION_BYTES * self.operations.entries.len()
            + 20 * self.operations.low_waters.len()
            + self.upper.as_ref().map_or(0, |above| above.encoded_bytes())
            + self.moved.as_ref().map_or(0, |moved| 2 + 2 + Extent::encoded_bytes(moved.to.len()))
    }

    /// Encodes the journal record without its block data. The caller appends [`Self::journaled_data`].
    pub(crate) fn encode_head(&self, placed: Option<UnitId>, out: &mut Vec<u8>) {
        let start = out.len();
        0_u32.encode(out);
        let flag = |flag, is_set| if is_set { flag } else { 0 };
        let layers = flag(HAS_UPPER_LAYERS, self.upper.is_some()) | flag(HAS_STRIPES, self.has_stripes());
        out.push(self.kind as u8 | layers | flag(HAS_MOVE, self.moved.is_some()));
        out.push(u8::from(placed.is_some()));
        self.pg.encode(out);
        self.chunk.encode(out);
        self.version.encode(out);
        placed.or(self.unit).map_or(NO_UNIT, |unit| unit.0).encode(out);
        self.watermark.encode(out);
        self.volatility.encode(out);
        (self.runs.len() as u32).encode(out);
        for run in &self.runs {
            run.blocks.first().encode(out);
            run.blocks.count().encode(out);
            out.push(u8::from(run.data.is_some()));
            run.checksums.encode(out);
        }
        (self.operations.entries.len() as u32).encode(out);
        self.operations.entries.iter().for_each(|operation| operation.encode(out));
        (self.operations.low_waters.len() as u32).encode(out);
        for (client, id) in &self.operations.low_waters {
            client.encode(out);
            id.encode(out);
        }
        if let Some(above) = &self.upper {
            above.encode(out);
        }
        if let Some(moved) = &self.moved {
            moved.blocks.first().encode(out);
            moved.blocks.count().encode(out);
            Extent::encode_all(&moved.to, out);
        }
        let inline: usize = self.journaled_data(placed.is_some()).map(Bytes::len).sum();
        let length = (out.len() - start + inline) as u32;
        out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    }

    /// Iterates over the block data that the journal record carries.
    pub(crate) fn data(&self) -> impl Iterator<Item = &Bytes> {
        self.journaled_data(false)
    }

    /// Like [`Self::data`], without the large run if that was written directly to the data area (`placed`).
    pub(crate) fn journaled_data(&self, placed: bool) -> impl Iterator<Item = &Bytes> {
        self.all_runs().filter(move |run| !(placed && run.is_large())).filter_map(|run| run.data.as_ref())
    }

    pub(crate) fn all_runs(&self) -> impl Iterator<Item = &Run> {
        self.runs.iter().chain(self.upper.iter().flat_map(|above| &above.runs).map(|change| &change.run))
    }

    /// Decodes one record from the front of `payload`, sharing its memory. Also returns the target unit if the data was
    /// written directly.
    pub(crate) fn decode(payload: &mut Bytes) -> Result<(Self, Option<UnitId>), CodecError> {
        let length = Reader::new(payload).get::<u32>()? as usize;
        if length < 4 || length > payload.len() {
            return Err(CodecError::Truncated { at: 0, missing: length.saturating_sub(payload.len()) });
        }
        let body = payload.split_to(length).slice(4..);
        let mut reader = Reader::new(&body);
        let tag: u8 = reader.get()?;
        let placed: u8 = reader.get()?;
        let bad = || CodecError::BadTag { what: "journal record", value: tag.into() };
        let flags = HAS_MOVE | if tag & HAS_UPPER_LAYERS != 0 { HAS_UPPER_LAYERS | HAS_STRIPES } else { 0 };
        let kind = Kind::ALL.into_iter().find(|kind| *kind as u8 == tag & !flags).ok_or_else(bad)?;
        let mut record = Self::new(kind, reader.get()?, reader.get()?);
        record.version = reader.get()?;
        let unit: u32 = reader.get()?;
        record.unit = (unit != NO_UNIT).then_some(UnitId(unit));
        record.watermark = reader.get()?;
        record.volatility = reader.get()?;
        let mut has_data = Vec::new();
        for _ in 0..bounded(&mut reader, BLOCKS_PER_CHUNK as usize)? {
            let first: u16 = reader.get()?;
            let count: u16 = reader.get()?;
            let data: u8 = reader.get()?;
            record.runs.push(Run {
                blocks: range(first, count)?,
                data: None,
                checksums: reader.list(BLOCKS_PER_CHUNK as usize)?,
            });
            has_data.push(data == 1);
        }
        for _ in 0..bounded(&mut reader, MAX_OPERATIONS)? {
            record.operations.entries.push(reader.get()?);
        }
        for _ in 0..bounded(&mut reader, MAX_OPERATIONS)? {
            record.operations.low_waters.push((reader.get()?, reader.get()?));
        }
        if tag & HAS_UPPER_LAYERS != 0 {
            let (mut above, more) = UpperChanges::decode(&mut reader)?;
            if tag & HAS_STRIPES != 0 {
                above.stripes = Some(Box::new(reader.get()?));
            }
            has_data.extend(more);
            record.upper = Some(Box::new(above));
        }
        if tag & HAS_MOVE != 0 {
            let blocks = range(reader.get()?, reader.get()?)?;
            record.moved = Some(Box::new(Move { blocks, to: Extent::decode_all(&mut reader, blocks.count().into())? }));
        }
        let mut at = body.len() - reader.remaining();
        let above = record.upper.iter_mut().flat_map(|above| &mut above.runs).map(|change| &mut change.run);
        for (run, has_data) in record.runs.iter_mut().chain(above).zip(has_data) {
            if !has_data {
                continue;
            }
            // Blocks that bypassed the journal have only their checksums in the record. Empty `data`, as opposed to
            // `None`, distinguishes them from zeros.
            let is_placed = placed == 1 && usize::from(run.blocks.count()) >= LARGE_BLOCKS;
            let length = if is_placed { 0 } else { run.blocks.bytes() };
            if body.len() - at < length {
                return Err(CodecError::Truncated { at, missing: length - (body.len() - at) });
            }
            run.data = Some(body.slice(at..at + length));
            at += length;
        }
        if at != body.len() {
            return Err(CodecError::TrailingBytes { extra: body.len() - at });
        }
        let placed = if placed == 1 { record.unit } else { None };
        Ok((record, placed))
    }
}

fn bounded(reader: &mut Reader<'_>, limit: usize) -> Result<usize, CodecError> {
    let count = reader.get::<u32>()? as usize;
    if count > limit {
        return Err(CodecError::TooLong { count, limit });
    }
    Ok(count)
}

wire_fields!(Client { sdc, volume });
wire_fields!(Operation { client, id, version, chunk });

const OPERATION_BYTES: usize = 12 + 8 + 16 + 20;
const FIXED_BYTES: usize = 4 + 2 + 8 + 20 + 16 + 4 + 8 + 8 + 3 * 4;
const _: () = assert!(FIXED_BYTES == 82 && OPERATION_BYTES == 56, "sizes are part of the format");
