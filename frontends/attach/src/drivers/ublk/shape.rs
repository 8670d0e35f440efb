//! The number and size of a ublk device's queues, and where the kernel keeps each request.
//!
//! A device keeps its shape for life, so a process that adopts one takes the shape from the kernel.

use std::io;

use pflex_common::attach::MAX_CONNECTIONS;
use pflex_proto::sizes_and_chunk_to_pg::CHUNK_SIZE;

use crate::drivers::relay::Layout;

/// A volume's chunk. No read or write crosses the boundary between two, so each is one request to the servers.
pub(super) const CHUNK_BYTES: usize = CHUNK_SIZE as usize;
/// The relay's buffer memory for each direction, which the queues divide: it is resident even if the device is idle.
const BUFFER_BYTES: usize = 512 << 10;

// From `linux/ublk_cmd.h`.
/// The size of `struct ublksrv_io_desc`.
pub(super) const DESCRIPTOR_BYTES: usize = 24;
const MAX_DEPTH: usize = 4096;
const DATA_START: u64 = 0x8000_0000;
const TAG_SHIFT: u32 = 25;
const QUEUE_SHIFT: u32 = 41;

/// The queues of a device. A request's tag here is `queue * depth` plus the kernel's tag in that queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shape {
    pub(super) queues: usize,
    pub(super) depth: usize,
    /// The longest read or write.
    pub(super) max_io_bytes: usize,
}

/// Returns the number of queues for a new device. Each is a connection to the SDC.
pub(super) fn queue_count(cores: usize, page_bytes: usize) -> usize {
    // Older kernels do not round `descriptor_offset` to pages. With 64 KiB pages the two agree only for three queues.
    cores.clamp(1, if page_bytes > 32 << 10 { 3 } else { MAX_CONNECTIONS })
}

/// Returns where a queue's descriptors are mapped from.
pub(super) const fn descriptor_offset(queue: usize, page_bytes: usize) -> u64 {
    (queue * (MAX_DEPTH * DESCRIPTOR_BYTES).next_multiple_of(page_bytes)) as u64
}

impl Shape {
    /// For a kernel without `USER_COPY`, where each tag needs a buffer. Release 0.4.0 gave it to every device.
    pub(super) const SMALL: Self = Self { queues: 1, depth: 64, max_io_bytes: 512 << 10 };

    pub(super) const fn new(queues: usize) -> Self {
        Self { queues, depth: 64, max_io_bytes: CHUNK_BYTES }
    }

    /// Checks what the kernel reports.
    pub(super) fn reported(queues: u16, depth: u16, max_io_bytes: u32) -> io::Result<Self> {
        let shape = Self { queues: queues.into(), depth: depth.into(), max_io_bytes: max_io_bytes as usize };
        if (1..=MAX_CONNECTIONS).contains(&shape.queues) && (1..=MAX_DEPTH).contains(&shape.depth) {
            return Ok(shape);
        }
        Err(io::Error::other(format!("this release cannot serve a ublk device with {queues} queues of {depth}")))
    }

    pub(super) const fn tags(self) -> usize {
        self.queues * self.depth
    }

    /// Returns a request's queue, and its tag in that queue.
    pub(super) const fn locate(self, tag: usize) -> (usize, usize) {
        (tag / self.depth, tag % self.depth)
    }

    /// Returns where byte `at` of a request's data is in the character device.
    pub(super) const fn data_position(self, tag: usize, at: usize) -> u64 {
        let (queue, tag) = self.locate(tag);
        DATA_START + ((queue as u64) << QUEUE_SHIFT) + ((tag as u64) << TAG_SHIFT) + at as u64
    }

    pub(super) const fn layout(self) -> Layout {
        Layout { queues: self.queues, depth: self.depth, buffer_bytes: BUFFER_BYTES / self.queues }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_follow_the_cores_up_to_a_bound_and_share_the_buffer_memory() {
        assert_eq!([1, 2, 3, 4, 128].map(|cores| queue_count(cores, 4096)), [1, 2, 3, 4, 4]);
        for queues in 1..=MAX_CONNECTIONS {
            assert!(Shape::new(queues).layout().buffer_bytes * queues <= Shape::SMALL.layout().buffer_bytes);
        }
    }

    #[test]
    fn old_and_new_kernels_find_each_queue_at_its_descriptor_offset() {
        for page_bytes in [4 << 10, 16 << 10, 64 << 10] {
            for queue in 0..queue_count(128, page_bytes) {
                let offset = descriptor_offset(queue, page_bytes) as usize;
                let strides = [96_usize << 10, (96_usize << 10).next_multiple_of(page_bytes)];
                assert_eq!((offset % page_bytes, strides.map(|stride| offset / stride)), (0, [queue; 2]));
            }
        }
    }

    #[test]
    fn a_device_of_release_0_4_0_keeps_its_shape_and_an_unknown_shape_is_refused() {
        assert_eq!(Shape::reported(1, 64, 512 << 10).unwrap(), Shape::SMALL);
        for (queues, depth) in [(0, 64), (5, 64), (1, 0)] {
            assert!(Shape::reported(queues, depth, 1 << 20).is_err());
        }
    }

    #[test]
    fn a_data_position_has_queue_tag_and_offset() {
        assert_eq!(Shape::new(4).locate(3 * 64 + 5), (3, 5));
        assert_eq!(Shape::new(4).data_position(3 * 64 + 5, 0x123), 0x0600_8a00_0123);
        assert_eq!(Shape::SMALL.data_position(63, 0), 0xfe00_0000);
    }
}
