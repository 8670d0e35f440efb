//! Newtypes for every id, epoch, sequence number, offset and count, so that no signature takes two bare `u64`s.
//!
//! The ids of cluster objects are assigned by the MDM's Raft group and never reused. All numbers are encoded as
//! little-endian integers in frames (see `codec`) and as plain integers in protobuf.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($raw:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $raw);

        impl $name {
            /// Returns the raw number, for encoding or display.
            pub const fn get(self) -> $raw {
                self.0
            }

            /// The id or count after this one.
            ///
            /// # Panics
            /// On overflow, which cannot happen in practice: 2^64 nanoseconds are 584 years, and cluster limits bound
            /// 32-bit ids.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0.checked_add(1).expect("an id space is never exhausted"))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }

        impl From<$raw> for $name {
            fn from(raw: $raw) -> Self {
                Self(raw)
            }
        }
    };
}

id!(/// A member of the MDM Raft group. Never reused, not even after the member is removed.
    MdmId(u64));
id!(/// A machine. It is random, so that a restored cluster cannot give it to another.
    NodeId(u64));
id!(/// A protection domain.
    DomainId(u32));
id!(/// A storage pool.
    PoolId(u32));
id!(/// A fault set: SDSs that fail together.
    FaultSetId(u32));
id!(/// A storage data server.
    SdsId(u32));
id!(/// A device of an SDS.
    DeviceId(u32));
id!(/// A storage data client.
    SdcId(u32));
id!(/// A volume.
    VolumeId(u64));
id!(/// A tree of volumes that share chunks (a volume and its snapshots). Placement hashes this, so clones stay where
    /// their origin is. Without snapshots it equals the volume id.
    VtreeId(u64));
id!(/// A layer of a volume tree: the blocks written between two snapshots. 0 is the base layer.
    LayerId(u32));
id!(/// A placement group's number inside its pool.
    PgIndex(u32));
id!(/// The version of a placement group's configuration, as in PacificA; grows by one with every change.
    Epoch(u64));
id!(/// The sequence number of a write in its placement group. Continues across epochs (S1).
    Sequence(u64));
id!(/// The incarnation of a device: incremented and synced to disk each time the device is opened (S2).
    Incarnation(u64));
id!(/// Identifies one part of a write across retries; unique per (SDC, volume), also across SDC restarts (S7).
    OperationId(u64));
id!(/// Changes when a PG opens an epoch in which no member has kept its unflushed writes in memory (S14).
    VolatilityId(u64));
id!(/// The number of a 1 MiB chunk in its volume.
    ChunkIndex(u64));
id!(/// Incremented to revoke all tokens issued so far for a volume (S20).
    VolumeEpoch(u64));
id!(/// A version of the cluster map: the Raft log index of the command that produced it.
    Revision(u64));
id!(/// An IO token.
    TokenId(u64));
id!(/// A generation of the cluster secret.
    KeyId(u32));
id!(/// An exactly-once session of a client with the MDM (S17).
    ClientId(u64));
id!(/// The number of a mutating request inside its exactly-once session.
    ClientSequence(u64));
id!(/// Milliseconds of log time: the leader's monotonic time, carried on from the last log entry (S17, S20).
    LogTime(u64));
id!(/// Incremented by a restore from backup; components refuse a lower generation (S19).
    ClusterGeneration(u64));
id!(/// A session of an SDC for one volume on one data-plane connection.
    SessionId(u32));
id!(/// A byte offset in a volume.
    ByteOffset(u64));
id!(/// A number of bytes.
    ByteCount(u64));

impl NodeId {
    /// Returns the id as users see it.
    pub fn to_hex(self) -> String {
        format!("{:016x}", self.0)
    }
}

macro_rules! uuid_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub uuid::Uuid);

        impl $name {
            /// Returns the 16 bytes as stored in a header on disk or on the wire.
            pub const fn as_bytes(&self) -> &[u8; 16] {
                self.0.as_bytes()
            }

            /// From the 16 bytes of a header.
            pub const fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(uuid::Uuid::from_bytes(bytes))
            }

            /// From the bytes of a protobuf field.
            ///
            /// # Errors
            /// If `bytes` is not exactly 16 bytes long.
            pub fn from_slice(bytes: &[u8]) -> Result<Self, BadUuid> {
                uuid::Uuid::from_slice(bytes).map(Self).map_err(|_| BadUuid { length: bytes.len() })
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }
    };
}

/// A uuid field that is not 16 bytes long.
#[derive(Debug, thiserror::Error)]
#[error("a uuid has 16 bytes, this field has {length}")]
pub struct BadUuid {
    /// The actual length of a uuid field that should have 16 bytes.
    pub length: usize,
}

uuid_id!(/// One cluster; made at bootstrap, checked on every connection and at every open of a store.
    ClusterId);
uuid_id!(/// One MDM store directory; a lost and recreated one has another uuid and may not vote under its old id (S18).
    StoreUuid);
uuid_id!(/// One SDS device as formatted.
    DeviceUuid);
uuid_id!(/// One run of a process; distinguishes a restarted or cloned process from the original (S9).
    ProcessId);

/// A placement group: its pool and its number there.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct PgId {
    /// The pool that the placement group belongs to.
    pub pool: PoolId,
    /// The placement group's index within its pool, below the pool's PG count.
    pub index: PgIndex,
}

impl fmt::Display for PgId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.pool, self.index)
    }
}

/// Identifies a chunk on its replicas: tree, layer and chunk index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct ChunkId {
    /// The snapshot tree: a volume with its snapshots and clones.
    pub vtree: VtreeId,
    /// The layer inside the snapshot tree. Each snapshot closes one layer and starts another.
    pub layer: LayerId,
    /// The index of the 1 MiB chunk within the volume.
    pub index: ChunkIndex,
}

impl fmt::Display for ChunkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.vtree, self.layer, self.index)
    }
}

/// The (epoch, sequence) of a write; a chunk's version is that of its last write. Ordered by epoch, then sequence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Version {
    /// The PG configuration epoch in which the primary ordered the write.
    pub epoch: Epoch,
    /// The write's sequence number in its placement group.
    pub sequence: Sequence,
}

impl Version {
    /// Lower than the version of every write.
    pub const ZERO: Self = Self { epoch: Epoch(0), sequence: Sequence(0) };
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({}, {})", self.epoch, self.sequence)
    }
}

/// One incarnation of a replica: an element of a PG's in-sync set (safety rule S2).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Member {
    /// The device that holds this replica of a placement group.
    pub device: DeviceId,
    /// The server whose device holds this replica of a placement group.
    pub sds: SdsId,
    /// The incarnation of the device for which the replica is in sync. It increases each time that the device is
    /// opened.
    pub incarnation: Incarnation,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sds {} device {} incarnation {}", self.sds, self.device, self.incarnation)
    }
}

/// Orders the IO sessions of one SDC for one volume (safety rule S9): by boot counter, then by counter. `process`
/// distinguishes equal generations of different processes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Generation {
    /// Boot counter of the SDC, synced before its first IO.
    pub boot: u64,
    /// Counts the IO sessions opened by the client process.
    pub counter: u64,
    /// Random id of the client process that opened the IO session.
    pub process: ProcessId,
}

impl Generation {
    /// Returns the sort key of the generation. It excludes `process`, which only distinguishes cloned SDCs.
    pub const fn order(&self) -> (u64, u64) {
        (self.boot, self.counter)
    }
}
