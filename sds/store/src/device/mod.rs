//! Completion-based block devices: the caller submits an operation and gets a callback when it is done.
//!
//! This is the interface between the store (one thread, never blocking) and disks. Three implementations pass one suite
//! (`conformance`): [`FileDevice`] on files and raw block devices, `MemoryDevice`, whose crashes lose and tear
//! unsynced writes, and `FaultyDevice`, which wraps either and injects faults. [`TimedDevice`] measures the latency
//! of any of them. Thread pools do the file IO, except for the small reads and journal writes that a data thread
//! sends through its `io_uring` ([`Device::with_uring`]).
//!
//! **Architecture Invariant:** this module does not interpret the store's bytes, and does not retry IO that a disk has
//! failed.

mod aligned_buffer;
pub mod attached_volume;
mod bad_blocks;
mod batched_writes;
mod crawl;
mod creation;
pub mod detect_thin_provisioning;
mod direct_io;
mod file;
mod gpt_label_writer;
mod huge_page;
mod latency_metrics;
pub(crate) mod ownership;
pub mod physical_disk;
pub mod raw_disk_claim;
pub mod smart;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub(crate) mod thread_pool;
mod uring;
mod write_back;

use std::{
    io,
    sync::{Arc, mpsc},
    task::Context,
};

use bytes::{Bytes, BytesMut};

#[cfg(any(test, feature = "testing"))]
pub use self::testing::{
    faulty_device::{Fault, FaultEffect, FaultyDevice},
    memory_device::{DurabilityBug, MemoryDevice, SECTORS, UnsyncedPage},
};
pub use self::{
    aligned_buffer::AlignedBuffer,
    file::{FileConfig, FileDevice},
    gpt_label_writer::Label,
    latency_metrics::{LatencyMeter, TimedDevice},
    raw_disk_claim::DiskLayout,
};

/// Durable writes start and end on multiples of this: the unit of direct IO and of untorn writes.
pub const ALIGNMENT: usize = 4096;
/// The data thread does reads up to this size itself. Copying and verifying a larger one would block it for longer than
/// a handoff to another thread takes.
pub const SMALL_READ_BYTES: usize = 128 << 10;

/// One IO operation on a block device. Offsets are bytes from the start of the device.
#[derive(Debug)]
pub enum Op {
    /// Read `length` bytes from the block device.
    Read {
        /// The device offset at which the read starts.
        offset: u64,
        /// The number of bytes to read from the device.
        length: usize,
    },
    /// Write the buffers contiguously. Durable only after a later [`Op::Sync`].
    Write {
        /// The device offset of the first buffer.
        offset: u64,
        /// The buffers to write contiguously to the device, in order.
        data: Vec<Bytes>,
    },
    /// Many small [`Op::Write`]s as one operation, in any order. Completes when the disk has written them, so that the
    /// caller can pace itself. They still need an [`Op::Sync`].
    WriteMany {
        /// The device offset and buffers of each write in the batch; at least one write.
        writes: Vec<(u64, Vec<Bytes>)>,
    },
    /// A write that is durable on completion, for the journal. These run one at a time in submission order.
    WriteDurable {
        /// The device offset of the durable write; a multiple of [`ALIGNMENT`].
        offset: u64,
        /// The bytes to write durably to the device; their length is a multiple of [`ALIGNMENT`].
        data: AlignedBuffer,
    },
    /// Make every [`Op::Write`] durable whose completion was called before this was submitted.
    Sync,
    /// Allocate this range in the underlying file system, so that writes to it cannot fail for lack of space. Existing
    /// data is kept.
    Allocate {
        /// The start of the device range to preallocate.
        offset: u64,
        /// The length in bytes of the device range to preallocate.
        length: u64,
    },
    /// Discard (TRIM) a range of the device; what a read of it returns afterwards is unspecified.
    Discard {
        /// The start of the device range to discard.
        offset: u64,
        /// The length in bytes of the device range to discard.
        length: u64,
    },
}

/// The kind of a block device operation ([`Op`]), without its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OpKind {
    /// A device read: [`Op::Read`].
    Read,
    /// A device write that needs a later sync: [`Op::Write`] or [`Op::WriteMany`].
    Write,
    /// A device write that is durable on completion: [`Op::WriteDurable`].
    WriteDurable,
    /// A device sync, which makes completed writes durable: [`Op::Sync`].
    Sync,
    /// A preallocation of the device's backing space: [`Op::Allocate`].
    Allocate,
    /// A discard (TRIM) of a device range: [`Op::Discard`].
    Discard,
}

