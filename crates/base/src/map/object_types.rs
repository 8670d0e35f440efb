//! The objects of the cluster map, validated when they arrive from an MDM.

use pflex_proto::{
    auth::io_token::TokenMode,
    ids::{
        ByteCount, DeviceId, DeviceUuid, DomainId, FaultSetId, Incarnation, LayerId, NodeId, PgIndex, PoolId, SdcId,
        SdsId, VolumeEpoch, VolumeId, VtreeId,
    },
    pb,
    pg_config::MalformedMessage,
    rebuild_policy::RebuildPolicy,
};

use super::VolumeLayers;
use crate::endpoint::Endpoint;

/// A storage pool, as the cluster map describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PoolInfo {
    /// The storage pool's id in the cluster map.
    pub id: PoolId,
    /// The storage pool's name in the cluster map.
    pub name: String,
    /// The protection domain that the pool belongs to.
    pub domain: DomainId,
    /// How many replicas each chunk in the pool has.
    pub copies: u32,
    /// Writes wait in a PG with fewer in-sync replicas (safety rule S29). At least 1.
    pub min_in_sync: u32,
    /// The number of the pool's placement groups; a power of two.
    pub pg_count: u32,
    /// The number of placement groups that the pool was created with, before any PG split.
    pub first_pg_count: u32,
    /// Whether the pool's writes are acknowledged from memory, before they are durable.
    pub writeback: bool,
    /// PGs in which an operator is forcing a replica to become primary, each with that replica's device. No IO tokens
    /// are issued for the pool meanwhile, so that the old primary loses its clients (safety rule S12).
    pub frozen: Vec<(PgIndex, DeviceId)>,
    /// The pool's policy that limits the rate at which replicas are resynced.
    pub rebuild: RebuildPolicy,
    /// The scheme of a coded pool. It is not validated here, because a client can use a pool of any scheme.
    pub erasure: Option<pb::ErasureScheme>,
    /// How a coded pool compresses new stripes.
    pub compression: pb::Compression,
}

/// A storage server, as the cluster map describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SdsInfo {
    /// The storage server's id in the cluster map.
    pub id: SdsId,
    /// The storage server's name in the cluster map.
    pub name: String,
    /// The protection domain that the server belongs to.
    pub domain: DomainId,
    /// The server's fault set: the servers that may fail together with it.
    pub fault_set: FaultSetId,
    /// The server's node; 0 if the MDMs have not recorded it.
    pub node: NodeId,
    /// The server's data-plane address; `None` before its first registration.
    pub data: Option<Endpoint>,
    /// The server's control-plane address.
    pub control: Option<Endpoint>,
    /// The server's management-plane address.
    pub management: Option<Endpoint>,
    /// Whether the MDM considers the server up.
    pub alive: bool,
    /// The MDM leader has proof, not just a timeout, that the server's process has exited (safety rule S8).
    pub proven_dead: bool,
}

/// A storage device of a server, as the cluster map describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceInfo {
    /// The storage device's id in the cluster map.
    pub id: DeviceId,
    /// The server that has the device.
    pub sds: SdsId,
    /// The UUID assigned when the device was formatted.
    pub uuid: DeviceUuid,
    /// The device's incarnation, which increases with each open, as of its last registration.
    pub incarnation: Incarnation,
    /// The pool that the device belongs to, if any.
    pub pool: Option<PoolId>,
    /// The size of the device's data area.
    pub capacity: ByteCount,
    /// Whether the device is in service: open in its server's registered process, and not found down since.
    pub alive: bool,
}

/// A client host (SDC), as the cluster map describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SdcInfo {
    /// The client host's id in the cluster map.
    pub id: SdcId,
    /// The client host's name in the cluster map.
    pub name: String,
    /// Whether the client host is approved, and so may obtain the tokens that authorize volume IO.
    pub approved: bool,
    /// The client's management-plane address, if it has one.
    pub management: Option<Endpoint>,
    /// Set if the client is an NVMe host or gateway.
    pub nvme: Option<pb::NvmeRole>,
    /// The NSIDs of an NVMe host's volumes.
    pub namespaces: Vec<pb::NamespaceId>,
    /// The properties of an NVMe host, which servers keep for a restore of the MDMs.
    pub host: Option<pb::HostRecord>,
    /// Likewise the client's project; empty if it has none.
    pub project: String,
}

