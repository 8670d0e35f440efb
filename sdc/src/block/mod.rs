//! The interface between the front ends (NBD, NVMe) and the back end (the cluster): a block device addressed by byte
//! ranges.
//!
//! Before it calls a backend, the front end checks each request against the export's size and read-only flag. Ranges
//! need not be block-aligned: the primary merges partial blocks (safety rule S15).

mod extents;
mod slots;
mod sparse_read_result;

use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use pflex_proto::ids::{ByteCount, ByteOffset, VolumeId};
use tokio_util::sync::CancellationToken;

#[cfg(any(test, feature = "testing"))]
pub use super::testing::memory_backend::{MemoryBackend, MemoryExports};
pub use extents::{Extent, ExtentState, Extents};
pub use slots::Slots;
pub use sparse_read_result::{Payload, Piece};

/// How many times longer a front end polls for a server's reply than for the next request: a read from disk takes that
/// long.
pub(crate) const REPLY_POLL_FACTOR: u32 = 3;

/// Consecutive bytes of a device. Never reaches past 2^64.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteRange {
    /// The offset of the range's first byte in the block device.
    pub offset: ByteOffset,
    /// The length of the byte range; never zero in a call to a block backend.
    pub length: ByteCount,
}

impl ByteRange {
    /// The range of `length` bytes from `offset`.
    pub const fn new(offset: u64, length: u64) -> Self {
        Self { offset: ByteOffset(offset), length: ByteCount(length) }
    }

    /// Returns the exclusive end of the range.
    pub const fn end(&self) -> ByteOffset {
        ByteOffset(self.offset.0 + self.length.0)
    }

    /// Whether the two ranges have a byte in common.
    pub fn overlaps(&self, other: Self) -> bool {
        self.offset < other.end() && other.offset < self.end()
    }
}

/// When a write may be acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Acknowledge as the pool's write policy says: from disk, or from memory in a writeback pool.
    Policy,
    /// Only when the write is on non-volatile storage of every in-sync replica (NBD's FUA).
    Stable,
}

/// The options of a write-zeroes request to a block device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ZeroOptions {
    /// Whether the write-zeroes request must be durable before it is acknowledged.
    pub durability: Durability,
    /// Keep the range provisioned instead of punching a hole (NBD's NO_HOLE).
    pub keep_provisioned: bool,
    /// Fail with [`IoError::NotSupported`] unless this is faster than writing the zeros (NBD's FAST_ZERO).
    pub only_if_fast: bool,
}

/// Why a block IO request failed permanently. The backend has already retried transient errors.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IoError {
    /// The write is refused because the volume's mapping or the NBD export is read-only.
    #[error("the export is read-only (a volume mapped read-only, or a snapshot)")]
    ReadOnly,
    /// The cluster denies this client the requested IO operation on the volume.
    #[error("not allowed: {0}")]
    NotAllowed(String),
    /// The block backend rejects the IO request as invalid.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// The write failed because no space is left in the volume's pool.
    #[error("the pool has no space left")]
    NoSpace,
    /// The block backend cannot serve the IO request in the way asked for.
    #[error("not supported: {0}")]
    NotSupported(&'static str),
    /// The request was not started, because its connection or the process is closing. No reply is sent: the client
    /// resends the request after reconnecting.
    #[error("shutting down")]
    ShuttingDown,
    /// The IO failed because the volume was unmapped from this client.
    #[error("{0} is no longer mapped to this client")]
    Unmapped(String),
    /// Acknowledged writes that were not flushed may be lost, because a writeback pool's replicas restarted (safety
    /// rule S14).
    #[error("acknowledged writes that were not flushed may be lost: {0}")]
    UnflushedWritesLost(String),
    /// Any other failure: the IO deadline passed, access was revoked, or data is unreadable.
    #[error("{0}")]
    Failed(String),
}

