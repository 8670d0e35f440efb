//! A device on a file or a raw block device, optionally with its front part (superblock copy and journal) in a separate
//! file.
//!
//! Why two files: on a file system, data writes allocate extents, and a durable journal write to the *same* inode then
//! has to commit those allocations too. Measured on ext4 with concurrent 1 MiB writes: 8 KiB durable appends take 1,240
//! us (median) with one file and 48 us with two. A raw block device has no such coupling and needs one path only.
//!
//! Durable writes use O_DIRECT and O_DSYNC where the file system supports them (50 us instead of 58 us for a buffered
//! write and fdatasync, and no page cache used). Most data IO bypasses the cache too (`direct_io`,
//! `uring`). Durable and buffered writes never touch the same bytes.

use std::{
    fs::{File, OpenOptions},
    io::{self, IoSlice, IoSliceMut, Seek, SeekFrom},
    num::NonZeroU64,
    os::unix::fs::{FileExt, FileTypeExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

use bytes::{Bytes, BytesMut};
use rustix::{
    buffer::spare_capacity,
    fs::{Advice, FallocateFlags, FlockOperation, OFlags, fadvise, fallocate, fcntl_getfl, fcntl_setfl, flock},
    io::{Errno, ReadWriteFlags, pread, preadv2, pwritev, retry_on_intr},
};

use super::{
    ALIGNMENT, AlignedBuffer, Completion, Device, DeviceError, DiskLayout, Done, Op, OpKind, Outcome,
    aligned_buffer::aligned_capacity,
    bad_blocks::BadBlocks,
    creation::create_files,
    detect_thin_provisioning,
    direct_io::DirectIo,
    ownership::Ownership,
    raw_disk_claim::{ClaimedDisk, is_block_device, wait_for_release},
    thread_pool::{IoThreadPool, Job},
    total_len,
    uring::{self, UringDevice},
    write_back,
};

/// Threads in a device's read pool: enough to keep a solid-state disk's queue busy.
const READ_THREADS: usize = 4;
/// Threads that write data: large writes and the checkpoint. Both wait for the disk.
const WRITE_THREADS: usize = 4;
/// Maximum pieces in one vectored write; Linux allows 1,024.
const MAX_PIECES: usize = 512;

/// The paths and options of a file-backed device.
#[derive(Clone, Debug)]
pub struct FileConfig {
    /// The path of the regular file or raw block device that backs the storage device.
    pub path: PathBuf,
    /// A separate file for the front of the address space (superblock copy, journal); `None` keeps it in `path`.
    pub journal_path: Option<PathBuf>,
    /// Keep the device file sparse: allocate file system space on write instead of in advance.
    pub sparse: bool,
}

impl FileConfig {
    /// Returns the default layout: a regular file gets `PATH.journal` beside it; a raw block device holds everything.
    pub fn default_layout(path: &Path) -> Self {
        let mut journal = path.as_os_str().to_owned();
        journal.push(".journal");
        Self { path: path.to_owned(), journal_path: (!is_block_device(path)).then(|| journal.into()), sparse: false }
    }
}

/// A device whose IO is done by thread pools on a file or raw block device.
pub struct FileDevice {
    files: Arc<Files>,
    journal: IoThreadPool,
    reads: IoThreadPool,
    writes: IoThreadPool,
    /// Syncs have their own thread, because one takes milliseconds and data writes continue meanwhile.
    syncs: IoThreadPool,
    /// So do discards, which the store paces by the time that they take.
    discards: IoThreadPool,
    /// The (offset, length) ranges to evict from the page cache after the next sync ([`Device::evict_after_sync`]): at
    /// most one for each write since the last sync.
    to_evict: Mutex<Vec<(u64, u64)>>,
}

impl FileDevice {
    /// Creates the files and opens the device. The front part is written with zeros, so that no durable write ever
    /// changes an extent; the rest is sparse unless `preallocate`. If creation fails, the new files are removed.
    ///
    /// # Errors
    /// If a file already exists, or on an operating system error.
    pub fn create(config: &FileConfig, front_bytes: u64, total_bytes: u64, preallocate: bool) -> io::Result<Self> {
        let is_block = is_block_device(&config.path);
        let mut created = Vec::new();
        let result = create_files(config, is_block, front_bytes, total_bytes, preallocate, &mut created);
        if result.is_err() {
            created.iter().for_each(|path| drop(std::fs::remove_file(path)));
        }
        result?;
        Self::open(config)
    }

    /// Opens and locks the device without changing its contents.
    ///
    /// # Errors
    /// `WouldBlock` if another server has it open or a raw disk is otherwise in use; else the operating system's error.
    pub fn open(config: &FileConfig) -> io::Result<Self> {
        Self::start(Files::open(config)?)
    }

    fn start(files: Files) -> io::Result<Self> {
        let files = Arc::new(files);
        let start = |name: &str, threads| {
            let files = Arc::clone(&files);
            IoThreadPool::start(name, threads, move |(op, done): Job| done(files.execute(op)))
        };
        Ok(Self {
            journal: start("journal", 1)?,
            reads: start("read", READ_THREADS)?,
            writes: start("write", WRITE_THREADS)?,
            syncs: start("sync", 1)?,
            discards: start("discard", 1)?,
            to_evict: Mutex::default(),
            files,
        })
    }

    /// Removes the regular files of a device that could not be formatted.
    pub fn remove_files(&self, config: &FileConfig) {
        let front = config.journal_path.iter();
        let data = self.files.disk.is_none().then_some(&config.path);
        front.chain(data).for_each(|path| drop(std::fs::remove_file(path)));
    }

    /// Returns whether durable writes bypass the page cache.
    pub fn is_direct(&self) -> bool {
        self.files.direct
    }

    /// Fails all writes to a raw disk once another host has changed the blocks at these offsets.
    pub(crate) fn write_only_while_unchanged(&self, offsets: &[u64]) -> io::Result<()> {
        let disk = self.files.durable_data.try_clone()?;
        self.files.ownership.get_or_init(|| Ownership::new(disk, offsets));
        // Recovery must read nothing that is older than these blocks.
        self.files.evict(0, self.capacity());
        Ok(())
    }

    /// Returns whether a write may start without first reading the disk.
    pub(super) fn may_write_at_once(&self) -> bool {
        self.files.ownership.get().is_none_or(Ownership::has_lease)
    }

    pub(super) fn bad_blocks(&self) -> &BadBlocks {
        &self.files.bad_blocks
    }

    /// Returns the descriptors for an `io_uring`. Those for reads do not hold the device's lock, and the journal's does.
    pub(super) fn ring_files(&self) -> io::Result<uring::Files> {
        let Files { data, uncached, durable_front, disk, .. } = &*self.files;
        let journal = durable_front.as_ref().or_else(|| disk.as_ref().map(ClaimedDisk::descriptor));
        let journal = journal.map(File::try_clone).transpose()?;
        Ok(uring::Files { cached: data.try_clone()?, direct: uncached.descriptor()?, journal })
    }

    /// Queues a sync. Evicts cached ranges after the completion, so that no acknowledgement waits for the eviction.
    fn sync(&self, done: Completion) {
        let unwanted = std::mem::take(&mut *self.to_evict.lock().unwrap_or_else(PoisonError::into_inner));
        let files = Arc::clone(&self.files);
        let done = move |outcome| {
            done(outcome);
            unwanted.into_iter().for_each(|(offset, length)| files.evict(offset, length));
        };
        self.syncs.push((Op::Sync, Box::new(done)));
    }
}

impl Device for FileDevice {
    fn capacity(&self) -> u64 {
        self.files.capacity.load(Ordering::Relaxed)
    }

    fn update_capacity(&self) -> Result<(), DeviceError> {
        let end = (&self.files.data).seek(SeekFrom::End(0));
        let end = end.map_err(|error| DeviceError::io(OpKind::Read, 0, 0, &error))?;
        self.files.capacity.store(self.files.front_bytes + end, Ordering::Relaxed);
        Ok(())
    }

    fn data_file_offset(&self) -> Option<u64> {
        self.files.front.as_ref().map(|_| self.files.front_bytes)
    }

    fn is_thin(&self) -> bool {
        self.files.disk.is_none() && !self.files.sparse
    }

    fn disk_layout(&self) -> Option<DiskLayout> {
        self.files.disk.as_ref().map(|disk| disk.layout)
    }

    fn submit(&self, op: Op, done: Completion) {
        if let Err(error) = op.check(self.capacity()) {
            return done(Err(error));
        }
        let lane = match op {
            Op::Read { .. } => &self.reads,
            Op::Write { .. } | Op::WriteMany { .. } | Op::Allocate { .. } => &self.writes,
            Op::Discard { .. } => &self.discards,
            Op::WriteDurable { .. } => &self.journal,
            Op::Sync => return self.sync(done),
        };
        lane.push((op, done));
    }

    fn run_now(&self, op: Op) -> Outcome {
        op.check(self.capacity())?;
        match op {
            Op::Sync => self
                .files
                .confirm_ownership()
                .and_then(|()| self.files.inline_syncs.sync_data())
                .map(|()| Done::Ok)
                .map_err(|error| DeviceError::io(op.kind(), 0, 0, &error)),
            op => self.files.execute(op),
        }
    }

    fn try_read(&self, offset: u64, buffer: &mut [u8]) -> bool {
        let Ok((file, at)) = self.files.locate(offset, buffer.len() as u64) else { return false };
        let length = buffer.len();
        // A miss starts a read into the cache.
        !self.bad_blocks().is_near(offset, length as u64)
            && preadv2(file, &mut [IoSliceMut::new(buffer)], at, ReadWriteFlags::NOWAIT) == Ok(length)
    }

    fn evict_after_sync(&self, offset: u64, length: u64) {
        self.to_evict.lock().unwrap_or_else(PoisonError::into_inner).push((offset, length));
    }

    fn with_uring(self: Arc<Self>) -> io::Result<Arc<dyn Device>> {
        Ok(Arc::new(UringDevice::new(self)?))
    }
}

struct Files {
    data: File,
    /// The data file opened for direct IO, for large reads and writes.
    uncached: DirectIo,
    /// The front part of the device (superblock copy and journal), if it has a file of its own.
    front: Option<File>,
    /// `O_DSYNC` descriptor of the journal (front) file; `durable_data` is that of the data file.
    durable_front: Option<File>,
    durable_data: File,
    /// The data file for [`Device::run_now`]. Linux reports a writeback error once per open file, and the syncs of
    /// `data` must still see it.
    inline_syncs: File,
    front_bytes: u64,
    capacity: AtomicU64,
    direct: bool,
    sparse: bool,
    /// The exclusive claim on a raw disk; `None` for a regular file.
    disk: Option<ClaimedDisk>,
    /// Set for the raw disk of an open store.
    ownership: OnceLock<Ownership>,
    bad_blocks: BadBlocks,
}

impl Files {
    fn open(config: &FileConfig) -> io::Result<Self> {
        let mut data = OpenOptions::new().read(true).write(true).open(&config.path)?;
        keep_access_time(&data);
        let (durable_data, data_direct) = open_durable(&config.path)?;
        let is_block = data.metadata()?.file_type().is_block_device();
        let disk = is_block.then(|| ClaimedDisk::claim(&config.path)).transpose()?;
        if !is_block {
            // Lock this descriptor, not `data`: an `io_uring` read keeps `data` open after a kill, which would lock out
            // the next process.
            lock(&durable_data)?;
        }
        if !is_block && let Err(error) = detect_thin_provisioning::unshare_blocks(&data) {
            let path = config.path.display();
            tracing::warn!(%path, %error, "cannot unshare reflinked blocks; overwrites may run out of space");
        }
        let data_bytes = data.seek(SeekFrom::End(0))?;
        let mut front = None;
        let mut durable_front = None;
        let mut front_bytes = 0;
        let mut direct = data_direct;
        if let Some(path) = &config.journal_path {
            let mut file = OpenOptions::new().read(true).write(true).open(path)?;
            keep_access_time(&file);
            let (durable, front_direct) = open_durable(path)?;
            // The data file was unlocked, so only an in-flight write of a killed process can hold the journal's lock.
            wait_for_release(|| lock(&durable))?;
            front_bytes = file.seek(SeekFrom::End(0))?;
            front = Some(file);
            durable_front = Some(durable);
            direct = front_direct;
        }
        // A killed process may have left writes in the page cache or the disk's cache. Make them durable, because later
        // changes may depend on what is read from here on.
        data.sync_data()?;
        front.as_ref().map_or(Ok(()), File::sync_data)?;
        // After a failed writeback, Linux keeps the pages as if the disk had them. Recovery must see what it does have.
        front.iter().chain([&data]).for_each(|file| _ = fadvise(file, 0, None, Advice::DontNeed));
        let capacity = AtomicU64::new(front_bytes + data_bytes);
        let sparse = config.sparse;
        let uncached = DirectIo::open(&config.path)?;
        let inline_syncs = OpenOptions::new().write(true).open(&config.path)?;
        Ok(Self {
            data,
            uncached,
            front,
            durable_front,
            durable_data,
            inline_syncs,
            front_bytes,
            capacity,
            direct,
            sparse,
            disk,
            ownership: OnceLock::new(),
            bad_blocks: BadBlocks::default(),
        })
    }

    /// Maps a device range to its file and file offset. The range must not straddle the two files.
    fn locate(&self, offset: u64, length: u64) -> io::Result<(&File, u64)> {
        match &self.front {
            Some(front) if offset < self.front_bytes && offset + length <= self.front_bytes => Ok((front, offset)),
            Some(_) if offset < self.front_bytes && length > 0 => {
                Err(io::Error::other(format!("{length} bytes at offset {offset} straddle the end of the journal file")))
            }
            _ => Ok((&self.data, offset - self.front_bytes)),
        }
    }

    fn execute(&self, op: Op) -> Outcome {
        let kind = op.kind();
        let (offset, length) = op.extent();
        self.perform(op).map_err(|error| DeviceError::io(kind, offset, length, &error))
    }

    fn confirm_ownership(&self) -> io::Result<()> {
        self.ownership.get().map_or(Ok(()), Ownership::confirm)
    }

    fn perform(&self, op: Op) -> io::Result<Done> {
        if op.kind() != OpKind::Read {
            self.confirm_ownership()?;
        }
        match op {
            Op::Read { offset, length } => return self.read(offset, length).map(Done::Read),
            Op::Write { offset, data } => {
                self.write(offset, &data)?;
                self.bad_blocks.record_write(offset, total_len(&data));
            }
            Op::WriteMany { writes } => {
                self.write_many(&writes)?;
                writes.iter().for_each(|(offset, data)| self.bad_blocks.record_write(*offset, total_len(data)));
            }
            Op::WriteDurable { offset, data } => {
                self.write_durable(offset, &data)?;
                self.bad_blocks.record_write(offset, data.len() as u64);
            }
            Op::Sync => {
                // Only the data file needs a sync; all writes to the journal (front) file are already durable.
                self.data.sync_data()?;
            }
            Op::Allocate { offset, length } => {
                let (file, at) = self.locate(offset, length)?;
                match fallocate(file, FallocateFlags::KEEP_SIZE, at, length) {
                    // Without `fallocate` support, lack of space shows only on write.
                    Ok(()) | Err(Errno::OPNOTSUPP) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            Op::Discard { offset, length } => {
                let (file, at) = self.locate(offset, length)?;
                let discarded = match &self.disk {
                    Some(disk) if offset >= self.front_bytes => disk.discard(at, length),
                    _ => fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, at, length),
                };
                match discarded {
                    // A discard is only a hint, so lack of support is not an error.
                    Ok(()) | Err(Errno::OPNOTSUPP) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(Done::Ok)
    }

    fn read(&self, offset: u64, length: usize) -> io::Result<BytesMut> {
        let (file, at) = self.locate(offset, length as u64)?;
        if self.bad_blocks.is_near(offset, length as u64) {
            return self.read_near_failure(offset, at, length);
        }
        let record_failure = |_: &io::Error| self.bad_blocks.record_failure(offset, length as u64);
        if offset >= self.front_bytes
            && let Some(bytes) = self.uncached.try_read(at, length).inspect_err(record_failure)?
        {
            return Ok(bytes);
        }
        // The cache fails a whole folio, of up to 2 MiB, for one bad sector. Only a direct read spares the neighbours.
        read_cached(file, at, length)
            .inspect_err(record_failure)
            .or_else(|_| self.read_near_failure(offset, at, length))
    }

    fn read_near_failure(&self, offset: u64, at: u64, length: usize) -> io::Result<BytesMut> {
        let began = Instant::now();
        if self.bad_blocks.is_resting(offset, length as u64, began) {
            return Err(Errno::IO.into());
        }
        read_direct(self.durable(offset), at, length)
            .inspect_err(|_| self.bad_blocks.record_direct_failure(offset, length as u64, began, Instant::now()))
    }

    fn write(&self, offset: u64, data: &[Bytes]) -> io::Result<()> {
        let length = total_len(data);
        let (file, at) = self.locate(offset, length)?;
        if offset >= self.front_bytes && self.uncached.try_write(at, data)? {
            return Ok(());
        }
        self.uncached.with_direct_writes_excluded(at, length, || {
            self.confirm_ownership()?;
            write_pieces(file, at, data)
        })?;
        // Left in the page cache, the write could reach the disk after another host has taken it over.
        self.ownership.get().map_or(Ok(()), |_| write_back::start(&self.durable_data, at, length))
    }

    fn write_many(&self, writes: &[(u64, Vec<Bytes>)]) -> io::Result<()> {
        let in_data_file: Option<Vec<_>> =
            writes.iter().map(|(offset, data)| Some((offset.checked_sub(self.front_bytes)?, &data[..]))).collect();
        if let Some(writes) = in_data_file
            && self.uncached.try_write_many(&writes)?
        {
            return Ok(());
        }
        writes.iter().try_for_each(|(offset, data)| self.write(*offset, data))?;
        // Linux reports a writeback error once per open file, so write back through another descriptor: the syncs of
        // `data` must still see the error.
        write_back::all(&self.durable_data)
    }

    /// Drops a range from the page cache. Only clean pages go, so no later write is lost; a failure only wastes memory.
    fn evict(&self, offset: u64, length: u64) {
        if let Ok((file, at)) = self.locate(offset, length) {
            let _ = fadvise(file, at, NonZeroU64::new(length), Advice::DontNeed);
        }
    }

    fn write_durable(&self, offset: u64, data: &AlignedBuffer) -> io::Result<()> {
        let (_, at) = self.locate(offset, data.len() as u64)?;
        match self.ownership.get() {
            Some(ownership) => ownership.write(at, data.as_slice()),
            None => self.durable(offset).write_all_at(data.as_slice(), at),
        }
    }

    /// Returns the descriptor from [`open_durable`] of the file that holds this device offset.
    fn durable(&self, offset: u64) -> &File {
        self.durable_front.as_ref().filter(|_| offset < self.front_bytes).unwrap_or(&self.durable_data)
    }
}

/// Reads any range through a descriptor for direct IO, which takes only whole blocks.
pub(super) fn read_direct(file: &File, offset: u64, length: usize) -> io::Result<BytesMut> {
    let skipped = (offset % ALIGNMENT as u64) as usize;
    let whole = (skipped + length).next_multiple_of(ALIGNMENT);
    let mut buffer = aligned_capacity(whole);
    buffer.resize(whole, 0);
    file.read_exact_at(&mut buffer, offset - skipped as u64)?;
    buffer.truncate(skipped + length);
    Ok(buffer.split_off(skipped))
}

/// Reads into memory that is not cleared first: clearing takes nearly as long as the copy from the page cache.
fn read_cached(file: &File, offset: u64, length: usize) -> io::Result<BytesMut> {
    let mut buffer = Vec::with_capacity(length);
    while buffer.len() < length {
        let at = offset + buffer.len() as u64;
        if retry_on_intr(|| pread(file, spare_capacity(&mut buffer), at))? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    buffer.truncate(length);
    Ok(Bytes::from(buffer).into())
}

/// Writes the pieces with vectored IO, so that a run of blocks from many messages takes one system call.
fn write_pieces(file: &File, mut offset: u64, pieces: &[Bytes]) -> io::Result<()> {
    for group in pieces.chunks(MAX_PIECES) {
        let slices: Vec<_> = group.iter().map(|piece| IoSlice::new(piece)).collect();
        let mut written = pwritev(file, &slices, offset)?;
        for piece in group {
            let skip = written.min(piece.len());
            // A short write: the rest goes piece by piece, which fails with the real error if there is one.
            file.write_all_at(&piece[skip..], offset + skip as u64)?;
            written -= skip;
            offset += piece.len() as u64;
        }
    }
    Ok(())
}

pub(super) fn lock(file: &File) -> io::Result<()> {
    flock(file, FlockOperation::NonBlockingLockExclusive).map_err(io::Error::from)
}

/// Stops reads from updating the access time. That update waits for the file system's journal even in a non-blocking
/// read, and a data thread that waits looks frozen to its peers. Only the file's owner may do this.
pub(super) fn keep_access_time(file: &File) {
    if let Err(error) = fcntl_getfl(file).and_then(|flags| fcntl_setfl(file, flags | OFlags::NOATIME)) {
        tracing::debug!(%error, "reads of a device update its access time");
    }
}

/// Opens a descriptor whose writes are durable on return. Also returns whether it uses direct IO.
fn open_durable(path: &Path) -> io::Result<(File, bool)> {
    let open = |flags| OpenOptions::new().read(true).write(true).custom_flags(flags).open(path);
    // Use libc's flag, because `OFlags::DSYNC` of rustix 1.1 is really the slower O_SYNC.
    match open(libc::O_DSYNC | libc::O_DIRECT) {
        Ok(file) => Ok((file, true)),
        Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => Ok((open(libc::O_DSYNC)?, false)),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests;