/// What a volume's mapping allows its client to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// The client may only read the volume that is mapped to it.
    ReadOnly,
    /// The client may read and write the volume that is mapped to it.
    ReadWrite,
}

/// The QoS limits on one client's IO to a volume that is mapped to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// The client's limit of operations per second on the volume; 0 means unlimited.
    pub iops: u64,
    /// The client's limit of bytes per second on the volume; 0 means unlimited.
    pub bandwidth: u64,
}

/// The mapping of a volume to one client (SDC), which lets that client use it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mapping {
    /// The client that the volume is mapped to.
    pub sdc: SdcId,
    /// Whether the client may write to the mapped volume or only read it.
    pub access: Access,
    /// The IOPS and bandwidth limits of the client on the mapped volume.
    pub limits: Limits,
    /// Tells this mapping from earlier ones of the same volume and client.
    pub identity: MappingIdentity,
}

/// Lets a client notice a revocation that was undone before the client learned of it.
///
/// Each revocation raises the volume's epoch, so access that is granted again has a higher value. Zero means "not
/// recorded". Only a restore of the MDMs lowers a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MappingIdentity {
    /// The volume's epoch when the mapping was made.
    pub mapped: VolumeEpoch,
    /// The volume's epoch when the mapping last changed from read-only to read-write.
    pub writable: VolumeEpoch,
}

impl MappingIdentity {
    /// Creates an identity from its stored or transmitted fields.
    pub const fn new(mapped_epoch: u64, writable_epoch: u64) -> Self {
        Self { mapped: VolumeEpoch(mapped_epoch), writable: VolumeEpoch(writable_epoch) }
    }
}

/// A volume, as the cluster map describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeInfo {
    /// The volume's id in the cluster map.
    pub id: VolumeId,
    /// The volume's name, which is also its NBD export name.
    pub name: String,
    /// The pool that stores the volume.
    pub pool: PoolId,
    /// The volume's size; a multiple of 4 KiB.
    pub size: ByteCount,
    /// The snapshot tree whose chunks the volume shares.
    pub vtree: VtreeId,
    /// The volume's first layer in its snapshot tree. Client requests keep naming it after snapshots are taken.
    pub layer: LayerId,
    /// The volume's position in its snapshot tree.
    pub layers: VolumeLayers,
    /// The volume's epoch, raised to revoke access: IO tokens of a lower epoch are invalid (safety rule S20).
    pub epoch: VolumeEpoch,
    /// Whether one IO token covers all of the volume's IO, or each operation needs its own.
    pub token_mode: TokenMode,
    /// The volume's mappings to clients.
    pub mappings: Vec<Mapping>,
    /// The data encryption key, wrapped by a key that only clients hold; empty if the volume is unencrypted.
    pub wrapped_key: Vec<u8>,
    /// When the volume was created, by the wall clock.
    pub created_at_ms: u64,
    /// The volume's project, which servers keep for a restore of the MDMs; empty if it has none.
    pub project: String,
}

impl VolumeInfo {
    /// Returns this volume's mapping to the client `sdc`, if any.
    pub fn mapping(&self, sdc: SdcId) -> Option<&Mapping> {
        self.mappings.iter().find(|mapping| mapping.sdc == sdc)
    }
}

impl TryFrom<pb::Pool> for PoolInfo {
    type Error = MalformedMessage;

