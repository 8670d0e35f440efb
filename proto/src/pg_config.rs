//! A placement group's configuration: its primary and its in-sync replicas. Changed only by a compare-and-set on the
//! epoch in the MDM's Raft log (PacificA, section 2.3: the configuration manager).

use crate::{
    codec::{CodecError, Reader, Wire},
    ids::{BadUuid, DeviceId, Epoch, Incarnation, Member, PgId, PgIndex, PoolId, SdsId, VolatilityId},
    pb,
};

/// The configuration of a placement group in one epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PgConfig {
    /// The placement group that this configuration describes.
    pub pg: PgId,
    /// The version of the PG's configuration; grows by one with every change.
    pub epoch: Epoch,
    /// The device whose replica orders writes and serves reads; `None` while no in-sync replica is alive.
    pub primary: Option<DeviceId>,
    /// The replicas that hold every acknowledged write, each with its incarnation (safety rule S2).
    pub in_sync: Vec<Member>,
    /// The replica targets, in order of preference. A live target that is not in `in_sync` is resynced and joins. In a
    /// coded pool these are the holders by position, and only some [have a replica](Self::has_replica_on).
    pub replicas: Vec<DeviceId>,
    /// Changes when a new PG epoch has no replica that kept its unflushed writes in memory, so that clients detect the
    /// loss at their next flush (safety rule S14).
    pub volatility: VolatilityId,
    /// An operator force-promoted the primary (safety rule S12): its partly resynced chunks are accepted as they are.
    pub forced: bool,
    /// The primary must commit an activation before it serves IO: until then, replicas outside this configuration also
    /// have every acknowledged write and may still be chosen instead (safety rule S11).
    pub to_activate: bool,
    /// Set in a coded pool. The data plane does not carry it, because clients of any release decode configurations.
    pub coding: Option<Box<PgCoding>>,
}

/// What erasure coding adds to a placement group's configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PgCoding {
    /// The pool's scheme. It may be one that only a later release supports, which does not concern clients.
    pub scheme: pb::ErasureScheme,
    /// The source of a move. Its target is the last device of the list, and has the same position.
    pub leaving: Option<DeviceId>,
    /// The holders that have their shard of every stripe in use, except lost ones.
    pub complete: Vec<DeviceId>,
}

/// Returns the position of `device` in a PG's list of devices. The target of a move has that of its source, `leaving`.
pub fn position_in(devices: &[DeviceId], leaving: Option<DeviceId>, device: DeviceId) -> Option<usize> {
    let device = leaving.filter(|_| devices.last() == Some(&device)).unwrap_or(device);
    devices.iter().position(|other| *other == device)
}

impl Wire for PgConfig {
    fn encode(&self, out: &mut Vec<u8>) {
        let Self { pg, epoch, primary, in_sync, replicas, volatility, forced, to_activate, coding: _ } = self;
        Wire::encode(pg, out);
        Wire::encode(epoch, out);
        Wire::encode(primary, out);
        Wire::encode(in_sync, out);
        Wire::encode(replicas, out);
        Wire::encode(volatility, out);
        Wire::encode(forced, out);
        Wire::encode(to_activate, out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self {
            pg: reader.get()?,
            epoch: reader.get()?,
            primary: reader.get()?,
            in_sync: reader.get()?,
            replicas: reader.get()?,
            volatility: reader.get()?,
            forced: reader.get()?,
            to_activate: reader.get()?,
            coding: None,
        })
    }
}

impl PgConfig {
    /// Returns the position of the shards that `device` holds; `None` if it holds none, as in a replicated pool.
    pub fn position_of(&self, device: DeviceId) -> Option<usize> {
        position_in(&self.replicas, self.coding.as_ref()?.leaving, device)
    }

    /// Returns whether `device` is assigned a replica. In a coded pool only the first m+1 positions are.
    pub fn has_replica_on(&self, device: DeviceId) -> bool {
        match &self.coding {
            None => self.replicas.contains(&device),
            Some(coding) => self.position_of(device).is_some_and(|at| at <= coding.scheme.parity_shards as usize),
        }
    }

    /// Returns the in-sync set's entry for `device`, or `None` if its replica is not in sync.
    pub fn member(&self, device: DeviceId) -> Option<Member> {
        self.in_sync.iter().copied().find(|member| member.device == device)
    }

    /// The primary's entry in the PG's in-sync set.
    pub fn primary_member(&self) -> Option<Member> {
        self.primary.and_then(|device| self.member(device))
    }
}

