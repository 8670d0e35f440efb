//! The store's tests: crash simulation, the ordinary cases by name, and refusals at open.

mod basic_operations;
mod chunk_table_simulation;
mod compaction;
mod damage_sweep;
mod damaged_rows;
mod erasure;
mod full_file_system;
mod golden_disk_format;
mod grants;
mod growth;
mod io_pattern;
mod journal_content;
mod large_numbers;
mod large_overwrites;
mod paging;
mod paging_workload;
mod pg_split;
mod power_loss_sweep;
pub(super) mod random_crash_simulation;
mod rocksdb_power_loss;
mod rollback_detection;
mod saved_index;
mod self_contained;
mod small_reads;
mod snapshot_crash_simulation;
mod snapshot_free_space;
mod snapshot_layers;
mod startup;

use std::{
    cell::Cell,
    future::Future,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use pflex_checksum::{Checksum, ChecksumKind, first_damaged};
use pflex_proto::{
    ids::*,
    sizes_and_chunk_to_pg::{BLOCK_SIZE, CHUNK_SIZE},
};
use pflex_testing::tagged;

use super::*;
use crate::{device::MemoryDevice, testing::checkpoint};

/// Bugs that can be injected into the store of the test's own thread, to show that the checkers detect them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Bug {
    PersistVisibleOperations,
    OverwriteReferenced,
    SkipQuarantine,
    SplitDuringCheckpoint,
    SplitCountAlone,
    RecordInFlightProgress,
    SkipSlots,
    MergeOverNewer,
    PruneUnsynced,
    EvictBeforeCommit,
    AcceptStaleRow,
    NoRowBackPressure,
    KeepOldSlots,
    IgnoreStamp,
    DeleteNeededDeltas,
    KeepInterruptedSnapshot,
    ReplayFromIndex,
    RebuildOverOldTable,
    AnchorBeforeSync,
    FreeBeforeAnchor,
    TrimAtSweepStart,
    SingleManifest,
    CopyWithoutMirror,
    SwitchWithBatchInFlight,
    JournalBeforeSync,
    WriteOverPending,
    ForgetJournaledEnds,
    ForgetDamage,
    ReplayWithoutRow,
    MergeOverCoded,
    PruneOverCoded,
    ListPendingShards,
    ForgetCodedBase,
    GrowBeforeSync,
    UnpinnedSmallRead,
    NarrowSector,
    NarrowBlock,
    NarrowSequence,
    NarrowGroup,
    NarrowLayer,
}

/// Paths of large writes, which the simulations must be shown to reach.
#[derive(Clone, Copy, Debug)]
pub(super) enum Path {
    MoveInBase,
    MoveInLayer,
    WriteAhead,
    FirstWriteAhead,
    MergeScattered,
    CompactScattered,
}

pub(super) fn reach(path: Path) {
    REACHED.set(REACHED.get() | 1 << path as u8);
}

/// Asserts that the test's thread has reached each of `paths`, unless it ran a single seed.
fn assert_reached(paths: &[Path]) {
    let missed: Vec<_> = paths.iter().filter(|path| REACHED.get() & 1 << **path as u8 == 0).collect();
    assert!(missed.is_empty() || pflex_proto::test_seed::seed_from_env().is_some(), "never reached: {missed:?}");
}

thread_local! {
    static REACHED: Cell<u8> = const { Cell::new(0) };
    static INJECTED_BUG: Cell<Option<Bug>> = const { Cell::new(None) };
}

pub(super) fn is_injected(bug: Bug) -> bool {
    INJECTED_BUG.get() == Some(bug)
}

const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
const CONFIG: StoreConfig = StoreConfig::new(CLUSTER, SdsId(7));
const REINITIALIZING: StoreConfig = StoreConfig { if_incomplete: IfIncomplete::Reinitialize, ..CONFIG };
const FORMAT: FormatConfig = FormatConfig {
    cluster: CLUSTER,
    sds: SdsId(7),
    uuid: DeviceUuid::from_bytes([2; 16]),
    journal_bytes: Some(0),
    self_contained: false,
};

fn geometry(units: u32) -> Geometry {
    let smallest = Geometry::for_size(1 << 30, 0).unwrap();
    Geometry { units, ..smallest }
}

/// Where the metadata of a simulated device is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Layout {
    Server,
    Device,
    /// In the server's database, until the workload converts the device.
    Converting,
}

impl Layout {
    const fn of(seed: u64) -> Self {
        [Self::Server, Self::Device, Self::Converting][(seed % 3) as usize]
    }

    /// Maps any seed to one of [`Self::Device`].
    const fn seed_of_device(seed: u64) -> u64 {
        seed % (u64::MAX / 3) * 3 + 1
    }

