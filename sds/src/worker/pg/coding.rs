//! Reads the settings of coded pools and the holders of their PGs from the cluster map.

use std::sync::Arc;

use pflex_common::map::ClusterMap;
use pflex_erasure::{Compression, PositionSet, Scheme, SealPolicy, ShardPosition};
use pflex_proto::{
    ids::{DeviceId, PoolId},
    pb,
    pg_config::PgConfig,
};

use crate::{
    checksummed_payload::Payload,
    replication::{
        Event, Pg,
        erasure::{CodedEvent, Coding, Holder},
    },
    worker::context::env::Env,
};

/// Returns a pool's scheme and compression; `None` for a replicated pool.
pub(crate) fn policy_of(map: &ClusterMap, pool: PoolId) -> Option<SealPolicy> {
    let pool = map.pools.get(&pool)?;
    let compression = match pool.compression {
        pb::Compression::None => Compression::None,
        pb::Compression::Lz4 => Compression::Lz4,
        pb::Compression::Zstd => Compression::Zstd,
    };
    Some(SealPolicy { scheme: to_scheme(pool.erasure?)?, compression })
}

/// Returns the holders of a coded PG, for its replication core.
pub(crate) fn coding_of(env: &Env, config: &PgConfig) -> Option<Arc<Coding>> {
    let coding = config.coding.as_ref()?;
    let holder = |&device: &DeviceId| {
        Some(Holder {
            device,
            position: position_of(config, device)?,
            is_complete: coding.complete.contains(&device),
            member: env.member_of(device).filter(|_| env.map.is_device_up(device)),
        })
    };
    let holders = config.replicas.iter().filter_map(holder).collect();
    Some(Arc::new(Coding { scheme: to_scheme(coding.scheme)?, holders }))
}

/// Returns the holders by which a core acts; none in a replicated pool.
pub(crate) fn holders_of<D: Clone>(core: &Pg<D>) -> &[Holder] {
    core.config().and_then(|config| config.coding.as_deref()).map_or(&[], |coding| &coding.holders)
}

/// Returns the number of holders that are in service and must be rebuilt.
pub(crate) fn rebuilding_holders<D: Clone>(core: &Pg<D>) -> usize {
    holders_of(core).iter().filter(|holder| holder.member.is_some() && !holder.is_complete).count()
}

/// Returns the number of positions that have a complete holder in service.
pub(crate) fn complete_positions(map: &ClusterMap, config: &PgConfig) -> usize {
    let complete = config.coding.iter().flat_map(|coding| &coding.complete);
    let in_service = complete.filter(|device| map.is_device_up(**device));
    in_service.filter_map(|device| position_of(config, *device)).collect::<PositionSet>().len()
}

fn position_of(config: &PgConfig, device: DeviceId) -> Option<ShardPosition> {
    config.position_of(device)?.try_into().ok().map(ShardPosition::new)
}

fn to_scheme(scheme: pb::ErasureScheme) -> Option<Scheme> {
    Scheme::new(scheme.data_shards as usize, scheme.parity_shards as usize).ok()
}

pub(crate) fn coded_event(event: CodedEvent<Payload>) -> Event<Payload> {
    Event::Coded(Box::new(event))
}