impl OpKind {
    /// Returns whether this is foreground IO. Background operations come in bursts and do not reflect disk latency.
    pub const fn is_foreground(self) -> bool {
        !matches!(self, Self::Allocate | Self::Discard)
    }
}

impl Op {
    /// Returns the kind of this device operation, for errors, statistics and fault injection.
    pub const fn kind(&self) -> OpKind {
        match self {
            Self::Read { .. } => OpKind::Read,
            Self::Write { .. } | Self::WriteMany { .. } => OpKind::Write,
            Self::WriteDurable { .. } => OpKind::WriteDurable,
            Self::Sync => OpKind::Sync,
            Self::Allocate { .. } => OpKind::Allocate,
            Self::Discard { .. } => OpKind::Discard,
        }
    }

    /// Returns the offset and length of the affected range, including gaps between parts; `(0, 0)` for a sync.
    pub fn extent(&self) -> (u64, u64) {
        match self {
            Self::Read { offset, length } => (*offset, *length as u64),
            Self::Write { offset, data } => (*offset, total_len(data)),
            Self::WriteMany { writes } => {
                let first = writes.iter().map(|(offset, _)| *offset).min().unwrap_or(0);
                let end = writes.iter().map(|(offset, data)| offset.saturating_add(total_len(data))).max().unwrap_or(0);
                (first, end - first)
            }
            Self::WriteDurable { offset, data } => (*offset, data.len() as u64),
            Self::Sync => (0, 0),
            Self::Allocate { offset, length } | Self::Discard { offset, length } => (*offset, *length),
        }
    }

    /// Rejects out-of-range operations and unaligned durable writes. Shared by all implementations.
    fn check(&self, capacity: u64) -> Result<(), DeviceError> {
        let (offset, length) = self.extent();
        if offset.checked_add(length).is_none_or(|end| end > capacity) {
            return Err(DeviceError::OutOfRange { kind: self.kind(), offset, length, capacity });
        }
        if let Self::WriteDurable { .. } = self
            && (offset % ALIGNMENT as u64 != 0 || length % ALIGNMENT as u64 != 0)
        {
            return Err(DeviceError::Unaligned { offset, length });
        }
        Ok(())
    }
}

fn total_len(data: &[Bytes]) -> u64 {
    data.iter().map(|piece| piece.len() as u64).sum()
}

/// The result of a successful block device operation.
#[derive(Debug)]
pub enum Done {
    /// The bytes that were read from the device.
    Read(BytesMut),
    /// A device operation other than a read succeeded.
    Ok,
}

/// A device operation failed, possibly after taking partial effect.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DeviceError {
    /// The operating system returned an error for the device operation.
    #[error("{kind:?} of {length} bytes at offset {offset} failed: {message}")]
    Io {
        /// The kind of device operation that failed.
        kind: OpKind,
        /// The device offset of the failed operation.
        offset: u64,
        /// The length in bytes of the failed device operation.
        length: u64,
        /// The class of the operating system's error for the failed device operation.
        error: io::ErrorKind,
        /// The operating system's error message for the failed device operation.
        message: String,
    },
    /// The operation's byte range extends beyond the end of the device.
    #[error("{kind:?} of {length} bytes at offset {offset} is beyond the end of the device ({capacity} bytes)")]
    OutOfRange {
        /// The kind of operation that reached beyond the end of the device.
        kind: OpKind,
        /// The start of the range that extends beyond the end of the device.
        offset: u64,
        /// The length in bytes of the range that extends beyond the end of the device.
        length: u64,
        /// The device's size in bytes, which the operation's range exceeds.
        capacity: u64,
    },
    /// A durable write that is not made of whole 4 KiB blocks.
    #[error("a durable write of {length} bytes at offset {offset} is not aligned to {ALIGNMENT} bytes")]
    Unaligned {
        /// The device offset of the durable write that is not aligned to 4 KiB.
        offset: u64,
        /// The length in bytes of the durable write that is not aligned to 4 KiB.
        length: u64,
    },
    /// The device was closed before the operation ran.
    #[error("the device is closed")]
    Closed,
}

impl DeviceError {
    /// Wraps the operating system's error for a failed device operation.
    pub(crate) fn io(kind: OpKind, offset: u64, length: u64, error: &io::Error) -> Self {
        Self::Io { kind, offset, length, error: error.kind(), message: error.to_string() }
    }
}

/// How a block device operation ended.
pub type Outcome = Result<Done, DeviceError>;

/// The callback of a device operation. Called once, on any thread, possibly before `submit` returns. It should only
/// forward the outcome.
pub type Completion = Box<dyn FnOnce(Outcome) + Send>;

/// What a read of [`Device::start_read`] is for. Each kind has its own share of hits in the page cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadKind {
    /// Blocks of a chunk.
    Data,
    /// A chunk's row in the device's database.
    Row,
}

