//! Large reads and writes of a data file, past the page cache.
//!
//! Finding pages for a megabyte, copying it there and writing it back costs several times the processor time of the IO itself, and
//! pushes out what is read often. So large writes go straight to the disk, and so does a large read whose first block is not cached.
//! A place that is read again goes through the cache, and stays there.
//!
//! **Invariant:** no write through the cache runs near a direct write. One folio of the cache can span both. If it were dirty when
//! the direct write ends, the kernel would keep its old bytes and fail the file's next sync.

use std::{
    collections::BTreeSet,
    fs::{File, OpenOptions},
    io::{self, IoSliceMut},
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
    sync::{PoisonError, RwLock},
};

use bytes::{Buf as _, Bytes, BytesMut};
use rustix::{
    fs::{Advice, fadvise},
    io::{Errno, ReadWriteFlags, pread, preadv2, retry_on_intr},
};

use super::{ALIGNMENT, AlignedBuffer, total};

/// A direct operation occupies a thread until the disk has done it. Smaller ones would leave a distant disk idle.
const LEAST_BYTES: u64 = 256 << 10;
/// No folio is larger, and each is aligned to its size. Other processors may have pages of 64 KiB, and 2,048 of them in a folio.
const REGION_BYTES: u64 = if cfg!(target_arch = "x86_64") { 2 << 20 } else { 128 << 20 };
/// Regions share these locks. With so many, a write rarely waits for one in another region.
const LOCKS: usize = 256;

/// See the module.
pub(super) struct Direct {
    /// None where the file system has no direct IO.
    file: Option<File>,
    /// For looks at the cache; it has no readahead.
    probe: File,
    /// Direct writes share the lock of a region, and a write through the cache has it alone.
    locks: [RwLock<()>; LOCKS],
}

