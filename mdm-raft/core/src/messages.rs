//! The objects of the cluster map as messages of the public API.

use crate::{
    command::proto,
    state::{
        MapChange, MapEvent, ObjectRef, State,
        erasure::scheme_message,
        model::{
            Access, Addresses, BarrierPurpose, Device, Domain, Mapping, OpenBarrier, Pg, Pool, Sdc, Sds, Volume,
            VolumeData, VolumeTree, WritePolicy,
        },
    },
};
use pflex_proto::{
    ids::{DeviceId, FaultSetId, PoolId, Revision, VolumeId},
    pb,
};

pub fn domain(domain: &Domain) -> pb::Domain {
    pb::Domain { id: domain.id.get(), name: domain.name.clone() }
}

pub fn pool(pool: &Pool) -> pb::Pool {
    let write_policy = match pool.write_policy {
        WritePolicy::Sync => pb::WritePolicy::Sync,
        WritePolicy::Writeback => pb::WritePolicy::Writeback,
    };
    pb::Pool {
        id: pool.id.get(),
        name: pool.name.clone(),
        domain_id: pool.domain.get(),
        copies: pool.copies,
        min_in_sync: pool.min_in_sync,
        pg_count: pool.pg_count,
        write_policy: write_policy.into(),
        frozen: pool
            .frozen
            .iter()
            .map(|(index, freeze)| pb::Frozen {
                index: index.get(),
                device_id: freeze.device.get(),
                revision: freeze.at.get(),
            })
            .collect(),
        rebuild: Some(pool.rebuild.into()),
        first_pg_count: pool.first_pg_count,
        erasure: pool.erasure.map(scheme_message),
        compression: pool.compression.into(),
    }
}

pub fn addresses(addresses: &Addresses) -> pb::Addresses {
    let Addresses { data, control, management, raft, api, nbd } = addresses.clone();
    pb::Addresses { data, control, management, raft, api, nbd }
}

pub fn sds(sds: &Sds) -> pb::Sds {
    pb::Sds {
        id: sds.id.get(),
        name: sds.name.clone(),
        domain_id: sds.domain.get(),
        fault_set_id: sds.fault_set.map_or(0, FaultSetId::get),
        addresses: sds.registration.as_ref().map(|registration| addresses(&registration.addresses)),
        alive: sds.alive,
        proven_dead: sds.proven_dead,
        maintenance_since_ms: sds.maintenance.map(|since| since.wall_ms),
        protected_since_ms: sds.protected.map(|since| since.wall_ms),
        node_id: sds.node.unwrap_or_default().get(),
    }
}

pub fn device(device: &Device) -> pb::Device {
    pb::Device {
        id: device.id.get(),
        sds_id: device.sds.get(),
        uuid: device.uuid.as_bytes().to_vec(),
        incarnation: device.incarnation.get(),
        capacity_bytes: device.capacity.get(),
        path: device.path.clone(),
        alive: device.alive,
        pool_id: device.pool.map_or(0, PoolId::get),
        slow: device.slow.clone().unwrap_or_default(),
        draining_since_ms: device.draining.map(|since| since.wall_ms),
        refused: device.refused.as_ref().map(|refused| refused.why.clone()).unwrap_or_default(),
        metadata: None,
        disk: None,
    }
}

/// Like [`device`], for operators: it never has the path of another device.
pub fn listed_device(state: &State, row: &Device) -> pb::Device {
    pb::Device { path: state.topology().listed_path(row), ..device(row) }
}

pub fn sdc(sdc: &Sdc) -> pb::Sdc {
    let addresses = sdc.registration.as_ref().map(|registration| addresses(&registration.addresses));
    let host = sdc.nvme_host.as_ref().map(|host| pb::NvmeRole {
        is_gateway: false,
        is_host: true,
        gateway_id: host.claim.as_ref().map_or(0, |claim| claim.gateway_id),
        claims: host.claims,
        last_namespace: host.last_namespace,
    });
    let nvme = host.or(sdc.nvme_gateway.as_ref().map(|_| pb::NvmeRole { is_gateway: true, ..Default::default() }));
    let namespaces = sdc.nvme_host.iter().flat_map(|host| &host.namespaces);
    let namespaces = namespaces.map(|(&id, &volume_id)| pb::NamespaceId { id, volume_id }).collect();
    let host = sdc.nvme_host.as_ref().map(|host| pb::HostRecord {
        nqn: host.nqn.clone(),
        requires_authentication: host.requires_authentication,
        identifiers: host.identifiers,
        networks: host.networks.clone(),
    });
    let name = sdc.name.clone();
    let project = sdc.project.clone();
    pb::Sdc { id: sdc.id.get(), name, addresses, approved: sdc.approved, nvme, namespaces, host, project }
}