    fn try_from(pool: pb::Pool) -> Result<Self, MalformedMessage> {
        if !pool.pg_count.is_power_of_two() {
            return Err(MalformedMessage::Value { field: "pool.pg_count", value: pool.pg_count.into() });
        }
        let first = if pool.first_pg_count == 0 { pool.pg_count } else { pool.first_pg_count };
        if !first.is_power_of_two() || first > pool.pg_count {
            return Err(MalformedMessage::Value { field: "pool.first_pg_count", value: first.into() });
        }
        Ok(Self {
            id: PoolId(pool.id),
            writeback: pool.write_policy() == pb::WritePolicy::Writeback,
            erasure: pool.erasure,
            compression: pool.compression(),
            name: pool.name,
            domain: DomainId(pool.domain_id),
            copies: pool.copies,
            min_in_sync: pool.min_in_sync.max(1),
            pg_count: pool.pg_count,
            first_pg_count: first,
            frozen: pool.frozen.iter().map(|one| (PgIndex(one.index), DeviceId(one.device_id))).collect(),
            rebuild: pool.rebuild.map(RebuildPolicy::try_from).transpose()?.unwrap_or_default(),
        })
    }
}

impl TryFrom<pb::Sds> for SdsInfo {
    type Error = MalformedMessage;

    fn try_from(sds: pb::Sds) -> Result<Self, MalformedMessage> {
        let addresses = sds.addresses.unwrap_or_default();
        Ok(Self {
            id: SdsId(sds.id),
            name: sds.name,
            domain: DomainId(sds.domain_id),
            fault_set: FaultSetId(sds.fault_set_id),
            node: NodeId(sds.node_id),
            data: addresses.data.parse().ok(),
            control: addresses.control.parse().ok(),
            management: addresses.management.parse().ok(),
            alive: sds.alive,
            proven_dead: sds.proven_dead,
        })
    }
}

impl TryFrom<pb::Device> for DeviceInfo {
    type Error = MalformedMessage;

    fn try_from(device: pb::Device) -> Result<Self, MalformedMessage> {
        let uuid = DeviceUuid::from_slice(&device.uuid)
            .map_err(|source| MalformedMessage::Uuid { field: "device.uuid", source })?;
        Ok(Self {
            id: DeviceId(device.id),
            sds: SdsId(device.sds_id),
            uuid,
            incarnation: Incarnation(device.incarnation),
            pool: (device.pool_id != 0).then_some(PoolId(device.pool_id)),
            capacity: ByteCount(device.capacity_bytes),
            alive: device.alive,
        })
    }
}

impl TryFrom<pb::Sdc> for SdcInfo {
    type Error = MalformedMessage;

    fn try_from(sdc: pb::Sdc) -> Result<Self, MalformedMessage> {
        Ok(Self {
            id: SdcId(sdc.id),
            name: sdc.name,
            approved: sdc.approved,
            management: sdc.addresses.and_then(|addresses| addresses.management.parse().ok()),
            nvme: sdc.nvme,
            namespaces: sdc.namespaces,
            host: sdc.host,
            project: sdc.project,
        })
    }
}

impl TryFrom<pb::Volume> for VolumeInfo {
    type Error = MalformedMessage;

    fn try_from(volume: pb::Volume) -> Result<Self, MalformedMessage> {
        let token_mode = match volume.token_mode() {
            pb::TokenMode::PerIo => TokenMode::PerIo,
            pb::TokenMode::Lease | pb::TokenMode::Unspecified => TokenMode::Lease,
        };
        let mappings = volume.mappings.iter().map(|mapping| Mapping {
            sdc: SdcId(mapping.sdc_id),
            access: match mapping.access() {
                pb::Access::ReadWrite => Access::ReadWrite,
                pb::Access::ReadOnly | pb::Access::Unspecified => Access::ReadOnly,
            },
            limits: Limits { iops: mapping.iops_limit, bandwidth: mapping.bandwidth_limit },
            identity: MappingIdentity::new(mapping.mapped_epoch, mapping.writable_epoch),
        });
        Ok(Self {
            id: VolumeId(volume.id),
            mappings: mappings.collect(),
            layers: VolumeLayers::from(&volume),
            name: volume.name,
            pool: PoolId(volume.pool_id),
            size: ByteCount(volume.size_bytes),
            vtree: VtreeId(volume.vtree_id),
            layer: LayerId(volume.layer_id),
            epoch: VolumeEpoch(volume.epoch),
            token_mode,
            wrapped_key: volume.wrapped_key,
            project: volume.project,
            created_at_ms: volume.created_at_ms,
        })
    }
}
