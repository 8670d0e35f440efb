//! Version 1 of the repository format, as pure encoding and decoding. `docs/dev/backup-format.md` specifies it.

pub(crate) mod descriptor;
pub(crate) mod encryption;
pub(crate) mod envelope;
pub(crate) mod frame;
pub(crate) mod names;
pub(crate) mod pack_set;
pub(crate) mod page;
pub(crate) mod records;

pub(crate) const VERSION: u8 = 1;
/// The granularity of backups. Volume sizes are multiples of it.
pub const BLOCK_BYTES: u64 = 4096;
/// The most volume data in one frame.
pub(crate) const FRAME_BLOCKS: u32 = 256;
pub(crate) const FRAME_BYTES: u64 = FRAME_BLOCKS as u64 * BLOCK_BYTES;
/// The range of a volume that one page of its index covers.
pub(crate) const PAGE_BLOCKS: u32 = 1 << 18;
pub(crate) const PAGE_BYTES: u64 = PAGE_BLOCKS as u64 * BLOCK_BYTES;
/// Bounds the memory for any frame. The largest is a volume index, with up to 4 MiB per TiB.
pub(crate) const MAX_FRAME_BYTES: u32 = 1 << 30;
