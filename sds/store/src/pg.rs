//! A placement group's operation ids, watermark and version index (safety rules S1, S7, S25).
//!
//! Operation ids are kept in two tables: visible (all submitted changes) and durable (journaled changes). Only the
//! durable table is persisted, because the id of a lost write must not be found after a restart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pflex_proto::{
    codec::{CodecError, Reader, Wire},
    ids::{ChunkId, Epoch, PgId, Sequence, Version, VolatilityId},
};

use super::{
    client_operations::{ClientOperations, Executed},
    erasure::shard_stack::is_shard_stack,
    journal::record::{Kind, MAX_OPERATIONS, Record},
    types::{ChunkEntry, ChunkState, Client, Lane, Operation, OperationSnapshot, Ticket},
};

/// A PG's operation table: the ids of executed client operations, each client's lowest id that may be resent (low-water
/// mark), the commit watermark and the highest version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Operations {
    /// None of them is empty.
    clients: BTreeMap<Client, ClientOperations>,
    watermark: Sequence,
    volatility: VolatilityId,
    highest: Version,
}

impl Operations {
    /// Applies a journal record to a PG's table of executed operations. Used for both the visible and the durable
    /// table.
    pub(super) fn apply(&mut self, record: &Record) {
        match record.kind {
            Kind::Fix | Kind::Remove => self.retain(|executed| executed.chunk != record.chunk),
            Kind::ReplaceOperations => {
                self.clients.clear();
                self.watermark = record.watermark;
                self.volatility = record.volatility;
                self.highest = highest(self.highest, record.version);
            }
            Kind::Write | Kind::Blocks | Kind::MarkUnsynced | Kind::SetVersion | Kind::Replace | Kind::DropPg => {}
        }
        for operation in &record.operations.entries {
            self.insert(operation);
            self.highest = highest(self.highest, operation.version);
        }
        for (client, low_water) in &record.operations.low_waters {
            self.clients.entry(*client).or_default().trim(*low_water);
        }
        if record.kind.is_chunk_change() {
            self.highest = highest(self.highest, record.version);
        }
        if record.kind == Kind::Write {
            self.raise_watermark(record.watermark, record.volatility);
        }
    }

    fn insert(&mut self, &Operation { client, id, version, chunk }: &Operation) {
        self.clients.entry(client).or_default().insert(Executed { id, version, chunk });
    }

    fn retain(&mut self, keeps: impl Fn(&Executed) -> bool) {
        self.clients.retain(|_, operations| {
            operations.retain(&keeps);
            !operations.is_empty()
        });
    }

    /// Forgets the executed operations of clients for which `is_deleted` is true. Returns whether there were any.
    pub(super) fn forget(&mut self, is_deleted: &impl Fn(Client) -> bool) -> bool {
        let before = self.clients.len();
        self.clients.retain(|client, _| !is_deleted(*client));
        self.clients.len() < before
    }

    /// Keeps what a child PG inherits: the operations on its own chunks, and all that are committed. One of those may
    /// name the chunk from which its volume has moved (layer rule L17).
    pub(super) fn retain_inherited(&mut self, is_own: impl Fn(ChunkId) -> bool) {
        let watermark = self.watermark;
        self.retain(|executed| executed.version.sequence <= watermark || is_own(executed.chunk));
    }

    pub(super) fn of_chunk(&self, id: ChunkId) -> Vec<Operation> {
        self.operations().filter(|operation| operation.chunk == id).collect()
    }