impl Direct {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = match OpenOptions::new().read(true).write(true).custom_flags(libc::O_DIRECT).open(path) {
            Ok(file) => Some(file),
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => None,
            Err(error) => return Err(error),
        };
        let probe = File::open(path)?;
        // Only a hint: without it more reads go through the cache.
        let _ = fadvise(&probe, 0, None, Advice::Random);
        Ok(Self { file, probe, locks: [const { RwLock::new(()) }; LOCKS] })
    }

    /// Writes the pieces if they are large and whole blocks; says whether it did. They still need a sync of the file.
    pub(super) fn try_write(&self, offset: u64, pieces: &[Bytes]) -> io::Result<bool> {
        let length = total(pieces);
        let Some(file) = self.file_for(offset, length) else { return Ok(false) };
        let mut copy;
        let bytes = match pieces {
            [piece] if piece.as_ptr().addr().is_multiple_of(ALIGNMENT) => piece,
            _ => {
                copy = AlignedBuffer::with_capacity(length as usize);
                pieces.iter().for_each(|piece| copy.extend(piece));
                copy.as_slice()
            }
        };
        let _shared: Vec<_> =
            self.locks_of(offset, length).map(|lock| lock.read().unwrap_or_else(PoisonError::into_inner)).collect();
        file.write_all_at(bytes, offset).map(|()| true)
    }

    /// Runs a write of these bytes through the cache, while no direct one is under way near them.
    pub(super) fn between_writes<T>(&self, offset: u64, length: u64, through_cache: impl FnOnce() -> T) -> T {
        let _alone: Vec<_> =
            self.locks_of(offset, length).map(|lock| lock.write().unwrap_or_else(PoisonError::into_inner)).collect();
        through_cache()
    }

    /// Reads large, whole blocks that were not read lately. None leaves the read to the cache, also when the file is too short.
    #[expect(unsafe_code, reason = "clearing the buffer first would cost as much as the read")]
    pub(super) fn try_read(&self, offset: u64, length: usize) -> io::Result<Option<BytesMut>> {
        let Some(file) = self.file_for(offset, length as u64).filter(|_| self.misses_cache(offset)) else {
            return Ok(None);
        };
        let mut buffer = BytesMut::with_capacity(length + ALIGNMENT);
        let padding = buffer.as_ptr().align_offset(ALIGNMENT);
        buffer.resize(padding, 0);
        buffer.advance(padding);
        let read = retry_on_intr(|| {
            pread(file, &mut buffer.spare_capacity_mut()[..length], offset).map(|(filled, _)| filled.len())
        })?;
        // SAFETY: the buffer was empty, and the kernel has just filled so many bytes of its capacity.
        unsafe { buffer.set_len(read) };
        Ok((read == length).then_some(buffer))
    }

    fn file_for(&self, offset: u64, length: u64) -> Option<&File> {
        let is_whole = offset.is_multiple_of(ALIGNMENT as u64) && length.is_multiple_of(ALIGNMENT as u64);
        self.file.as_ref().filter(|_| is_whole && length >= LEAST_BYTES)
    }

    /// Each once and in ascending order, so that no two writes can wait for each other.
    fn locks_of(&self, offset: u64, length: u64) -> impl Iterator<Item = &RwLock<()>> {
        let regions = offset / REGION_BYTES..(offset + length).div_ceil(REGION_BYTES);
        let indices: BTreeSet<_> = regions.map(|region| region as usize % LOCKS).collect();
        indices.into_iter().map(|index| &self.locks[index])
    }

    /// A miss makes the kernel fetch this one page. So the cache itself remembers what was read lately, for as long as it has room.
    fn misses_cache(&self, offset: u64) -> bool {
        preadv2(&self.probe, &mut [IoSliceMut::new(&mut [0])], offset, ReadWriteFlags::NOWAIT) == Err(Errno::AGAIN)
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread, time::Duration};

    use super::*;

    const LARGE: usize = LEAST_BYTES as usize;

    /// None where temporary files are in memory, have no direct IO, or do not say what is cached.
    fn on_a_disk() -> Option<(tempfile::NamedTempFile, Direct)> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let direct = Direct::open(file.path()).unwrap();
        let is_memory = rustix::fs::fstatfs(&file).unwrap().f_type == libc::TMPFS_MAGIC;
        let tells = preadv2(&file, &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT).is_ok();
        (direct.file.is_some() && !is_memory && tells).then_some((file, direct))
    }

    fn pattern(length: usize) -> Bytes {
        (0..length).map(|at| (at % 251) as u8).collect()
    }

    #[test]
    fn large_whole_blocks_are_written_from_any_address_and_everything_else_is_left_alone() {
        let Some((file, direct)) = on_a_disk() else { return };
        let bytes = pattern(LARGE + ALIGNMENT + 1);
        let aligned = bytes.as_ptr().align_offset(ALIGNMENT);
        for cuts in [&[aligned, aligned + LARGE][..], &[aligned + 1, aligned + 1 + LARGE], &[0, 7, LARGE]] {
            let pieces: Vec<_> = cuts.windows(2).map(|cut| bytes.slice(cut[0]..cut[1])).collect();
            assert!(direct.try_write(0, &pieces).unwrap());
            assert!(std::fs::read(&file).unwrap() == pieces.concat(), "cut at {cuts:?}");
        }
        for (offset, length) in [(0, LARGE - ALIGNMENT), (512, LARGE), (0, LARGE + 512)] {
            assert!(!direct.try_write(offset, &[bytes.slice(..length)]).unwrap(), "{length} bytes at {offset}");
        }
    }

    #[test]
    fn a_read_is_direct_unless_its_first_block_is_cached_and_sees_dirty_blocks() {
        let Some((file, direct)) = on_a_disk() else { return };
        let mut expected = pattern(LARGE).to_vec();
        // A disk can be so fast that the look at the cache finds the very page that it has asked for.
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
            direct.between_writes(REGION_BYTES - 4096, 4096, || {
                scope.spawn(|| done.send(direct.try_write(0, &[pattern(LARGE)]).unwrap()));
                assert!(direct.try_write(REGION_BYTES, &[pattern(LARGE)]).unwrap());
                // The pause only gives a write that does not wait the time to show.
                assert!(written.recv_timeout(Duration::from_millis(200)).is_err());
            });
            assert!(written.recv().unwrap());
        });
    }
}