pub fn pg(pg: &Pg) -> pb::Pg {
    pb::Pg {
        id: Some(pg.id.into()),
        epoch: pg.config.epoch.get(),
        primary_device_id: pg.config.primary.map_or(0, DeviceId::get),
        in_sync: pg.config.in_sync.iter().copied().map(pb::Member::from).collect(),
        replica_device_ids: pg.replicas.iter().map(|device| device.get()).collect(),
        volatility: pg.config.volatility.get(),
        forced: pg.forced,
        leaving_device_id: pg.leaving.map_or(0, DeviceId::get),
        fallback_device_ids: pg.fallbacks.iter().map(|member| member.device.get()).collect(),
        erasure: pg.scheme().map(scheme_message),
        complete_device_ids: pg.complete_holders().map(DeviceId::get).collect(),
    }
}

/// Converts the PG configuration in a Raft command's result to its API message.
pub fn pg_config(config: &proto::PgConfig) -> pb::Pg {
    let member = |member: &proto::Member| pb::Member {
        device_id: member.device_id,
        sds_id: member.sds_id,
        incarnation: member.incarnation,
    };
    pb::Pg {
        id: Some(pb::PgId { pool_id: config.pool_id, index: config.index }),
        epoch: config.epoch,
        primary_device_id: config.primary_device_id,
        in_sync: config.in_sync.iter().map(member).collect(),
        replica_device_ids: config.replica_device_ids.clone(),
        volatility: config.volatility,
        // `forced` is always false here: only an active primary receives this message, and by then the PG's
        // configuration is no longer that of a forced promotion.
        forced: false,
        leaving_device_id: config.leaving_device_id,
        fallback_device_ids: Vec::new(),
        erasure: config.erasure,
        complete_device_ids: config.complete_device_ids.clone(),
    }
}

fn mapping(mapping: &Mapping) -> pb::Mapping {
    let access = match mapping.access {
        Access::ReadOnly => pb::Access::ReadOnly,
        Access::ReadWrite => pb::Access::ReadWrite,
    };
    pb::Mapping {
        sdc_id: mapping.sdc.get(),
        access: access.into(),
        iops_limit: mapping.iops_limit,
        bandwidth_limit: mapping.bandwidth_limit,
        mapped_epoch: mapping.identity.mapped.get(),
        writable_epoch: mapping.identity.writable.get(),
    }
}

pub fn volume<'a>(
    volume: &Volume,
    mappings: impl Iterator<Item = &'a Mapping>,
    barrier: Option<OpenBarrier>,
) -> pb::Volume {
    pb::Volume {
        id: volume.id.get(),
        name: volume.name.clone(),
        pool_id: volume.pool.get(),
        size_bytes: volume.size.get(),
        vtree_id: volume.vtree.get(),
        layer_id: volume.layer.get(),
        epoch: volume.epoch.get(),
        token_mode: pb::TokenMode::from(volume.token_mode).into(),
        mappings: mappings.map(mapping).collect(),
        created_at_ms: volume.created_wall_ms,
        without_data: volume.data == VolumeData::Missing,
        wrapped_key: volume.wrapped_key.clone(),
        head_layer_id: (volume.head != volume.layer).then_some(volume.head.get()),
        cut: barrier.map(|barrier| pb::OpenCut {
            id: barrier.id.0,
            attempt: barrier.attempt,
            from_layer_id: barrier.from.get(),
            void: barrier.void,
            hold_from_byte: barrier.purpose.pauses_io_from(),
            must_be_empty: matches!(barrier.purpose, BarrierPurpose::Shrink { discard_data: false, .. }),
        }),
        frozen: volume.frozen,
        is_rewritten: volume.is_rewritten,
        snapshot_of: volume.snapshot_of.map_or(0, VolumeId::get),
        taken_by: volume.created_by_barrier.map_or(0, |barrier| barrier.0),
        protected_until_ms: volume.protected.map_or(0, |protected| protected.until_wall_ms),
        protected_until_log_ms: volume.protected.map_or(0, |protected| protected.until.get()),
        policy_id: volume.tick.map_or(0, |tick| tick.policy.0),
        policy_minute: volume.tick.map_or(0, |tick| tick.minute.0),
        allocated_bytes: None,
        reclaimable_bytes: None,
        revocations: Vec::new(),
        project: volume.project.clone(),
    }
}

