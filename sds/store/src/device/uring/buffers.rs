//! Reuses the aligned buffers of small reads.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use crate::device::{ALIGNMENT, aligned_buffer::aligned_capacity};

/// Reads of more blocks get a buffer of their own, which costs little beside their data.
const MAX_BLOCKS: usize = 4;
/// The buffers kept of each size: as many as one turn of the event loop may fill. All sizes together take 3.5 MiB.
const MAX_BUFFERS: usize = 64;

/// For each number of blocks, the data that was handed out, oldest first. A buffer is reusable once no one else has its
/// data.
#[derive(Debug, Default)]
pub(super) struct Buffers([VecDeque<Bytes>; MAX_BLOCKS + 1]);

impl Buffers {
    /// Returns a buffer with aligned room for `length` bytes. It may have the data of an earlier read, because clearing
    /// it would cost as much as a read from the page cache. So the caller must overwrite all that it shares.
    pub(super) fn take(&mut self, length: usize) -> BytesMut {
        let pool = self.0.get_mut(length / ALIGNMENT);
        let free = pool.and_then(|pool| pool.pop_front_if(|data| data.is_unique()));
        let fitting = free.and_then(|data| data.try_into_mut().ok()).filter(|buffer| buffer.capacity() >= length);
        fitting.unwrap_or_else(|| aligned_capacity(length))
    }

    /// Returns the data of a filled buffer, and keeps the buffer for reuse.
    pub(super) fn share(&mut self, mut buffer: BytesMut) -> Bytes {
        // Unlike a whole buffer, a part changes between `Bytes` and `BytesMut` without an allocation.
        let data = buffer.split().freeze();
        if let Some(pool) = self.0.get_mut(data.len() / ALIGNMENT) {
            // This also ends the wait for an oldest buffer whose data is kept for long.
            if pool.len() == MAX_BUFFERS {
                pool.pop_front();
            }
            pool.push_back(data.clone());
        }
        data
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_reused_only_after_its_data_is_dropped() {
        let mut buffers = Buffers::default();
        let mut read = |fill| {
            let mut buffer = buffers.take(ALIGNMENT);
            assert!(buffer.as_ptr().addr().is_multiple_of(ALIGNMENT) && buffer.capacity() >= ALIGNMENT);
            buffer.clear();
            buffer.resize(ALIGNMENT, fill);
            buffers.share(buffer)
        };
        let first = read(1);
        let kept = read(2);
        let address = first.as_ptr();
        drop(first);
        assert_eq!(read(3).as_ptr(), address);
        assert!(read(4).as_ptr() != kept.as_ptr() && kept == [2; ALIGNMENT][..]);
    }

    #[test]
    fn a_buffer_fits_whatever_length_its_last_read_had() {
        let mut buffers = Buffers::default();
        for length in [1, ALIGNMENT - 1, 7, ALIGNMENT, 2 * ALIGNMENT - 1, ALIGNMENT + 1, 2 * ALIGNMENT] {
            let mut buffer = buffers.take(length);
            assert!(buffer.as_ptr().addr().is_multiple_of(ALIGNMENT) && buffer.capacity() >= length, "{length}");
            buffer.resize(length, 0);
            buffers.share(buffer);
        }
    }
}
