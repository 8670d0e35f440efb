//! Direct IO for the disk threads' reads and writes of a data file.
//!
//! Allocating pages for a megabyte, copying it there and writing it back costs several times the CPU time of the IO
//! itself, and evicts hot data. Large writes and batches of small ones therefore bypass the page cache, as does a large
//! read whose first block is not cached. A range that is read again goes through the cache and stays there.
//!
//! **Invariant:** no buffered write runs concurrently with a nearby direct write. One page cache folio can span both.
//! If it were dirty when the direct write ends, the kernel would keep its old bytes and fail the file's next sync.

use std::{
    collections::BTreeSet,
    fs::{File, OpenOptions},
    io::{self, IoSliceMut, Write as _},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
    sync::{PoisonError, RwLock, RwLockReadGuard},
};

use bytes::{Bytes, BytesMut};
use rustix::{
    fs::{Advice, fadvise},
    io::{Errno, ReadWriteFlags, pread, preadv2, retry_on_intr},
};

use super::{
    ALIGNMENT, AlignedBuffer, SMALL_READ_BYTES,
    aligned_buffer::aligned_capacity,
    batched_writes,
    file::keep_access_time,
    huge_page::{HUGE_PAGE_BYTES, with_huge_page},
    total_len,
};

/// Minimum size of a single direct write. Each blocks a thread, so smaller ones would leave a high-latency disk idle.
const MIN_DIRECT_BYTES: u64 = 64 << 10;
/// The range that one lock covers: the largest folio, and folios are aligned to their size. Other architectures may
/// have 64 KiB pages, and 2,048 of them in a folio.
const REGION_BYTES: u64 = if cfg!(target_arch = "x86_64") { 2 << 20 } else { 128 << 20 };
/// The number of locks that the regions of a data file share; enough that writes to different regions rarely contend.
const LOCKS: usize = 256;

/// The direct IO path of one data file.
pub(super) struct DirectIo {
    /// The data file, opened for direct IO; `None` if the file system does not support that.
    file: Option<File>,
    may_batch: bool,
    /// A descriptor without readahead, for probing the page cache.
    probe: File,
    /// Locks for regions of the data file: direct writes take them shared, buffered writes exclusively.
    locks: [RwLock<()>; LOCKS],
}

