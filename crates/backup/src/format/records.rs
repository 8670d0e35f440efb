//! The protobuf messages of the format. Fields may be added; numbers and meanings never change.

use pflex_proto::pb;
use prost::Message;

use super::{BLOCK_BYTES, names::PackId};

/// Describes a finished backup, and protects its packs from garbage collection.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Manifest {
    #[prost(message, required, tag = "1")]
    pub(crate) backup: pb::Backup,
    /// One for each of the backup's volumes, or one for the metadata.
    #[prost(message, repeated, tag = "2")]
    pub(crate) roots: Vec<Root>,
}

/// The entry to a volume's objects.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Root {
    /// Holds a [`VolumeIndex`].
    #[prost(message, required, tag = "1")]
    pub(crate) index: FrameRef,
    /// Every pack that the volume needs.
    #[prost(message, repeated, tag = "2")]
    pub(crate) packs: Vec<PackSeries>,
}

/// Some packs of one series.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct PackSeries {
    #[prost(string, tag = "1")]
    pub(crate) backup: String,
    #[prost(fixed64, tag = "2")]
    pub(crate) series: u64,
    /// Ascending pairs of the first and the last number.
    #[prost(uint32, repeated, tag = "3")]
    pub(crate) ranges: Vec<u32>,
}

/// The address and checksum of a frame.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct FrameRef {
    #[prost(fixed64, tag = "1")]
    pub(crate) series: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) pack: u32,
    #[prost(uint32, tag = "3")]
    pub(crate) offset: u32,
    /// Includes the authentication tag.
    #[prost(uint32, tag = "4")]
    pub(crate) stored_bytes: u32,
    #[prost(uint32, tag = "5")]
    pub(crate) raw_bytes: u32,
    /// Of the raw bytes, so that it also checks the decompression.
    #[prost(fixed32, tag = "6")]
    pub(crate) crc32c: u32,
    #[prost(bool, tag = "7")]
    pub(crate) compressed: bool,
    /// Absent if the frame is encrypted, or if a release up to 0.6.0 wrote this reference.
    #[prost(message, optional, tag = "8")]
    pub(crate) digest: Option<Digest>,
}

/// The first 16 bytes of the SHA-256 of a frame's raw bytes. The CRC misses the exchange of blocks that
/// end in their own CRC.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Digest {
    #[prost(fixed64, tag = "1")]
    pub(crate) first: u64,
    #[prost(fixed64, tag = "2")]
    pub(crate) second: u64,
}

impl FrameRef {
    pub(crate) fn pack_id(&self) -> PackId {
        PackId { series: self.series, number: self.pack }
    }

    pub(crate) fn end(&self) -> u64 {
        u64::from(self.offset) + u64::from(self.stored_bytes)
    }
}

/// The upper level of a volume's index.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct VolumeIndex {
    /// Ascending. Pages without data are left out.
    #[prost(message, repeated, tag = "1")]
    pub(crate) pages: Vec<PageRef>,
    /// Only writers need this. The index's own pack is not in it.
    #[prost(message, repeated, tag = "2")]
    pub(crate) usage: Vec<PackUsage>,
    /// The frames of a metadata backup, in order.
    #[prost(message, repeated, tag = "3")]
    pub(crate) stream: Vec<FrameRef>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct PageRef {
    #[prost(uint32, tag = "1")]
    pub(crate) number: u32,
    /// Holds a [`Page`].
    #[prost(message, required, tag = "2")]
    pub(crate) frame: FrameRef,
    /// How many blocks have data.
    #[prost(uint32, tag = "3")]
    pub(crate) blocks: u32,
}

impl PageRef {
    pub(crate) fn data_bytes(&self) -> u64 {
        u64::from(self.blocks) * BLOCK_BYTES
    }
}

/// How much of a pack a volume still uses.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct PackUsage {
    #[prost(fixed64, tag = "1")]
    pub(crate) series: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) pack: u32,
    #[prost(uint32, tag = "3")]
    pub(crate) stored_bytes: u32,
    #[prost(uint32, tag = "4")]
    pub(crate) raw_bytes: u32,
    /// The part of `raw_bytes` that is in use.
    #[prost(uint32, tag = "5")]
    pub(crate) live_bytes: u32,
    /// Only pages in this range refer to the pack.
    #[prost(uint32, tag = "6")]
    pub(crate) first_page: u32,
    #[prost(uint32, tag = "7")]
    pub(crate) last_page: u32,
    /// The frames are pages, not volume data.
    #[prost(bool, tag = "8")]
    pub(crate) holds_pages: bool,
}

impl PackUsage {
    pub(crate) fn pack_id(&self) -> PackId {
        PackId { series: self.series, number: self.pack }
    }
}

/// The lower level of a volume's index: the frames with the data of one GiB. No frame belongs to two pages.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Page {
    #[prost(message, repeated, tag = "1")]
    pub(crate) frames: Vec<PageFrame>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PageFrame {
    #[prost(message, required, tag = "1")]
    pub(crate) frame: FrameRef,
    /// Triples of the first block in the page, the first block in the frame, and the number of blocks.
    #[prost(uint32, repeated, tag = "2")]
    pub(crate) runs: Vec<u32>,
}

/// Announces an unfinished backup. It protects all packs under the backup's id, and those of its bases.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Marker {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) cluster_id: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub(crate) job_id: u64,
    #[prost(message, repeated, tag = "3")]
    pub(crate) base_packs: Vec<PackSeries>,
}

/// The uploaded part of an unfinished backup. Valid only while the marker of the same name exists.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Checkpoint {
    #[prost(message, repeated, tag = "1")]
    pub(crate) volumes: Vec<VolumeState>,
}

/// A volume that has its new content before `position`, and the base's from there on.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct VolumeState {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(uint64, tag = "2")]
    pub(crate) size_bytes: u64,
    /// Absent at the start of a full backup.
    #[prost(message, optional, tag = "3")]
    pub(crate) root: Option<Root>,
    /// In blocks.
    #[prost(uint64, tag = "4")]
    pub(crate) position: u64,
    #[prost(bool, tag = "5")]
    pub(crate) finished: bool,
    /// Empty in a full backup.
    #[prost(string, tag = "6")]
    pub(crate) base_backup: String,
    #[prost(string, tag = "7")]
    pub(crate) base_name: String,
    #[prost(uint64, tag = "8")]
    pub(crate) base_size_bytes: u64,
    #[prost(uint64, tag = "9")]
    pub(crate) read_bytes: u64,
    #[prost(uint64, tag = "10")]
    pub(crate) stored_bytes: u64,
    #[prost(uint64, tag = "11")]
    pub(crate) data_bytes: u64,
}
