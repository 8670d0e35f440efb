//! A byte buffer aligned to 4 KiB, as direct IO requires. To avoid `unsafe`, it allocates 4 KiB extra and starts at the
//! first aligned byte.

use std::fmt;

use bytes::{Buf as _, BytesMut};

use super::ALIGNMENT;

/// Returns an empty buffer with aligned room for a direct read of `length` bytes.
pub(super) fn aligned_capacity(length: usize) -> BytesMut {
    let mut buffer = BytesMut::with_capacity(length + ALIGNMENT);
    let padding = buffer.as_ptr().align_offset(ALIGNMENT);
    buffer.resize(padding, 0);
    buffer.advance(padding);
    buffer
}

/// A zero-padded byte buffer of fixed capacity, aligned to 4 KiB for direct IO.
pub struct AlignedBuffer {
    /// Never reallocated after `with_capacity`, so that `start` stays aligned. Memory is not cleared before it is
    /// filled.
    storage: Vec<u8>,
    start: usize,
}

impl AlignedBuffer {
    /// Creates an empty buffer for `capacity` bytes, rounded up to whole blocks.
    pub fn with_capacity(capacity: usize) -> Self {
        let mut storage: Vec<u8> = Vec::with_capacity(capacity.next_multiple_of(ALIGNMENT) + ALIGNMENT);
        let start = storage.as_ptr().align_offset(ALIGNMENT);
        assert!(start < ALIGNMENT, "bytes can always be aligned");
        storage.resize(start, 0);
        Self { storage, start }
    }

    /// Returns a copy of `bytes`, padded with zeros to whole blocks.
    pub fn padded(bytes: &[u8]) -> Self {
        let mut buffer = Self::with_capacity(bytes.len());
        buffer.extend(bytes);
        buffer.pad();
        buffer
    }

    /// Appends `bytes`.
    ///
    /// # Panics
    /// If the capacity is exceeded; the caller must size the buffer in advance.
    pub fn extend(&mut self, bytes: &[u8]) {
        assert!(bytes.len() <= self.storage.capacity() - self.storage.len(), "the write fits the buffer's capacity");
        self.storage.extend_from_slice(bytes);
    }

    /// Pads the direct IO buffer with zeros up to the next 4 KiB boundary.
    pub fn pad(&mut self) {
        self.storage.resize(self.start + self.len().next_multiple_of(ALIGNMENT), 0);
    }

    /// Returns the length in bytes of the direct IO buffer's contents.
    pub const fn len(&self) -> usize {
        self.storage.len() - self.start
    }

    /// Returns whether the direct IO buffer is empty.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the direct IO buffer's contents.
    pub fn as_slice(&self) -> &[u8] {
        &self.storage[self.start..]
    }

    /// Returns the direct IO buffer's contents mutably, for fields that are filled in last, such as checksums.
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        &mut self.storage[self.start..]
    }
}

impl fmt::Debug for AlignedBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AlignedBuffer({} bytes)", self.len())
    }
}