/// A block device. Calls run concurrently; the backend serialises overlapping ones in an unspecified order.
///
/// Dropping a returned future does not cancel the operation: a write may still execute.
pub trait BlockBackend: Send + Sync + 'static {
    /// Signals that this handle's client has disconnected or will get no more replies. Requests that have not started
    /// fail with [`IoError::ShuttingDown`].
    fn hang_up(&self) {}

    /// Returns this backend's limit on one connection's bytes in flight. It applies if lower than the server's limit.
    fn max_bytes_in_flight(&self) -> usize {
        usize::MAX
    }

    /// Returns the bytes of writes that wait for space in a full pool. They do not count as in flight, so that a TRIM
    /// queued behind them is still read and can free space.
    fn waiting_for_space(&self) -> usize {
        0
    }

    /// Reads a byte range of the block device; the payload has exactly the range's length.
    fn read(&self, range: ByteRange) -> impl Future<Output = Result<Payload, IoError>> + Send;

    /// Writes `data` to the block device at `offset`.
    fn write(
        &self,
        offset: ByteOffset,
        data: Bytes,
        durability: Durability,
    ) -> impl Future<Output = Result<(), IoError>> + Send;

    /// Returns once every write acknowledged before the call is on non-volatile storage.
    fn flush(&self) -> impl Future<Output = Result<(), IoError>> + Send;

    /// Discards a range. Only its whole blocks may be dropped; they then read as zeros.
    fn trim(&self, range: ByteRange, durability: Durability) -> impl Future<Output = Result<(), IoError>> + Send;

    /// Makes a range read as zeros, to the byte.
    fn write_zeroes(&self, range: ByteRange, options: ZeroOptions) -> impl Future<Output = Result<(), IoError>> + Send;

    /// Hints that a range will be read soon. A backend may ignore the hint.
    fn cache(&self, _range: ByteRange) -> impl Future<Output = Result<(), IoError>> + Send {
        std::future::ready(Ok(()))
    }

    /// Returns the allocation of a range as 1 to `max` consecutive extents from its start. They never extend beyond
    /// the range, but may cover only part of it. Reporting data is always safe; a reported hole must reflect every
    /// write acknowledged before the call.
    fn extents(&self, range: ByteRange, _max: usize) -> impl Future<Output = Result<Vec<Extent>, IoError>> + Send {
        std::future::ready(Ok(vec![Extent { length: range.length, state: ExtentState::Data }]))
    }

    /// Like [`extents`](Self::extents), but compares with a snapshot found by [`Exports::base_snapshot`]: `Data`
    /// extents may differ, and `Hole` extents are unchanged.
    fn changes(
        &self,
        _since: VolumeId,
        _range: ByteRange,
        _max: usize,
    ) -> impl Future<Output = Result<Vec<Extent>, IoError>> + Send {
        std::future::ready(Err(IoError::NotSupported("this NBD export has no snapshots")))
    }
}

/// An entry in the list of exports that NBD clients can request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportSummary {
    /// The name by which an NBD client opens the export.
    pub name: String,
    /// A human-readable description of the export, shown in the NBD export list.
    pub description: String,
}

/// The smallest addressable unit of an unencrypted volume: one byte (docs/reference/nbd.md says why not 512). The
/// primary does the read-modify-write for partial blocks (safety rule S15), which two clients of one volume could not
/// do safely.
pub const MINIMUM_BLOCK_SIZE: u32 = 1;

/// The properties of an export (a volume or snapshot) that a client must know before it sends IO.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportInfo {
    /// The export's canonical name, even if the NBD client opened the default export by the empty name.
    pub name: String,
    /// A human-readable description of the export, for NBD clients.
    pub description: String,
    /// The size of the exported volume or snapshot.
    pub size: ByteCount,
    /// Whether the export refuses writes.
    pub read_only: bool,
    /// The export's minimum IO size and offset alignment, in bytes.
    pub minimum_block: u32,
}

/// A volume or snapshot that a client has opened as a block device.
#[derive(Debug)]
pub struct Export<B> {
    /// The export's name, size and other properties, as reported to the client that opened it.
    pub info: ExportInfo,
    /// The block backend that serves the export's IO requests.
    pub backend: Arc<B>,
    /// Cancelled when the export is withdrawn: its connections then finish their requests in flight and close.
    pub ended: CancellationToken,
}

/// Why a client cannot open the volume or snapshot that it named as its export.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// No volume with the requested export name is mapped to this client.
    #[error("no export is named {name:?}; map the volume to this client with `pflex volume map`")]
    Unknown {
        /// The export name that the NBD client asked for.
        name: String,
    },
    /// The client's map lacks the export, but may be out of date, as after a start from the cache.
    #[error(
        "{name:?} is not mapped to this client in its last cluster map, and no MDM has sent a current one; see \
         `pflex status`"
    )]
    Unconfirmed {
        /// The export name that the NBD client asked for.
        name: String,
    },
    /// The requested export names a snapshot that the mapped volume does not have.
    #[error("volume {volume} has no snapshot {snapshot:?}")]
    NoSnapshot {
        /// The volume part of the export name that named an unknown snapshot.
        volume: String,
        /// The snapshot part of the requested export name, which the volume does not have.
        snapshot: String,
    },
    /// The export exists but is currently unavailable.
    #[error("export {name:?} cannot be opened: {reason}")]
    Refused {
        /// The export name that the NBD client asked for.
        name: String,
        /// Why the export is currently unavailable, as sent to the NBD client.
        reason: String,
    },
    /// The export cannot be opened because the SDC is shutting down.
    #[error("shutting down")]
    ShuttingDown,
}

/// The set of named block devices (exports) that NBD clients can open.
pub trait Exports: Send + Sync + 'static {
    /// The type of block device that serves the exports.
    type Backend: BlockBackend;

    /// Returns all NBD exports, sorted by name.
    fn list(&self) -> Vec<ExportSummary>;

    /// Opens an export by name. The empty name selects the default export, which exists only if there is exactly one
    /// export.
    fn open(&self, name: &str) -> impl Future<Output = Result<Export<Self::Backend>, OpenError>> + Send;

    /// Looks up a snapshot by name as the base for changed-block queries. `None` if the export cannot be compared with
    /// it.
    fn base_snapshot(&self, _export: &ExportInfo, _snapshot: &str) -> Option<VolumeId> {
        None
    }
}