impl DirectIo {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = match OpenOptions::new().read(true).write(true).custom_flags(libc::O_DIRECT).open(path) {
            Ok(file) => Some(file),
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => None,
            Err(error) => return Err(error),
        };
        let probe = File::open(path)?;
        file.iter().chain([&probe]).for_each(keep_access_time);
        // Turn off readahead. Ignore a failure: more reads then go through the page cache.
        let _ = fadvise(&probe, 0, None, Advice::Random);
        Ok(Self {
            file,
            may_batch: batched_writes::is_coherent(&probe),
            probe,
            locks: [const { RwLock::new(()) }; LOCKS],
        })
    }

    /// Writes the buffers with direct IO if they are large and block-aligned, and returns whether it did. A sync is
    /// still needed.
    pub(super) fn try_write(&self, offset: u64, pieces: &[Bytes]) -> io::Result<bool> {
        let length = total_len(pieces);
        let Some(file) = self.file_for(offset, length).filter(|_| length >= MIN_DIRECT_BYTES) else { return Ok(false) };
        with_aligned(&pieces.iter().collect::<Vec<_>>(), |bytes| {
            let _shared = self.share([(offset, length)]);
            file.write_all_at(bytes, offset).map(|()| true)
        })
    }

    /// Like [`Self::try_write`], for writes of any number of blocks, which run concurrently.
    pub(super) fn try_write_many(&self, writes: &[(u64, &[Bytes])]) -> io::Result<bool> {
        let ranges: Vec<_> = writes.iter().map(|(offset, pieces)| (*offset, total_len(pieces))).collect();
        let are_aligned = ranges.iter().all(|(offset, length)| self.file_for(*offset, *length).is_some());
        let Some(file) = self.file.as_ref().filter(|_| are_aligned && self.may_batch && batched_writes::is_available())
        else {
            return Ok(false);
        };
        let mut first = 0;
        while first < writes.len() {
            let batch = first..first + batch_len(&ranges[first..]);
            let pieces: Vec<_> = writes[batch.clone()].iter().flat_map(|(_, pieces)| *pieces).collect();
            with_aligned(&pieces, |mut rest| {
                let take = |(offset, length): &(u64, u64)| {
                    (*offset, rest.split_off(..*length as usize).expect("the copy has all pieces"))
                };
                let parts: Vec<_> = ranges[batch.clone()].iter().map(take).collect();
                let _shared = self.share(ranges[batch.clone()].iter().copied());
                batched_writes::write_all(file, &parts)
            })?;
            first = batch.end;
        }
        Ok(true)
    }

    /// Returns another descriptor for direct IO, if the file system supports that.
    pub(super) fn descriptor(&self) -> io::Result<Option<File>> {
        self.file.as_ref().map(File::try_clone).transpose()
    }

    /// Runs a buffered write of this range while no direct write is in flight in its regions.
    pub(super) fn with_direct_writes_excluded<T>(
        &self,
        offset: u64,
        length: u64,
        through_cache: impl FnOnce() -> T,
    ) -> T {
        let _alone: Vec<_> = self
            .locks_of([(offset, length)])
            .map(|lock| lock.write().unwrap_or_else(PoisonError::into_inner))
            .collect();
        through_cache()
    }

    /// Reads a large, block-aligned range that was not read recently. Returns `None` if the caller should use a
    /// buffered read, which includes the case that the file is too short.
    #[expect(unsafe_code, reason = "clearing the buffer first would cost as much as the read")]
    pub(super) fn try_read(&self, offset: u64, length: usize) -> io::Result<Option<BytesMut>> {
        let file = self.file_for(offset, length as u64);
        let Some(file) = file.filter(|_| length > SMALL_READ_BYTES && self.misses_cache(offset)) else {
            return Ok(None);
        };
        let mut buffer = aligned_capacity(length);
        let read = retry_on_intr(|| {
            pread(file, &mut buffer.spare_capacity_mut()[..length], offset).map(|(filled, _)| filled.len())
        })?;
        // SAFETY: the buffer was empty, and the kernel has just filled `read` bytes of its capacity.
        unsafe { buffer.set_len(read) };
        Ok((read == length).then_some(buffer))
    }

    fn file_for(&self, offset: u64, length: u64) -> Option<&File> {
        let is_whole = offset.is_multiple_of(ALIGNMENT as u64) && length.is_multiple_of(ALIGNMENT as u64);
        self.file.as_ref().filter(|_| is_whole)
    }

    fn share(&self, ranges: impl IntoIterator<Item = (u64, u64)>) -> Vec<RwLockReadGuard<'_, ()>> {
        self.locks_of(ranges).map(|lock| lock.read().unwrap_or_else(PoisonError::into_inner)).collect()
    }

    /// Returns the region locks for (offset, length) ranges, deduplicated and ascending to prevent deadlock.
    fn locks_of(&self, ranges: impl IntoIterator<Item = (u64, u64)>) -> impl Iterator<Item = &RwLock<()>> {
        let regions = |(offset, length): (u64, u64)| offset / REGION_BYTES..(offset + length).div_ceil(REGION_BYTES);
        let indices: BTreeSet<_> = ranges.into_iter().flat_map(regions).map(|region| region as usize % LOCKS).collect();
        indices.into_iter().map(|index| &self.locks[index])
    }

    /// Returns whether the page is uncached. A miss makes the kernel fetch it, so the cache itself tracks recent reads.
    fn misses_cache(&self, offset: u64) -> bool {
        preadv2(&self.probe, &mut [IoSliceMut::new(&mut [0])], offset, ReadWriteFlags::NOWAIT) == Err(Errno::AGAIN)
    }
}

/// Returns how many of these (offset, length) ranges make the next batch: at least one, and no more than a huge page.
fn batch_len(ranges: &[(u64, u64)]) -> usize {
    let mut bytes = 0;
    let fits = |(_, length): &&(u64, u64)| {
        bytes += length;
        bytes <= HUGE_PAGE_BYTES as u64
    };
    ranges.iter().take(batched_writes::DEPTH).take_while(fits).count().max(1)
}