/// A protobuf message with a missing or invalid field.
#[derive(Debug, thiserror::Error)]
pub enum MalformedMessage {
    /// A required sub-message of the protobuf message is absent.
    #[error("protobuf field `{0}` is missing")]
    Missing(&'static str),
    /// A uuid field that is not 16 bytes long.
    #[error("protobuf field `{field}` is malformed")]
    Uuid {
        /// The name of the protobuf field that holds the invalid uuid.
        field: &'static str,
        /// The error with the actual length of the protobuf message's invalid uuid.
        #[source]
        source: BadUuid,
    },
    /// A field of the protobuf message has an invalid value.
    #[error("protobuf field `{field}` has the invalid value {value}")]
    Value {
        /// The name of the protobuf field that has the invalid value.
        field: &'static str,
        /// The invalid value found in the protobuf field.
        value: u64,
    },
}

impl From<Member> for pb::Member {
    fn from(member: Member) -> Self {
        Self { device_id: member.device.0, sds_id: member.sds.0, incarnation: member.incarnation.0 }
    }
}

impl From<&pb::Member> for Member {
    fn from(member: &pb::Member) -> Self {
        Self {
            device: DeviceId(member.device_id),
            sds: SdsId(member.sds_id),
            incarnation: Incarnation(member.incarnation),
        }
    }
}

impl From<PgId> for pb::PgId {
    fn from(pg: PgId) -> Self {
        Self { pool_id: pg.pool.0, index: pg.index.0 }
    }
}

impl From<&pb::PgId> for PgId {
    fn from(pg: &pb::PgId) -> Self {
        Self { pool: PoolId(pg.pool_id), index: PgIndex(pg.index) }
    }
}

impl From<&PgConfig> for pb::Pg {
    fn from(config: &PgConfig) -> Self {
        let coding = config.coding.as_deref();
        Self {
            id: Some(config.pg.into()),
            epoch: config.epoch.0,
            primary_device_id: config.primary.map_or(0, |device| device.0),
            in_sync: config.in_sync.iter().copied().map(Into::into).collect(),
            replica_device_ids: config.replicas.iter().map(|device| device.0).collect(),
            volatility: config.volatility.0,
            forced: config.forced,
            // In a replicated pool the source of a move is informational only: no component acts on it.
            leaving_device_id: coding.and_then(|coding| coding.leaving).map_or(0, |device| device.0),
            fallback_device_ids: Vec::new(),
            erasure: coding.map(|coding| coding.scheme),
            complete_device_ids: coding.iter().flat_map(|coding| &coding.complete).map(|device| device.0).collect(),
        }
    }
}

impl TryFrom<&pb::Pg> for PgConfig {
    type Error = MalformedMessage;

    fn try_from(pg: &pb::Pg) -> Result<Self, MalformedMessage> {
        let config = Self {
            pg: pg.id.as_ref().ok_or(MalformedMessage::Missing("pg.id"))?.into(),
            epoch: Epoch(pg.epoch),
            primary: (pg.primary_device_id != 0).then_some(DeviceId(pg.primary_device_id)),
            in_sync: pg.in_sync.iter().map(Into::into).collect(),
            replicas: pg.replica_device_ids.iter().copied().map(DeviceId).collect(),
            volatility: VolatilityId(pg.volatility),
            forced: pg.forced,
            to_activate: !pg.fallback_device_ids.is_empty(),
            coding: pg.erasure.map(|scheme| coding_of(pg, scheme)).transpose()?.map(Box::new),
        };
        if config.primary.is_some() && config.primary_member().is_none() {
            let value = pg.primary_device_id.into();
            return Err(MalformedMessage::Value { field: "pg.primary_device_id", value });
        }
        Ok(config)
    }
}

/// Refuses a list of devices in which some position has no holder, or some holder no position.
fn coding_of(pg: &pb::Pg, scheme: pb::ErasureScheme) -> Result<PgCoding, MalformedMessage> {
    let leaving = (pg.leaving_device_id != 0).then_some(DeviceId(pg.leaving_device_id));
    let listed = pg.replica_device_ids.len() as u64;
    if listed != u64::from(scheme.data_shards) + u64::from(scheme.parity_shards) + u64::from(leaving.is_some()) {
        return Err(MalformedMessage::Value { field: "pg.replica_device_ids", value: listed });
    }
    if leaving.is_some_and(|source| pg.replica_device_ids.iter().rev().skip(1).all(|id| *id != source.0)) {
        return Err(MalformedMessage::Value { field: "pg.leaving_device_id", value: pg.leaving_device_id.into() });
    }
    Ok(PgCoding { scheme, leaving, complete: pg.complete_device_ids.iter().copied().map(DeviceId).collect() })
}