    /// Raises the PG's commit watermark. Only [`Kind::ReplaceOperations`] can lower it.
    pub(super) fn raise_watermark(&mut self, watermark: Sequence, volatility: VolatilityId) {
        if watermark >= self.watermark {
            self.watermark = watermark;
            self.volatility = volatility;
        }
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn find(&self, client: Client, id: pflex_proto::ids::OperationId) -> Option<(Version, ChunkId)> {
        let executed = self.clients.get(&client)?.iter().find(|executed| executed.id == id)?;
        Some((executed.version, executed.chunk))
    }

    pub(super) const fn watermark(&self) -> (Sequence, VolatilityId) {
        (self.watermark, self.volatility)
    }

    pub(super) const fn highest(&self) -> Version {
        self.highest
    }

    fn operations(&self) -> impl Iterator<Item = Operation> {
        self.clients.iter().flat_map(|(&client, operations)| {
            operations.iter().map(move |&Executed { id, version, chunk }| Operation { client, id, version, chunk })
        })
    }

    pub(super) fn snapshot(&self) -> OperationSnapshot {
        OperationSnapshot {
            entries: self.operations().collect(),
            low_waters: self.clients.iter().filter_map(|(client, known)| Some((*client, known.low_water?))).collect(),
        }
    }

    /// Encodes the PG's row: format u8, last record u64, watermark u64, volatility u64, highest
    /// version 16, then the operations and the low-water marks, each after a u32 count.
    pub(super) fn encode_row(&self, record: u64) -> Vec<u8> {
        let mut out = vec![ROW_FORMAT];
        record.encode(&mut out);
        self.watermark.encode(&mut out);
        self.volatility.encode(&mut out);
        self.highest.encode(&mut out);
        let snapshot = self.snapshot();
        (snapshot.entries.len() as u32).encode(&mut out);
        snapshot.entries.iter().for_each(|operation| operation.encode(&mut out));
        (snapshot.low_waters.len() as u32).encode(&mut out);
        for (client, id) in &snapshot.low_waters {
            client.encode(&mut out);
            id.encode(&mut out);
        }
        out
    }

    pub(super) fn decode_row(row: &[u8]) -> Result<(u64, Self), CodecError> {
        let mut reader = Reader::new(row);
        let format: u8 = reader.get()?;
        if format != ROW_FORMAT {
            return Err(CodecError::BadTag { what: "placement group row format", value: format.into() });
        }
        let record = reader.get()?;
        let watermark = reader.get()?;
        let volatility = reader.get()?;
        let highest = reader.get()?;
        let mut table = Self { watermark, volatility, highest, ..Self::default() };
        for operation in reader.list::<Operation>(MAX_OPERATIONS)? {
            table.insert(&operation);
        }
        for _ in 0..reader.get::<u32>()? {
            let client = reader.get()?;
            table.clients.entry(client).or_default().low_water = Some(reader.get()?);
        }
        reader.finish()?;
        Ok((record, table))
    }
}

const ROW_FORMAT: u8 = 1;
/// A PG's list of recent chunks reaches this many writes below its commit watermark. Reconciliation asks only for
/// chunks above a replica's watermark; requests for older ones scan the index.
const RECENT_WRITES: u64 = 128;
/// Maximum length of a PG's list of recent chunks, in case its watermark lags far behind.
const MAX_RECENT: usize = 4096;

/// Returns [`RECENT_WRITES`] and [`MAX_RECENT`], unless a test has shortened them.
fn recent_limits() -> (u64, usize) {
    #[cfg(any(test, feature = "testing"))]
    if crate::testing::SHORT_RECENT_LISTS.load(std::sync::atomic::Ordering::Relaxed) {
        return (4, 8);
    }
    (RECENT_WRITES, MAX_RECENT)
}

/// Returns the higher of two write versions. Sequence numbers continue across PG epochs, so the sequence decides and
/// the epoch only breaks ties.
fn highest(a: Version, b: Version) -> Version {
    if (b.sequence, b.epoch) > (a.sequence, a.epoch) { b } else { a }
}

/// The store's in-memory state of a placement group: operation ids, watermark and chunk version index.
#[derive(Debug, Default)]
pub(super) struct Pg {
    pub(super) visible: Operations,
    pub(super) durable: Operations,
    /// Number of the last journal record applied to the PG's durable operation table (`durable`).
    pub(super) record: u64,
    /// The PG's newest synced chunks, ordered by version: all with a sequence above `floor`, or all if there is none.
    recent: BTreeSet<(Sequence, Epoch, ChunkId)>,
    floor: Option<Sequence>,
    /// The number of the PG's chunks, synced or not.
    chunks: usize,
    unsynced: BTreeSet<ChunkId>,
    /// Changes not yet reported as durable, in order. The flag is true for those that already are durable.
    outstanding: VecDeque<(Ticket, bool)>,
    /// Number of the PG's changes that wait for journal space in `lane`, the client or replication queue. Later changes
    /// use the same lane to preserve order.
    pub(super) queued: usize,
    pub(super) lane: Option<Lane>,
    /// The PG's replica is being removed from this device, so it refuses changes.
    pub(super) dropping: bool,
    /// Where the search for chunks to remove continues; see [`super::Store::drop_some`].
    pub(super) drop_from: ChunkId,
}

impl Pg {
    pub(super) fn new(record: u64, table: Operations) -> Self {
        Self { visible: table.clone(), durable: table, record, ..Self::default() }
    }