/// Calls `write` with the pieces joined at an aligned address.
fn with_aligned<T>(pieces: &[&Bytes], write: impl FnOnce(&[u8]) -> io::Result<T>) -> io::Result<T> {
    let length = pieces.iter().map(|piece| piece.len()).sum();
    with_huge_page(length, |page| match (page, pieces) {
        (Some(page), _) => {
            let mut unfilled = &mut *page;
            pieces.iter().try_for_each(|piece| unfilled.write_all(piece))?;
            write(page)
        }
        (None, [piece]) if piece.as_ptr().addr().is_multiple_of(ALIGNMENT) => write(piece),
        (None, _) => {
            let mut copy = AlignedBuffer::with_capacity(length);
            pieces.iter().for_each(|piece| copy.extend(piece));
            write(copy.as_slice())
        }
    })
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread, time::Duration};

    use super::*;

    const LARGE: usize = 2 * SMALL_READ_BYTES;

    /// Returns `None` if temporary files are on tmpfs, or do not support direct IO or `RWF_NOWAIT`.
    fn on_a_disk() -> Option<(tempfile::NamedTempFile, DirectIo)> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let direct = DirectIo::open(file.path()).unwrap();
        let is_memory = rustix::fs::fstatfs(&file).unwrap().f_type == libc::TMPFS_MAGIC;
        let supports_nowait = preadv2(&file, &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT).is_ok();
        let is_missing = direct.file.is_none() || is_memory || !supports_nowait;
        if pflex_testing::skip_if(is_missing, "TMPDIR is not on a disk with direct IO and RWF_NOWAIT") {
            return None;
        }
        Some((file, direct))
    }

    fn pattern(length: usize) -> Bytes {
        (0..length).map(|at| (at % 251) as u8).collect()
    }

    #[test]
    fn large_whole_blocks_are_written_from_any_address_and_everything_else_is_left_alone() {
        let Some((file, direct)) = on_a_disk() else { return };
        let beyond_huge_page = 3 << 20;
        let bytes = pattern(beyond_huge_page + ALIGNMENT + 1);
        let aligned = bytes.as_ptr().align_offset(ALIGNMENT);
        for size in [LARGE, beyond_huge_page] {
            for boundaries in [&[aligned, aligned + size][..], &[aligned + 1, aligned + 1 + size], &[0, 7, size]] {
                let pieces: Vec<_> = boundaries.windows(2).map(|range| bytes.slice(range[0]..range[1])).collect();
                assert!(direct.try_write(0, &pieces).unwrap());
                assert!(std::fs::read(&file).unwrap() == pieces.concat(), "split at {boundaries:?}");
            }
        }
        for (offset, length) in [(0, MIN_DIRECT_BYTES as usize - ALIGNMENT), (512, LARGE), (0, LARGE + 512)] {
            assert!(!direct.try_write(offset, &[bytes.slice(..length)]).unwrap(), "{length} bytes at {offset}");
        }
    }

    #[test]
    fn many_writes_are_batched_only_if_all_are_whole_blocks() {
        let Some((file, direct)) = on_a_disk() else { return };
        let is_missing = !direct.may_batch || !batched_writes::is_available();
        if pflex_testing::skip_if(is_missing, "TMPDIR is not on ext4, XFS or btrfs, or the kernel refuses AIO") {
            return;
        }
        // More writes than a batch holds, and one that exceeds a huge page. Descending, and each in two pieces.
        let bytes = pattern(4 << 20);
        let mut end = 4 << 20;
        let lengths = std::iter::repeat_n(ALIGNMENT, 256).chain([3 << 20]);
        let pieces = lengths.map(|length| {
            end -= length;
            (end as u64, [bytes.slice(end..end + 9), bytes.slice(end + 9..end + length)])
        });
        let pieces: Vec<_> = pieces.collect();
        let mut writes: Vec<_> = pieces.iter().map(|(offset, pieces)| (*offset, &pieces[..])).collect();
        assert!(direct.try_write_many(&writes).unwrap());
        assert!(std::fs::read(&file).unwrap() == bytes);
        writes[1].0 += 512;
        assert!(!direct.try_write_many(&writes).unwrap());
    }

    #[test]
    fn a_read_is_direct_unless_its_first_block_is_cached_and_sees_dirty_blocks() {
        let Some((file, direct)) = on_a_disk() else { return };
        let mut expected = pattern(LARGE).to_vec();
        // Retry, because a fast disk can deliver the probed page before the probe returns.
        let first_read = std::iter::repeat_with(|| {
            direct.try_write(0, &[pattern(LARGE)]).unwrap();
            file.as_file().write_all_at(&[9; ALIGNMENT], (LARGE - ALIGNMENT) as u64).unwrap();
            direct.try_read(0, LARGE).unwrap()
        });
        expected[LARGE - ALIGNMENT..].fill(9);
        assert!(first_read.take(100).flatten().next().expect("a direct read") == expected);
        file.as_file().read_exact_at(&mut [0], 0).unwrap();
        assert!(direct.try_read(0, LARGE).unwrap().is_none());
    }

    #[test]
    fn a_read_beyond_the_end_gives_no_bytes() {
        let Some((_file, direct)) = on_a_disk() else { return };
        direct.try_write(0, &[pattern(LARGE)]).unwrap();
        assert!(direct.try_read(0, 2 * LARGE).unwrap().is_none());
    }

    #[test]
    fn a_direct_write_waits_for_a_cached_one_in_its_region_and_for_no_other() {
        let Some((_file, direct)) = on_a_disk() else { return };
        let (done, written) = mpsc::channel();
        thread::scope(|scope| {
            direct.with_direct_writes_excluded(REGION_BYTES - 4096, 4096, || {
                scope.spawn(|| done.send(direct.try_write(0, &[pattern(LARGE)]).unwrap()));
                assert!(direct.try_write(REGION_BYTES, &[pattern(LARGE)]).unwrap());
                // The timeout gives a write that wrongly skips the lock time to finish.
                assert!(written.recv_timeout(Duration::from_millis(200)).is_err());
            });
            assert!(written.recv().unwrap());
        });
    }
}
