//! The interface between the front end (NBD) and the back end (the cluster): a block device addressed by byte ranges.
//!
//! Before it calls a backend, the front end checks each request against the export's size and read-only flag. Ranges
//! need not be block-aligned: the primary merges partial blocks (S15).

mod extents;
mod sparse_read_result;

use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use pflex_proto::ids::{ByteCount, ByteOffset, VolumeId};
use tokio_util::sync::CancellationToken;

#[cfg(any(test, feature = "testing"))]
pub use super::testing::memory_backend::{MemoryBackend, MemoryExports};
pub use extents::{Extent, ExtentState, Extents};
pub use sparse_read_result::{Payload, Piece};

/// Consecutive bytes of a device. Never reaches past 2^64.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteRange {
    /// The offset of the first byte.
    pub offset: ByteOffset,
    /// The length; never zero in a call to a backend.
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
}

/// When a write may be acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Acknowledge as the pool's write policy says: from disk, or from memory in a writeback pool.
    Policy,
    /// Only when the write is on non-volatile storage of every in-sync replica (NBD's FUA).
    Stable,
}

/// How zeros may be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ZeroOptions {
    /// When the request may be acknowledged.
    pub durability: Durability,
    /// Keep the range provisioned instead of punching a hole (NBD's NO_HOLE).
    pub keep_provisioned: bool,
    /// Fail with [`IoError::NotSupported`] unless this is faster than writing the zeros (NBD's FAST_ZERO).
    pub only_if_fast: bool,
}

/// Why a request failed permanently. The backend has already retried transient errors.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IoError {
    /// The mapping or the export is read-only.
    #[error("the export is read-only (a volume mapped read-only, or a snapshot)")]
    ReadOnly,
    /// The cluster denies this client the operation.
    #[error("not allowed: {0}")]
    NotAllowed(String),
    /// The backend rejects the request as invalid.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// No space is left in the pool.
    #[error("the pool has no space left")]
    NoSpace,
    /// The request cannot be served in the way asked for.
    #[error("not supported: {0}")]
    NotSupported(&'static str),
    /// The request was not started, because its connection or the process is closing. No reply is sent: the client
    /// resends the request after reconnecting.
    #[error("shutting down")]
    ShuttingDown,
    /// The volume was unmapped from this client.
    #[error("{0} is no longer mapped to this client")]
    Unmapped(String),
    /// Acknowledged writes that were not flushed may be lost, because a writeback pool's replicas restarted (S14).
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

    /// Reads a range; the payload has exactly its length.
    fn read(&self, range: ByteRange) -> impl Future<Output = Result<Payload, IoError>> + Send;

    /// Writes `data` at `offset`.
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

/// An entry in the list of exports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportSummary {
    /// The name by which the export is opened.
    pub name: String,
    /// A human-readable description.
    pub description: String,
}

/// The smallest addressable unit of an unencrypted volume: one byte (docs/nbd.md says why not 512). The primary does
/// the read-modify-write for partial blocks (S15), which two clients of one volume could not do safely.
pub const MINIMUM_BLOCK_SIZE: u32 = 1;

/// What a client must know of an export before it sends requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportInfo {
    /// The canonical name, even if the client opened the default export by the empty name.
    pub name: String,
    /// A human-readable description.
    pub description: String,
    /// The size of the export.
    pub size: ByteCount,
    /// Whether writes are refused.
    pub read_only: bool,
    /// The minimum IO size and offset alignment, in bytes.
    pub minimum_block: u32,
}

/// An opened export.
#[derive(Debug)]
pub struct Export<B> {
    /// The properties reported to the client.
    pub info: ExportInfo,
    /// The device that serves the export's requests.
    pub backend: Arc<B>,
    /// Cancelled when the export is withdrawn: its connections then finish their requests in flight and close.
    pub ended: CancellationToken,
}

/// Why an export cannot be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// No such volume is mapped to this client.
    #[error("no export is named {name:?}")]
    Unknown {
        /// The export name that the NBD client asked for.
        name: String,
    },
    /// The volume is mapped, and has no such snapshot.
    #[error("volume {volume} has no snapshot {snapshot:?}")]
    NoSnapshot {
        /// The volume part of the requested name.
        volume: String,
        /// The snapshot part of the requested name.
        snapshot: String,
    },
    /// The export exists but is currently unavailable.
    #[error("export {name:?} cannot be opened: {reason}")]
    Refused {
        /// The export name that the NBD client asked for.
        name: String,
        /// The reason, as sent to the client.
        reason: String,
    },
    /// The process is shutting down.
    #[error("shutting down")]
    ShuttingDown,
}

/// The set of exports that clients can open.
pub trait Exports: Send + Sync + 'static {
    /// The type of block device that serves the exports.
    type Backend: BlockBackend;

    /// All exports, in the order of their names.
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
