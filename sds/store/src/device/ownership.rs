//! Stops the writes to a raw disk that another host has written to (safety rule S37). The exclusive claim does not
//! reach another host, and a server that is cut off or paused does not learn that its disk has moved.
//!
//! A new owner first changes some agreed blocks. The present owner compares one of them on the disk with what it has
//! read or written there, and may then write for [`LEASE`]. So an idle disk is not read, and no MDM is needed.
//!
//! **Invariant:** no write is started more than [`LEASE`] after the start of a read that found the block unchanged.

use std::{
    collections::VecDeque,
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use pflex_common::clock::MonotonicTime;

use super::{ALIGNMENT, file::read_direct};

/// How long one comparison allows writes. It costs a busy disk one small read in this time.
pub(crate) const LEASE: Duration = Duration::from_secs(2);

/// The evidence that a raw disk is still this process's.
pub(super) struct Ownership {
    /// A descriptor for direct and durable IO.
    disk: File,
    /// The first one that can be read is compared.
    blocks: Mutex<VecDeque<Block>>,
    /// In milliseconds since boot.
    lease_end_ms: AtomicU64,
}

struct Block {
    offset: u64,
    /// `None` if it could not be read, and has not been written since.
    content: Option<Vec<u8>>,
}

impl Ownership {
    /// Reads the blocks at these offsets.
    pub(super) fn new(disk: File, offsets: &[u64]) -> Self {
        let read = |&offset| Block { offset, content: read_direct(&disk, offset, ALIGNMENT).ok().map(Vec::from) };
        let blocks = Mutex::new(offsets.iter().map(read).collect());
        Self { disk, blocks, lease_end_ms: AtomicU64::new(0) }
    }

    /// Whether a write may start now. Does not block.
    pub(super) fn has_lease(&self) -> bool {
        now_ms() < self.lease_end_ms.load(Ordering::Relaxed)
    }

    /// Returns once a write may start. Fails if the disk was changed, or cannot be read.
    pub(super) fn confirm(&self) -> io::Result<()> {
        if self.has_lease() { Ok(()) } else { self.renew(&mut self.lock()) }
    }

    /// Writes durably, and keeps track of the compared blocks.
    pub(super) fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut blocks = self.lock();
        self.renew(&mut blocks)?;
        let Some(block) = blocks.iter_mut().find(|block| block.offset == offset) else {
            drop(blocks);
            return self.disk.write_all_at(data, offset);
        };
        // The lock is held, so that no comparison sees this write as another host's.
        self.disk.write_all_at(data, offset)?;
        block.content = data.get(..ALIGNMENT).map(Vec::from);
        Ok(())
    }

    fn renew(&self, blocks: &mut VecDeque<Block>) -> io::Result<()> {
        let mut failures = 0;
        // A read during which this process was paused has already expired.
        while !self.has_lease() {
            let started_ms = now_ms();
            match self.is_unchanged(&blocks[0]) {
                Ok(true) => self.lease_end_ms.store(started_ms + LEASE.as_millis() as u64, Ordering::Relaxed),
                Ok(false) => return Err(io::Error::other("another host or program has written to the disk")),
                Err(error) if failures + 1 == blocks.len() => return Err(error),
                Err(_) => {
                    // A bad sector is slow to read, so it is not tried first again.
                    failures += 1;
                    blocks.rotate_left(1);
                }
            }
        }
        Ok(())
    }

    fn is_unchanged(&self, block: &Block) -> io::Result<bool> {
        let known = block.content.as_ref().ok_or_else(|| io::Error::other("the superblock cannot be read"))?;
        Ok(read_direct(&self.disk, block.offset, ALIGNMENT)? == known[..])
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Block>> {
        self.blocks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn now_ms() -> u64 {
    MonotonicTime::now().since_boot().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 2 * ALIGNMENT as u64;

    fn expire(ownership: &Ownership) {
        ownership.lease_end_ms.store(0, Ordering::Relaxed);
    }

    #[test]
    fn own_writes_keep_the_disk_and_those_of_another_host_take_it() {
        let disk = tempfile::tempfile().unwrap();
        disk.set_len(2 * SECOND).unwrap();
        let ownership = Ownership::new(disk.try_clone().unwrap(), &[0, SECOND]);
        ownership.write(0, &[1; ALIGNMENT]).unwrap();
        expire(&ownership);
        ownership.confirm().unwrap();

        disk.write_all_at(&[2], 100).unwrap();
        expire(&ownership);
        assert!(ownership.confirm().is_err() && ownership.write(0, &[3; ALIGNMENT]).is_err());
        assert_eq!(read_direct(&disk, 99, 3).unwrap()[..], [1, 2, 1]);
    }

    #[test]
    fn an_unreadable_block_is_replaced_by_the_other_and_without_both_nothing_is_written() {
        let disk = tempfile::tempfile().unwrap();
        disk.set_len(2 * SECOND).unwrap();
        let ownership = Ownership::new(disk.try_clone().unwrap(), &[SECOND, 0]);
        disk.set_len(SECOND).unwrap();
        ownership.confirm().unwrap();

        disk.set_len(0).unwrap();
        expire(&ownership);
        assert!(ownership.confirm().is_err());
    }
}
