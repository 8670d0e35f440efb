//! Volumes and their mappings to clients.

pub use pflex_base::map::Access;
use pflex_base::map::MappingIdentity;
pub use pflex_proto::auth::io_token::TokenMode;
use pflex_proto::ids::{ByteCount, LayerId, LogTime, PoolId, SdcId, VolumeEpoch, VolumeId, VtreeId};

use super::{BarrierId, PolicyId, Tick};

/// Protects a snapshot from deletion until a deadline. Log time may jump by 30 days and a wall clock can be set, so
/// both clocks must have passed the deadline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Protection {
    /// The end of the snapshot's deletion protection, in log time.
    pub until: LogTime,
    /// The end of the snapshot's deletion protection, by the wall clock of the leader that proposes the deletion.
    pub until_wall_ms: u64,
}

impl Protection {
    /// Returns whether the snapshot's deletion protection is still in effect.
    pub const fn is_in_effect(&self, now: LogTime, wall_ms: u64) -> bool {
        now.get() < self.until.get() || wall_ms < self.until_wall_ms
    }
}

/// A volume. Snapshots and clones are volumes, too.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Volume {
    /// The volume's id.
    pub id: VolumeId,
    /// The volume's unique name; `VOLUME@NAME` for a snapshot.
    pub name: String,
    /// The pool that stores the volume's chunks.
    pub pool: PoolId,
    /// The volume's size, a multiple of 4 KiB.
    pub size: ByteCount,
    /// The volume tree (a volume with its snapshots and clones). Its id is hashed to place chunks.
    pub vtree: VtreeId,
    /// The layer that the volume was created with. Client requests name this layer; clients never see head layers.
    pub layer: LayerId,
    /// The layer that the volume writes, or reads if it is read-only. It never decreases (layer rule L5).
    pub head: LayerId,
    /// The volume's epoch, raised to revoke every IO token issued before (safety rule S20).
    pub epoch: VolumeEpoch,
    /// Whether an IO token for the volume is valid until it expires, or for a single request.
    pub token_mode: TokenMode,
    /// When the volume was created, by the proposing MDM's wall clock, for display.
    pub created_wall_ms: u64,
    /// Whether the volume's data was found after a restore from backup.
    pub data: VolumeData,
    /// The data encryption key, wrapped with a key that only clients have; empty if the volume is not encrypted.
    pub wrapped_key: Vec<u8>,
    /// The volume is a read-only snapshot: its head is a closed layer.
    pub frozen: bool,
    /// This snapshot or staging volume may have changed: its replicas were made equal, or its pool lost data. No layer
    /// shows that, so no transfer may build on the volume, or on an earlier copy of it (safety rule S43).
    pub is_rewritten: bool,
    /// For a snapshot: the source volume, which may have been deleted.
    pub snapshot_of: Option<VolumeId>,
    /// The open snapshot barrier that the volume is part of, if any.
    pub barrier: Option<BarrierId>,
    /// The snapshot barrier that created this volume. All volumes from one barrier are mutually consistent.
    pub created_by_barrier: Option<BarrierId>,
    /// The snapshot schedule that this volume is assigned to.
    pub policy: Option<PolicyId>,
    /// For a scheduled snapshot: the run of the schedule that took it.
    pub tick: Option<Tick>,
    /// The snapshot's protection from deletion until a deadline, if any.
    pub protected: Option<Protection>,
    /// The project that owns the volume; empty if none does. Snapshots and clones inherit it.
    pub project: String,
}

impl Volume {
    /// Returns whether this is a snapshot or staging volume of a backup or replication, which users do not see.
    pub fn is_internal(&self) -> bool {
        pflex_proto::internal_volume::is_internal(&self.name)
    }

    /// Returns a number that two snapshots share if a copy of one, with the changes between them, equals the other.
    pub const fn lineage(&self) -> u64 {
        // No tree has such an id.
        if self.is_rewritten { !self.id.get() } else { self.vtree.get() }
    }

    /// Returns whether this is the read-only copy of a peer's volume. Unlike a snapshot's, its content advances.
    pub fn is_standby(&self) -> bool {
        self.frozen && self.snapshot_of.is_none() && !self.is_internal()
    }

    /// Returns the bytes provisioned for this volume; 0 for a read-only snapshot, which cannot grow.
    pub const fn provisioned_bytes(&self) -> u64 {
        if self.frozen { 0 } else { self.size.get() }
    }

    /// Returns what counts against the project's quota, apart from what `kept_bytes` adds for standbys and copies.
    pub fn quota_bytes(&self) -> u64 {
        if self.snapshot_of.is_some() && self.is_internal() { 0 } else { self.provisioned_bytes() }
    }

    /// Returns whether `now` differs only in the `data` field, a change that does not affect IO.
    pub fn differs_in_data_only(&self, now: &Self) -> bool {
        self.data != now.data && Self { data: now.data, ..self.clone() } == *now
    }
}

/// Whether any device has data for a volume restored from a backup (safety rule S19). A volume that was deleted after
/// the backup reappears and reads as zeros, and its owner must be warned.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum VolumeData {
    /// There is no indication that a restore from backup left the volume without its data.
    #[default]
    Presumed,
    /// The recovery from a backup is in progress, and no device has reported data for the volume yet.
    Sought,
    /// After the restore from backup, no reporting device had data for the volume, and it has not been mapped since.
    Missing,
}

/// An SDC's access to a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mapping {
    /// The volume that is mapped to the client.
    pub volume: VolumeId,
    /// The client that the volume is mapped to.
    pub sdc: SdcId,
    /// Whether the volume mapping allows only reads, or writes too.
    pub access: Access,
    /// The volume mapping's limit in IOs per second; 0 is no limit.
    pub iops_limit: u64,
    /// The volume mapping's limit in bytes per second; 0 is no limit.
    pub bandwidth_limit: u64,
    /// Tells this mapping from earlier ones of the same volume and client.
    pub identity: MappingIdentity,
}