/// Converts a volume to its API message, with its mappings and any unfinished snapshot barrier.
pub fn volume_in(state: &State, row: &Volume) -> pb::Volume {
    volume(row, state.mappings_of(row.id), state.snapshots().open_barrier_of(row))
}

/// Builds the full cluster map at `revision`.
pub fn full_map(state: &State, revision: Revision) -> pb::ClusterMap {
    let (cluster_id, cluster_generation) =
        state.cluster().map(|c| (c.id.as_bytes().to_vec(), c.generation.get())).unwrap_or_default();
    let (last_volume, unaccounted) = state.recovery().volume_id_accounting().unzip();
    let volume_ids = |(first, last): &(VolumeId, VolumeId)| pb::VolumeIds { first: first.get(), last: last.get() };
    pb::ClusterMap {
        cluster_id,
        revision: revision.get(),
        cluster_generation,
        domains: state.all_domains().map(domain).collect(),
        pools: state.all_pools().map(pool).collect(),
        sds: state.all_sds().map(sds).collect(),
        devices: state.all_devices().map(device).collect(),
        pgs: state.all_pgs().map(pg).collect(),
        sdcs: state.all_sdcs().map(sdc).collect(),
        volumes: state.all_volumes().map(|row| volume_in(state, row)).collect(),
        recovering: state.is_recovering(),
        content_checks: state.has_content_checks(),
        last_volume_id: last_volume.map(VolumeId::get),
        unaccounted_volumes: unaccounted.unwrap_or_default().iter().map(volume_ids).collect(),
        trees: state.snapshots().all_trees().map(VolumeTree::to_message).collect(),
        projects: Some(pb::ProjectList { projects: state.projects().all().cloned().collect() }),
    }
}

/// Builds the map update with all changes of one revision.
pub fn update(revision: Revision, events: &[MapEvent]) -> pb::MapUpdate {
    let mut update = pb::MapUpdate { revision: revision.get(), ..pb::MapUpdate::default() };
    for event in events {
        match &event.change {
            MapChange::Domain(row) => update.domains.push(domain(row)),
            MapChange::Pool(row) => update.pools.push(pool(row)),
            MapChange::Sds(row) => update.sds.push(sds(row)),
            MapChange::Device(row) => update.devices.push(device(row)),
            MapChange::Pg(row) => update.pgs.push(pg(row)),
            MapChange::Sdc(row) => update.sdcs.push(sdc(row)),
            MapChange::Tree(row) => update.trees.push(row.to_message()),
            MapChange::Volume(row, mappings, barrier) => update.volumes.push(volume(row, mappings.iter(), *barrier)),
            // Removed snapshot trees have their own field, because map watchers of older releases do not know this
            // object kind.
            MapChange::Removed(ObjectRef::Tree(id)) => update.removed_tree_ids.push(id.get()),
            MapChange::Removed(object) => update.removed.extend(removed(*object)),
            MapChange::Projects(all) => update.projects = Some(pb::ProjectList { projects: all.clone() }),
            MapChange::RecoveryEnded => update.recovery_ended = true,
            MapChange::ContentChecksBegan => update.content_checks_began = true,
            // Metadata was recovered from a server's catalog. No update is needed: the map feed makes its watchers
            // fetch the full map again.
            MapChange::CatalogAdopted => {}
        }
    }
    update
}

fn removed(object: ObjectRef) -> Option<pb::Removed> {
    let (kind, id) = match object {
        ObjectRef::Domain(id) => (pb::ObjectKind::Domain, id.get().into()),
        ObjectRef::Pool(id) => (pb::ObjectKind::Pool, id.get().into()),
        ObjectRef::Sds(id) => (pb::ObjectKind::Sds, id.get().into()),
        ObjectRef::Device(id) => (pb::ObjectKind::Device, id.get().into()),
        ObjectRef::Sdc(id) => (pb::ObjectKind::Sdc, id.get().into()),
        ObjectRef::Volume(id) => (pb::ObjectKind::Volume, id.get()),
        ObjectRef::Tree(_) => return None,
    };
    Some(pb::Removed { kind: kind.into(), id })
}