    /// Forgets all chunks, which the caller then adds again with [`Self::reindex`].
    pub(super) fn clear_chunks(&mut self) {
        let floor =
            self.visible.highest.sequence.0.checked_sub(recent_limits().1 as u64).map(Sequence).max(self.settled());
        self.recent = BTreeSet::new();
        self.floor = floor;
        self.unsynced = BTreeSet::new();
        self.chunks = 0;
    }

    /// Updates the PG's lists of chunks when a chunk's visible state changes.
    pub(super) fn reindex(&mut self, chunk: ChunkId, old: ChunkState, new: ChunkState) {
        self.chunks = self.chunks + usize::from(new != ChunkState::Absent) - usize::from(old != ChunkState::Absent);
        match old {
            ChunkState::At(version) => drop(self.recent.remove(&(version.sequence, version.epoch, chunk))),
            ChunkState::Unsynced => drop(self.unsynced.remove(&chunk)),
            ChunkState::Absent => {}
        }
        match new {
            // All have version zero, so they would stay in the list of recent chunks.
            ChunkState::At(version) if is_shard_stack(chunk) => self.floor = Some(version.sequence),
            ChunkState::At(version) if Some(version.sequence) > self.floor => {
                self.recent.insert((version.sequence, version.epoch, chunk));
            }
            ChunkState::Unsynced => drop(self.unsynced.insert(chunk)),
            ChunkState::At(_) | ChunkState::Absent => {}
        }
        while let Some(&(oldest, ..)) = self.recent.first()
            && (self.recent.len() > recent_limits().1 || Some(oldest) <= self.settled())
        {
            self.recent.pop_first();
            self.floor = self.floor.max(Some(oldest));
        }
    }

    /// Returns the sequence up to which a reconciliation is not expected to list chunks.
    fn settled(&self) -> Option<Sequence> {
        self.visible.watermark.0.checked_sub(recent_limits().0).map(Sequence)
    }

    /// Lists the synced chunks with a sequence greater than `above` (all if `None`), and the unsynced ones. Returns
    /// `None` if that takes a scan of the index.
    pub(super) fn list_above(&self, above: Option<Sequence>) -> Option<Vec<ChunkEntry>> {
        let newer = self.recent.iter().filter(|(sequence, ..)| Some(*sequence) > above);
        let synced =
            newer.map(|&(sequence, epoch, chunk)| ChunkEntry { chunk, version: Some(Version { epoch, sequence }) });
        let unsynced = self.unsynced.iter().map(|&chunk| ChunkEntry { chunk, version: None });
        (above >= self.floor).then(|| synced.chain(unsynced).collect())
    }

    pub(super) const fn unsynced(&self) -> &BTreeSet<ChunkId> {
        &self.unsynced
    }

    pub(super) const fn chunks(&self) -> usize {
        self.chunks
    }

    pub(super) fn begin(&mut self, ticket: Ticket) {
        self.outstanding.push_back((ticket, false));
    }

    /// Returns the ticket (submission number) of the PG's oldest change that is not durable.
    pub(super) fn oldest(&self) -> Option<Ticket> {
        self.outstanding.front().map(|(ticket, _)| *ticket)
    }

    /// Returns the ticket of the PG's newest change, unless that was reported as durable.
    pub(super) fn newest(&self) -> Option<Ticket> {
        self.outstanding.back().map(|(ticket, _)| *ticket)
    }

    /// Marks a change as durable. Returns the ticket up to which all of the PG's changes are now durable, if that has
    /// advanced.
    pub(super) fn finish(&mut self, ticket: Ticket) -> Option<Ticket> {
        if let Ok(index) = self.outstanding.binary_search_by_key(&ticket, |(other, _)| *other) {
            self.outstanding[index].1 = true;
        }
        let mut through = None;
        while let Some((ticket, true)) = self.outstanding.front().copied() {
            through = Some(ticket);
            self.outstanding.pop_front();
        }
        through
    }
}

/// Encodes a PG's key in the metadata database.
pub(super) fn row_key(pg: PgId) -> Vec<u8> {
    [pg.pool.0.to_be_bytes(), pg.index.0.to_be_bytes()].concat()
}
