//! The store's errors: opening, changing, reading, and fatal IO failures (poisoning).

use std::{io, path::PathBuf, sync::Arc};

use pflex_checksum::Checksum;
use pflex_common::{display::size::format_size, rocksdb_wal_checks::WalError};
use pflex_erasure::StripeId;
use pflex_proto::{
    codec::CodecError,
    ids::{ChunkId, ClusterId, DeviceId, DeviceUuid, PgId, SdsId, Version},
};

use super::superblock::Superblock;
use crate::device::DeviceError;

/// Why a device could not be opened or formatted. The device is left untouched.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// An operation on a device's file failed while the device was being opened or formatted.
    #[error("cannot {action} {path}")]
    File {
        /// The file operation that failed while opening or formatting the device.
        action: &'static str,
        /// The file that could not be accessed while opening or formatting the device.
        path: PathBuf,
        /// The operating system's error for the file operation that failed while opening or formatting the device.
        source: io::Error,
    },
    /// The path names a disk or is a symbolic link, and the disk is absent. It may still appear.
    #[error("the disk is missing; attach it, or correct `path` in its `[[device]]` entry")]
    Missing,
    /// The path leads to an attached volume. The disk may still appear under that name.
    #[error("it is an attached volume, not a disk; attach the disk, or correct `path` in its `[[device]]` entry")]
    AttachedVolume,
    /// The device is in use by another process or by the kernel.
    #[error(
        "{path} is in use by another process, a mounted file system or a volume manager; `lsblk` and `fuser` show which"
    )]
    Busy {
        /// The path of the device that another process or the kernel is using.
        path: PathBuf,
    },
    /// The device cannot be opened because it has no superblock.
    #[error("not a pflex device: no superblock found")]
    NotFormatted,
    /// The path leads to a blank disk, in place of the one that its entry has had in service.
    #[error(
        "the disk that was here is missing, and the blank one in its place is not formatted; attach the former, or run \
             `pflex setup add-disk` to use the blank one"
    )]
    Replaced,
    /// The device has a superblock, so formatting would destroy data.
    #[error("the device is already formatted for cluster {cluster}")]
    AlreadyFormatted {
        /// The cluster that owns the device which was about to be formatted again.
        cluster: ClusterId,
    },
    /// The device's superblock names a different cluster than that of the server opening it.
    #[error("the device belongs to cluster {found}, not to {expected}")]
    OtherCluster {
        /// The foreign cluster's id, found in the superblock of the device being opened.
        found: ClusterId,
        /// The id of this server's cluster, which the device's superblock does not match.
        expected: ClusterId,
    },
    /// The device belongs to another server, and this one may not or cannot take it over.
    #[error(
        "the device belongs to server {found}, but this is server {expected}; attach it there, and either \
             convert it so that it can move (`pflex device convert`), or drain and remove it before you reuse it"
    )]
    OtherServer {
        /// The id of the other server that the device belongs to, according to its superblock.
        found: SdsId,
        /// The id of the server that tried to open the device.
        expected: SdsId,
    },
    /// The device is self-contained, and stays another server's until the MDM hands it over (safety rule S37).
    #[error("{what}")]
    Foreign {
        /// The superblock of the device, which has not been opened.
        superblock: Box<Superblock>,
        /// Why it has not been handed over, and the remedy.
        what: String,
    },
    /// The device's files or metadata are missing, incomplete or stale, so acknowledged writes are absent. Those writes
    /// may exist nowhere else, or may return once the right directory is mounted. So the device is reinitialised only
    /// on the caller's request ([`IfIncomplete::Reinitialize`](super::IfIncomplete)).
    #[error("{what}")]
    Incomplete {
        /// The newest valid superblock of the device that lacks acknowledged data; it identifies the device.
        superblock: Box<Superblock>,
        /// Which of the device's data is missing, where, and what would bring it back.
        what: String,
    },
    /// The MDM has no record of the device or its data.
    #[error(
        "device {device} is not part of this cluster any more; remove it from the configuration. If it was \
             removed on purpose, wipe it to use it again; if the MDMs have lost their state, rebuild it with `pflex \
             cluster restore --from-servers`"
    )]
    Removed {
        /// The id, from its superblock, of the device that is no longer part of the cluster.
        device: DeviceId,
    },
    /// The device cannot be formatted or opened until a precondition is met.
    #[error("{what}")]
    NotReady {
        /// The unmet precondition for using the device, as text for the operator.
        what: String,
    },
    /// Formatting was refused because the backing storage may be thinly provisioned.
    #[error("not formatted because {risk}, or set `allow_thin = true` in its `[[device]]` entry")]
    Thin {
        /// Why the space of the device to be formatted is not guaranteed: thin provisioning or copy-on-write.
        risk: crate::device::detect_thin_provisioning::SpaceRisk,
    },
    /// The device was written by a later release, in a format that this one cannot read.
    #[error("the device has format {found}, but this release supports up to {known}; upgrade pflex on this server")]
    NewerFormat {
        /// The on-disk format version in the device's superblock, which is too new for this release.
        found: u32,
        /// The newest on-disk format version that this release reads.
        known: u32,
    },
    /// A superblock exists, but its copies are invalid or contradict each other.
    #[error("the superblock is damaged: {reason}")]
    Damaged {
        /// Describes the damage to the superblock.
        reason: String,
    },
    /// A valid superblock copy was written for another offset, so it belongs to another device.
    #[error("the superblock copy at offset {at} was written for offset {own}, so it belongs to another device")]
    Misplaced {
        /// The device offset at which the misplaced superblock copy was found.
        at: u64,
        /// The offset that the superblock copy records as its own.
        own: u64,
    },
    /// The disk or file is smaller than its superblock says.
    #[error(
        "the disk has shrunk to {}, and lacks the last {} of its device; restore its former size and content, or \
         replace it",
        format_size(*bytes),
        format_size(needed.saturating_sub(*bytes))
    )]
    Shrunk {
        /// The size in bytes that the disk has now.
        bytes: u64,
        /// The size in bytes that its device takes.
        needed: u64,
    },
    /// The device is smaller than the minimum size, or than the layout that it is to be formatted with.
    #[error("the device is too small: it has {} and needs {}", format_size(*bytes), format_size(*needed))]
    TooSmall {
        /// The actual size in bytes of the device that is too small.
        bytes: u64,
        /// The size in bytes that the undersized device would need.
        needed: u64,
    },
    /// Journal records or metadata rows violate an invariant.
    #[error("the store's metadata is inconsistent: {reason}")]
    Inconsistent {
        /// Describes the invariant that the device's journal records or metadata rows violate.
        reason: String,
    },
    /// A journal record or metadata row does not decode.
    #[error("cannot decode a {what}")]
    Codec {
        /// The kind of journal record or metadata row that does not decode.
        what: &'static str,
        /// Why the journal record or metadata row does not decode.
        source: CodecError,
    },
    /// Disk IO failed while the device was being opened or formatted.
    #[error("the device failed while it was being opened")]
    Device(#[from] DeviceError),
    /// The device's metadata database failed.
    #[error(transparent)]
    Meta(#[from] MetaError),
}

/// An error of a metadata database: a device's own, or `sds_local.db`.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the local metadata store failed: {message}")]
pub struct MetaError {
    /// The error message of the server's metadata database.
    pub message: String,
}

impl From<WalError> for MetaError {
    fn from(error: WalError) -> Self {
        let message = match error {
            WalError::Damaged { .. } => {
                format!(
                    "{error}; if other servers have complete replicas, move sds_local.db aside: the devices \
                         that need it then rejoin empty"
                )
            }
            WalError::Io { ref source, .. } => format!("{error}: {source}"),
            WalError::Mark(ref source) => format!("{source}: {}", source.io()),
        };
        Self { message }
    }
}

/// Why a chunk's row is not available.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RowError {
    /// The row is damaged or unreadable. The device's other chunks are unaffected.
    #[error("the metadata of chunk {chunk} is unreadable")]
    Damaged {
        /// The chunk that the row describes.
        chunk: ChunkId,
    },
    /// A fatal IO error has taken the device out of service.
    #[error("the device is down after an IO error")]
    Poisoned(#[from] Poison),
}

impl From<RowError> for ApplyError {
    fn from(error: RowError) -> Self {
        match error {
            RowError::Damaged { chunk } => Self::WrongState { chunk, needs: "readable" },
            RowError::Poisoned(poison) => Self::Poisoned(poison),
        }
    }
}

impl From<RowError> for ReadError {
    fn from(error: RowError) -> Self {
        match error {
            RowError::Damaged { chunk } => Self::Damaged { chunk },
            RowError::Poisoned(poison) => Self::Poisoned(poison),
        }
    }
}

/// Why a device's store refused a write or another change. The store is unchanged.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ApplyError {
    /// The device has no free unit (1 MiB extent) for another chunk (safety rule S4).
    #[error("no space for another chunk on device {device}")]
    NoSpace {
        /// The device that has no space for the write.
        device: DeviceUuid,
    },
    /// A write must have a higher version than the chunk (safety rule S4).
    #[error("the write's version {offered} is not newer than version {present} of chunk {chunk}")]
    StaleVersion {
        /// The chunk for which a write with an outdated version was refused.
        chunk: ChunkId,
        /// The chunk's current version, which the refused write does not exceed.
        present: Version,
        /// The refused write's version, which is not higher than the chunk's.
        offered: Version,
    },
    /// The chunk is in the wrong state for the change: client writes need a synced chunk, resync writes an unsynced
    /// one, and repairs the version at which their data was read.
    #[error("chunk {chunk} is in the wrong state for this change: it must be {needs}")]
    WrongState {
        /// The chunk whose sync state does not allow the requested change.
        chunk: ChunkId,
        /// The state that the chunk must be in for this change.
        needs: &'static str,
    },
    /// The change names a different PG than the chunk belongs to.
    #[error("chunk {chunk} is in placement group {present}, not in {offered}")]
    WrongPg {
        /// The chunk for which the refused change named the wrong PG.
        chunk: ChunkId,
        /// The PG that the chunk really belongs to, unlike the one that the refused change named.
        present: PgId,
        /// The PG that the refused change named, which is not the chunk's.
        offered: PgId,
    },
    /// The data or checksums of a run of blocks do not match its block count.
    #[error("the data or checksums for chunk {chunk} do not match the block count")]
    BadRun {
        /// The chunk addressed by the write whose data or checksums do not match its block count.
        chunk: ChunkId,
    },
    /// A shard does not match the digest in its header (E10), or the device has another shard of that stripe.
    #[error("the shard does not match stripe {id} of chunk {chunk}")]
    BadShard {
        /// The chunk that the stripe belongs to.
        chunk: ChunkId,
        /// The stripe.
        id: StripeId,
    },
    /// The row of a shard stack is damaged or unreadable.
    #[error("the metadata of shard stack {stack} is unreadable")]
    DamagedShards {
        /// The shard stack.
        stack: ChunkId,
    },
    /// Only a self-contained device stores coded blocks and shards.
    #[error("device {device} has the old layout, which cannot store erasure-coded data; run `pflex device convert`")]
    NotSelfContained {
        /// The device whose metadata is in `sds_local.db`.
        device: DeviceUuid,
    },
    /// The change is refused because the device is removing its replica of the placement group.
    #[error("placement group {pg} is being dropped from this device")]
    Dropping {
        /// The placement group that refuses changes because its replica is being removed.
        pg: PgId,
    },
    /// The change does not fit into one journal write (group commit).
    #[error("a change of {bytes} bytes exceeds the journal group limit of {limit} bytes")]
    TooLarge {
        /// The encoded size of the change that does not fit into one journal write.
        bytes: usize,
        /// The maximum encoded size of a change that fits into one journal write.
        limit: usize,
    },
    /// The change is refused because a fatal IO error has taken the device out of service.
    #[error("the device is down after an IO error")]
    Poisoned(#[from] Poison),
}

/// Why a read from a device's store failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    /// The bytes on disk are not those that were written. They are never returned.
    #[error("block {block} of chunk {chunk} is corrupt: it does not match its checksum {expected:?}")]
    Corrupt {
        /// The chunk in which a block failed its checksum on read.
        chunk: ChunkId,
        /// The index, within its chunk, of the block that failed its checksum on read.
        block: u16,
        /// The checksum that was stored when the now corrupt block was written.
        expected: Checksum,
    },
    /// The chunk's row is damaged or unreadable.
    #[error("the metadata of chunk {chunk} is unreadable")]
    Damaged {
        /// The chunk that the row describes.
        chunk: ChunkId,
    },
    /// A block is in a stripe, and its bytes were not supplied (E11). The replica is not at fault.
    #[error("block {block} of chunk {chunk} is erasure-coded and was not fetched from its stripe")]
    Coded {
        /// The chunk that was read.
        chunk: ChunkId,
        /// One of the coded blocks.
        block: u16,
    },
    /// The device lacks a shard, or the shard lacks the requested offsets.
    #[error("the device does not have these blocks of stripe {id} of chunk {chunk}")]
    NoShard {
        /// The chunk that the stripe belongs to.
        chunk: ChunkId,
        /// The stripe.
        id: StripeId,
    },
    /// The disk returned an IO error for the read.
    #[error("chunk {chunk} cannot be read")]
    Device {
        /// The chunk that the disk failed to read.
        chunk: ChunkId,
        /// The disk's IO error for the failed read.
        source: DeviceError,
    },
    /// The read is refused because a fatal IO error has taken the device out of service.
    #[error("the device is down after an IO error")]
    Poisoned(#[from] Poison),
}

/// A write, flush or metadata commit failed. The durable state is unknown, so the store stops and never retries.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{during} failed; the device is down until it is reopened")]
pub struct Poison {
    /// The store operation whose failure took the device out of service.
    pub during: &'static str,
    /// The error that took the device out of service.
    #[source]
    pub cause: Arc<dyn std::error::Error + Send + Sync>,
}