    /// Formats an [aged](crate::testing::aged) device.
    fn format(self, units: u32) -> (Arc<MemoryDevice>, Arc<MemoryMeta>) {
        let metadata_units = if self == Self::Device { meta::location::initial_units(units) } else { 0 };
        crate::testing::aged::format(Geometry { metadata_units, ..geometry(units) }, &FORMAT)
    }
}

pub(super) fn formatted_self_contained(units: u32) -> (Arc<MemoryDevice>, Arc<MemoryMeta>) {
    formatted_as(Geometry { metadata_units: meta::location::initial_units(units), ..geometry(units) })
}

fn formatted(units: u32) -> (Arc<MemoryDevice>, Arc<MemoryMeta>) {
    formatted_as(geometry(units))
}

fn formatted_as(geometry: Geometry) -> (Arc<MemoryDevice>, Arc<MemoryMeta>) {
    let device = MemoryDevice::new(geometry.total_bytes());
    let meta = MemoryMeta::new();
    Store::format(device.as_ref(), geometry, meta.as_ref(), &FORMAT).unwrap();
    (device, meta)
}

fn pg(index: u32) -> PgId {
    PgId { pool: PoolId(1), index: PgIndex(index) }
}

fn chunk(index: u64) -> ChunkId {
    ChunkId { vtree: VtreeId(9), layer: LayerId(0), index: ChunkIndex(index) }
}

fn version(sequence: u64) -> Version {
    Version { epoch: Epoch(1), sequence: Sequence(sequence) }
}

const CLIENT: Client = Client { sdc: SdcId(3), volume: VolumeId(4) };

fn range(first: u16, count: u16) -> BlockRange {
    BlockRange::new(first, count).unwrap()
}

/// Returns a run of test blocks filled with the 4-byte pattern `tag`; tag 0 is zeros.
fn run(first: u16, count: u16, tag: u32) -> Run {
    let blocks = range(first, count);
    if tag == 0 {
        return Run::zeros(blocks);
    }
    Run::data(blocks, Bytes::from(tag.to_le_bytes().repeat(blocks.bytes() / 4)))
}

/// Returns a block that begins with `tag` and ends in its own CRC32C. All such blocks have one CRC32C.
fn self_checksummed(tag: u32) -> Bytes {
    let body = tag.to_le_bytes().repeat(BLOCK_SIZE as usize / 4 - 1);
    [&body[..], &crc32c::crc32c(&body).to_le_bytes()].concat().into()
}

/// Like [`run`], with blocks as applications write them. [`tagged::tags`] reads them back.
fn tagged_run(first: u16, count: u16, tag: u32) -> Run {
    let blocks = range(first, count);
    if tag == 0 { Run::zeros(blocks) } else { Run::data(blocks, tagged::data(tag, count.into()).into()) }
}

fn write(pg: PgId, chunk: ChunkId, sequence: u64, run: Run) -> OrderedWrite {
    OrderedWrite {
        pg,
        chunk,
        version: version(sequence),
        run,
        origin: Origin { client: CLIENT, operation: OperationId(sequence), low_water: OperationId(0) },
        watermark: Sequence(sequence.saturating_sub(3)),
        volatility: VolatilityId(1),
        lane: Lane::Client,
    }
}

/// Returns the 4-byte test pattern that fills each block; panics if a block has mixed content.
fn tags(data: &[u8]) -> Vec<u32> {
    let tag = |block: &[u8]| {
        let tag = u32::from_le_bytes(block[..4].try_into().unwrap());
        assert!(block[4..] == block[..block.len() - 4], "a torn block");
        tag
    };
    data.chunks_exact(BLOCK_SIZE as usize).map(tag).collect()
}

fn poll_durable(store: &mut Store) -> Result<Vec<Durable>, Poison> {
    match store.poll_durable(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => Ok(Vec::new()),
    }
}

/// Polls until no change is pending. Only for devices that complete IO at once.
fn settle(store: &mut Store) {
    while store.stats().pending_changes > 0 {
        assert!(!poll_durable(store).unwrap().is_empty(), "progress");
    }
}

fn read_now(store: &mut Store, chunk: ChunkId, range: BlockRange) -> Result<ReadData, ReadError> {
    ready(store.read(chunk, range))
}

fn ready(mut read: Read) -> Result<ReadData, ReadError> {
    match std::pin::Pin::new(&mut read).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("the device completes at once"),
    }
}

fn close(store: Store) -> Result<(), Poison> {
    let mut closing = Box::pin(store.close());
    match closing.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("the device completes at once"),
    }
}

const WHOLE: u16 = (CHUNK_SIZE / BLOCK_SIZE) as u16;
