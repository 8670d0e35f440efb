//! Rows of volumes and mappings.

use pflex_base::map::MappingIdentity;
use pflex_proto::ids::{ByteCount, LayerId, LogTime, PoolId, SdcId, VolumeEpoch, VolumeId, VtreeId};

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{keyed, parse_key},
    proto,
    snapshot::{tick_of, tick_row},
};
use crate::state::{
    model::{Access, BarrierId, Mapping, PolicyId, Protection, TokenMode, Volume, VolumeData},
    tag::{self, Tag},
};

pub(super) const fn mode_code(mode: TokenMode) -> u32 {
    match mode {
        TokenMode::Lease => 1,
        TokenMode::PerIo => 2,
    }
}

pub(super) fn mode_of(code: u32) -> Result<TokenMode, RowError> {
    match code {
        1 => Ok(TokenMode::Lease),
        2 => Ok(TokenMode::PerIo),
        other => Err(invalid_field("token mode", other)),
    }
}

pub(super) const fn access_code(access: Access) -> u32 {
    match access {
        Access::ReadOnly => 1,
        Access::ReadWrite => 2,
    }
}

pub(super) fn access_of(code: u32) -> Result<Access, RowError> {
    match code {
        1 => Ok(Access::ReadOnly),
        2 => Ok(Access::ReadWrite),
        other => Err(invalid_field("access", other)),
    }
}

const fn data_code(data: VolumeData) -> u32 {
    match data {
        VolumeData::Presumed => 0,
        VolumeData::Sought => 1,
        VolumeData::Missing => 2,
    }
}

fn data_of(code: u32) -> Result<VolumeData, RowError> {
    match code {
        0 => Ok(VolumeData::Presumed),
        1 => Ok(VolumeData::Sought),
        2 => Ok(VolumeData::Missing),
        other => Err(invalid_field("data of a volume", other)),
    }
}

impl Row for Volume {
    keyed!(Volumes, VolumeId, |row| row.id);

    fn tags(&self) -> Vec<Tag> {
        tag::of_volume(self)
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Volume::from(self))
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        volume_of(parse_key(key)?, decode_value(value)?)
    }
}

impl From<&Volume> for proto::Volume {
    fn from(volume: &Volume) -> Self {
        Self {
            name: volume.name.clone(),
            pool: volume.pool.get(),
            size_bytes: volume.size.get(),
            vtree: volume.vtree.get(),
            layer: volume.layer.get(),
            epoch: volume.epoch.get(),
            token_mode: mode_code(volume.token_mode),
            created_wall_ms: volume.created_wall_ms,
            data: data_code(volume.data),
            wrapped_key: volume.wrapped_key.clone(),
            // Omitted for a volume with one layer, so that its row keeps the format of earlier releases.
            head: (volume.head != volume.layer).then_some(volume.head.get()),
            frozen: volume.frozen,
            rewritten: volume.is_rewritten,
            of: volume.snapshot_of.map_or(0, VolumeId::get),
            cut: volume.barrier.map_or(0, |barrier| barrier.0),
            taken: volume.created_by_barrier.map_or(0, |barrier| barrier.0),
            policy: volume.policy.map_or(0, |policy| policy.0),
            tick: volume.tick.map(tick_row),
            project: volume.project.clone(),
            protected: volume.protected.map(|protected| proto::Protection {
                until_log_ms: protected.until.get(),
                until_wall_ms: protected.until_wall_ms,
            }),
        }
    }
}

pub(super) fn volume_of(id: VolumeId, row: proto::Volume) -> Result<Volume, RowError> {
    Ok(Volume {
        id,
        name: row.name,
        pool: PoolId(row.pool),
        size: ByteCount(row.size_bytes),
        vtree: VtreeId(row.vtree),
        layer: LayerId(row.layer),
        epoch: VolumeEpoch(row.epoch),
        token_mode: mode_of(row.token_mode)?,
        created_wall_ms: row.created_wall_ms,
        data: data_of(row.data)?,
        wrapped_key: row.wrapped_key,
        head: LayerId(row.head.unwrap_or(row.layer)),
        frozen: row.frozen,
        is_rewritten: row.rewritten,
        snapshot_of: (row.of != 0).then_some(VolumeId(row.of)),
        barrier: (row.cut != 0).then_some(BarrierId(row.cut)),
        created_by_barrier: (row.taken != 0).then_some(BarrierId(row.taken)),
        policy: (row.policy != 0).then_some(PolicyId(row.policy)),
        tick: row.tick.map(tick_of),
        project: row.project,
        protected: row.protected.map(|protected| Protection {
            until: LogTime(protected.until_log_ms),
            until_wall_ms: protected.until_wall_ms,
        }),
    })
}

impl Row for Mapping {
    keyed!(VolumeMappings, (VolumeId, SdcId), |row| (row.volume, row.sdc));

    fn tags(&self) -> Vec<Tag> {
        vec![Tag::MappedTo(self.sdc)]
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Mapping {
            access: access_code(self.access),
            iops_limit: self.iops_limit,
            bandwidth_limit: self.bandwidth_limit,
            mapped_epoch: self.identity.mapped.get(),
            writable_epoch: self.identity.writable.get(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let (volume, sdc) = parse_key(key)?;
        let row: proto::Mapping = decode_value(value)?;
        Ok(Self {
            volume,
            sdc,
            access: access_of(row.access)?,
            iops_limit: row.iops_limit,
            bandwidth_limit: row.bandwidth_limit,
            identity: MappingIdentity::new(row.mapped_epoch, row.writable_epoch),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::model::{Minute, Tick};

    /// A volume row as an earlier release wrote it: `v`, 1 GiB in pool 1.
    const RELEASED: [u8; 25] = [
        1, 0x0a, 1, b'v', 0x10, 1, 0x18, 0x80, 0x80, 0x80, 0x80, 4, 0x20, 1, 0x30, 1, 0x38, 1, 0x40, 0x80, 0xd0, 0x95,
        0xff, 0xbc, 0x31,
    ];

    #[test]
    fn a_volume_without_layers_has_the_row_that_it_always_had() {
        let key = Volume::encode_key(VolumeId(1));
        let volume = Volume::decode(&key, &RELEASED).expect("it was written so");
        assert_eq!((volume.name.as_str(), volume.size, volume.head), ("v", ByteCount(1 << 30), LayerId(0)));
        assert!(
            !volume.frozen && volume.snapshot_of.is_none() && volume.barrier.is_none() && volume.protected.is_none()
        );
        assert_eq!(volume.encode(), RELEASED);
    }

    #[test]
    fn layer_fields_round_trip() {
        let plain = Volume::decode(&Volume::encode_key(VolumeId(1)), &RELEASED).expect("it was written so");
        let protected = Some(Protection { until: LogTime(5), until_wall_ms: 6 });
        let snapshot_of = Some(VolumeId(7));
        let barrier = Some(BarrierId(8));
        let created_by_barrier = Some(BarrierId(9));
        // Head layer 0 must be distinguishable from an omitted head.
        for (layer, head) in [(0, 3), (3, 0), (3, 3)] {
            let layer = LayerId(layer);
            let head = LayerId(head);
            let policy = Some(PolicyId(4));
            let tick = Some(Tick { policy: PolicyId(5), minute: Minute(6) });
            let volume = Volume {
                layer,
                head,
                frozen: true,
                is_rewritten: true,
                snapshot_of,
                barrier,
                created_by_barrier,
                policy,
                tick,
                protected,
                ..plain.clone()
            };
            assert_eq!(Volume::decode(&Volume::encode_key(volume.id), &volume.encode()).expect("it is one"), volume);
        }
    }
}
