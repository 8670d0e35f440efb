//! Reuses the aligned buffers of small reads.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

use crate::device::{
    ALIGNMENT,
    aligned_buffer::{align, aligned_capacity},
};

/// Reads of more blocks get a buffer of their own, which costs little beside their data.
const MAX_BLOCKS: usize = 4;
/// The buffers kept of each size: as many as one turn of the event loop may fill. All sizes together take 3.5 MiB.
const MAX_BUFFERS: usize = 64;

/// For each number of blocks, the emptied handles of buffers whose data was handed out, oldest first. One is reusable
/// once its data is dropped.
#[derive(Debug, Default)]
pub(super) struct Buffers([VecDeque<BytesMut>; MAX_BLOCKS + 1]);

impl Buffers {
    /// Returns an empty buffer with aligned room for `length` bytes.
    pub(super) fn take(&mut self, length: usize) -> BytesMut {
        let pool = self.0.get_mut(length / ALIGNMENT);
        let is_free = |buffer: &mut BytesMut| buffer.try_reclaim(length + ALIGNMENT);
        let Some(mut buffer) = pool.and_then(|pool| pool.pop_front_if(is_free)) else {
            return aligned_capacity(length);
        };
        align(&mut buffer);
        buffer
    }

    /// Returns the data of a filled buffer, and keeps the buffer for reuse.
    pub(super) fn share(&mut self, mut buffer: BytesMut) -> Bytes {
        let data = buffer.split().freeze();
        if let Some(pool) = self.0.get_mut(data.len() / ALIGNMENT) {
            // This also ends the wait for an oldest buffer whose data is kept for long.
            if pool.len() == MAX_BUFFERS {
                pool.pop_front();
            }
            pool.push_back(buffer);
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
}
