//! How the repository reads and writes volumes, and reports progress.

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::Result;

/// The most reads of a source, or writes to a sink, that one operation has in flight.
pub(crate) const MAX_VOLUME_REQUESTS: usize = 32;

/// A frozen volume to back up. Calls run concurrently, and must fail rather than return zeros once the volume is gone.
pub trait Source: Send + Sync {
    /// The extents at and after `from` that may hold other data than zeros.
    fn allocated(&self, from: u64) -> BoxFuture<'_, Result<ExtentBatch>>;

    /// The extents at and after `from` that may differ from the base, including trimmed ones. Called only if there is
    /// a base, and only below the smaller of the two sizes.
    fn changed(&self, from: u64) -> BoxFuture<'_, Result<ExtentBatch>>;

    /// Reads exactly `length` bytes: whole blocks that do not cross a MiB boundary.
    fn read(&self, offset: u64, length: u32) -> BoxFuture<'_, Result<Bytes>>;
}

/// A volume or file to restore into. It must start as zeros, because holes are not written.
pub trait Sink: Send + Sync {
    /// Writes at most 1 MiB. Concurrent writes are disjoint and in no particular order.
    fn write(&self, offset: u64, data: Bytes) -> BoxFuture<'_, Result<()>>;

    /// Makes all completed writes durable.
    fn flush(&self) -> BoxFuture<'_, Result<()>>;
}

/// A range of a volume, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The first byte.
    pub offset: u64,
    /// The number of bytes.
    pub length: u64,
    /// The range is known to hold zeros, so it is not read.
    pub zero: bool,
}

/// All extents from the requested offset up to `end`.
#[derive(Clone, Debug, Default)]
pub struct ExtentBatch {
    /// Ascending and disjoint. Partial blocks are read whole.
    pub extents: Vec<Extent>,
    /// Chosen by the source, and greater than the requested offset.
    pub end: u64,
}

/// Where a restore or a verification can resume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// An index into the backup's volumes.
    pub volume: usize,
    /// An offset in that volume.
    pub offset: u64,
}

/// The progress of an operation, in bytes of volume data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Includes the work of earlier attempts.
    pub done_bytes: u64,
    /// `None` while it is unknown.
    pub total_bytes: Option<u64>,
    /// Not set by backups, which keep their checkpoints in the repository.
    pub resume: Position,
}

/// Receives progress reports, up to once per frame.
pub type OnProgress<'a> = &'a (dyn Fn(Progress) + Send + Sync);