/// Identifies a read that has no callback.
#[derive(Clone, Copy, Debug)]
pub struct ReadTag {
    /// What the read is for.
    pub kind: ReadKind,
    key: u32,
    /// The read's entry in the [`LatencyMeter`].
    timer: u32,
}

impl ReadTag {
    pub(crate) const fn new(kind: ReadKind, key: usize) -> Self {
        Self { kind, key: key as u32, timer: 0 }
    }

    pub(crate) const fn key(self) -> usize {
        self.key as usize
    }
}

/// The answer of [`Device::start_read`].
#[derive(Debug)]
pub enum Started {
    /// The outcome will come from [`Device::poll_ring`].
    Queued,
    /// The page cache had the data.
    Cached(Bytes),
    /// The caller must use [`Device::submit`].
    Refused,
}

/// The outcome of a read of [`Device::start_read`]. It is `None` if the ring has failed, and not the disk.
pub type FinishedRead = (ReadTag, Option<Result<Bytes, DeviceError>>);

/// An asynchronous block device: the caller submits operations and gets a callback for each.
pub trait Device: Send + Sync + 'static {
    /// Returns the block device's size in bytes.
    fn capacity(&self) -> u64;

    /// Updates [`Self::capacity`] after the disk or file was resized. A file's size is durable after an [`Op::Sync`].
    ///
    /// # Errors
    /// If the size cannot be read.
    fn update_capacity(&self) -> Result<(), DeviceError> {
        Ok(())
    }

    /// Returns where the data file starts, if the journal has its own file. No operation may straddle this offset.
    fn data_file_offset(&self) -> Option<u64> {
        None
    }

    /// Returns whether space is allocated on write and may run out, so that [`Op::Allocate`] is useful.
    fn is_thin(&self) -> bool {
        false
    }

    /// Returns the disk's layout; `None` unless this is a raw disk.
    fn disk_layout(&self) -> Option<DiskLayout> {
        None
    }

    /// Starts an operation; `done` is called when it completes. Blocks only while a bounded queue is full, which cannot
    /// deadlock because workers never wait for the submitter.
    fn submit(&self, op: Op, done: Completion);

    /// Runs an operation and waits for it, on the calling thread if the device can do that.
    ///
    /// # Errors
    /// The operation's error.
    fn run_now(&self, op: Op) -> Outcome {
        run(self, op)
    }

    /// Reads into `buffer` if the data is cached, without blocking. Returns whether it did.
    fn try_read(&self, _offset: u64, _buffer: &mut [u8]) -> bool {
        false
    }

    /// Hints that this range will not be read soon, so it may leave the page cache after the next [`Op::Sync`].
    fn evict_after_sync(&self, _offset: u64, _length: u64) {}

    /// Starts a small read of whole blocks without a callback, if the device has a ring with room.
    fn start_read(&self, _offset: u64, _length: usize, _tag: ReadTag) -> Started {
        Started::Refused
    }

    /// Starts an [`Op::WriteDurable`] for a caller that polls the ring, and has no other such write in flight.
    fn write_journal(&self, offset: u64, data: AlignedBuffer, done: Completion) {
        self.submit(Op::WriteDurable { offset, data }, done);
    }

    /// Starts and completes the IO of a handle from [`Self::with_uring`]. The task is woken when more completes.
    fn poll_ring(&self, _context: &mut Context<'_>, _finished: &mut Vec<FinishedRead>) {}

    /// Returns a second handle that does small reads and journal writes through `io_uring`. They advance only in
    /// [`Self::poll_ring`] on the calling thread, which must therefore never block on a read of this handle.
    ///
    /// # Errors
    /// If the device or the kernel does not support it. The original handle keeps working either way.
    fn with_uring(self: Arc<Self>) -> io::Result<Arc<dyn Device>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Submits an operation and waits for it. Only for opening and formatting: the data thread never blocks on a disk.
///
/// # Errors
/// The operation's error.
pub fn run(device: &(impl Device + ?Sized), op: Op) -> Outcome {
    let (sender, receiver) = mpsc::channel();
    device.submit(op, Box::new(move |outcome| drop(sender.send(outcome))));
    receiver.recv().unwrap_or(Err(DeviceError::Closed))
}

/// Reads and waits; see [`run`].
///
/// # Errors
/// The operation's error.
pub fn read_blocking(device: &dyn Device, offset: u64, length: usize) -> Result<BytesMut, DeviceError> {
    match run(device, Op::Read { offset, length })? {
        Done::Read(bytes) => Ok(bytes),
        Done::Ok => Err(DeviceError::Closed),
    }
}
