//! Converts a map, or the difference between two maps, back into protobuf messages, for the processes that store it.

use pflex_proto::pb;

use super::{
    Access, ClusterMap, DeviceInfo, Mapping, PoolInfo, SdcInfo, SdsInfo, Table, TableKey, TreeInfo, VolumeInfo,
};

impl ClusterMap {
    /// Converts the whole cluster map to its protobuf message, which [`Self::from_full`] reads.
    pub fn to_full(&self) -> pb::ClusterMap {
        let pb::MapUpdate { revision, domains, pools, sds, devices, pgs, sdcs, volumes, trees, projects, .. } =
            self.update_since(&Self::default());
        let unaccounted = self.unaccounted.iter().map(|(first, last)| pb::VolumeIds { first: first.0, last: last.0 });
        pb::ClusterMap {
            cluster_id: self.cluster.as_bytes().to_vec(),
            revision,
            cluster_generation: self.generation.0,
            domains,
            pools,
            sds,
            devices,
            pgs,
            sdcs,
            volumes,
            recovering: self.recovering,
            content_checks: self.content_checks,
            last_volume_id: self.last_volume.map(|last| last.0),
            unaccounted_volumes: unaccounted.collect(),
            trees,
            projects,
        }
    }

    /// The update that turns the objects of the cluster map `before` into those of this one.
    pub fn update_since(&self, before: &Self) -> pb::MapUpdate {
        let mut removed = Vec::new();
        macro_rules! changed {
            ($table:ident, $kind:ident, $message:expr) => {{
                let (rows, gone) = changes(&self.$table, &before.$table, $message);
                let kind = pb::ObjectKind::$kind.into();
                removed.extend(gone.into_iter().map(|id| pb::Removed { kind, id: id.number() }));
                rows
            }};
        }
        let (trees, removed_trees) = changes(&self.trees, &before.trees, |_, tree| tree.as_ref().into());
        pb::MapUpdate {
            revision: self.revision.0,
            domains: changed!(domains, Domain, |id, name| pb::Domain { id: id.0, name: name.clone() }),
            pools: changed!(pools, Pool, |_, pool| pool.into()),
            sds: changed!(sds, Sds, |_, sds| sds.as_ref().into()),
            devices: changed!(devices, Device, |_, device| device.into()),
            // Placement groups are removed only with their pool.
            pgs: changes(&self.pgs, &before.pgs, |_, pg| pg.as_ref().into()).0,
            sdcs: changed!(sdcs, Sdc, |_, sdc| sdc.into()),
            volumes: changed!(volumes, Volume, |_, volume| volume.as_ref().into()),
            removed,
            recovery_ended: before.recovering && !self.recovering,
            content_checks_began: self.content_checks && !before.content_checks,
            trees,
            removed_tree_ids: removed_trees.into_iter().map(|tree| tree.0).collect(),
            projects: self.projects.as_deref().filter(|_| self.projects != before.projects).cloned(),
        }
    }
}

/// Returns the protobuf messages of a table's new and changed rows, and the keys of its removed rows; both in key
/// order.
fn changes<K: TableKey, V: Clone + PartialEq, M>(
    now: &Table<K, V>,
    before: &Table<K, V>,
    message: impl Fn(K, &V) -> M,
) -> (Vec<M>, Vec<K>) {
    let mut keys = now.changed_since(before);
    keys.sort_unstable();
    let rows = keys.iter().filter_map(|key| Some(message(*key, now.get(key)?))).collect();
    keys.retain(|key| !now.contains_key(key));
    (rows, keys)
}

impl From<&PoolInfo> for pb::Pool {
    fn from(pool: &PoolInfo) -> Self {
        let frozen = pool.frozen.iter().map(|(index, device)| (index.0, device.0));
        Self {
            id: pool.id.0,
            name: pool.name.clone(),
            domain_id: pool.domain.0,
            copies: pool.copies,
            min_in_sync: pool.min_in_sync,
            pg_count: pool.pg_count,
            write_policy: if pool.writeback { pb::WritePolicy::Writeback } else { pb::WritePolicy::Sync }.into(),
            frozen: frozen.map(|(index, device_id)| pb::Frozen { index, device_id, revision: 0 }).collect(),
            rebuild: Some(pool.rebuild.into()),
            first_pg_count: pool.first_pg_count,
            erasure: pool.erasure,
            compression: pool.compression.into(),
        }
    }
}

impl From<&SdsInfo> for pb::Sds {
    fn from(sds: &SdsInfo) -> Self {
        let [data, control, management] = [&sds.data, &sds.control, &sds.management]
            .map(|at| at.as_ref().map_or_else(String::new, ToString::to_string));
        Self {
            id: sds.id.0,
            name: sds.name.clone(),
            domain_id: sds.domain.0,
            fault_set_id: sds.fault_set.0,
            node_id: sds.node.0,
            addresses: Some(pb::Addresses { data, control, management, ..Default::default() }),
            alive: sds.alive,
            proven_dead: sds.proven_dead,
            ..Default::default()
        }
    }
}

impl From<&DeviceInfo> for pb::Device {
    fn from(device: &DeviceInfo) -> Self {
        Self {
            id: device.id.0,
            sds_id: device.sds.0,
            uuid: device.uuid.as_bytes().to_vec(),
            incarnation: device.incarnation.0,
            capacity_bytes: device.capacity.0,
            alive: device.alive,
            pool_id: device.pool.map_or(0, |pool| pool.0),
            ..Default::default()
        }
    }
}

impl From<&SdcInfo> for pb::Sdc {
    fn from(sdc: &SdcInfo) -> Self {
        Self {
            id: sdc.id.0,
            name: sdc.name.clone(),
            approved: sdc.approved,
            addresses: sdc
                .management
                .as_ref()
                .map(|at| pb::Addresses { management: at.to_string(), ..Default::default() }),
            nvme: sdc.nvme,
            namespaces: sdc.namespaces.clone(),
            host: sdc.host.clone(),
            project: sdc.project.clone(),
        }
    }
}

impl From<&Mapping> for pb::Mapping {
    fn from(Mapping { sdc, access, limits, identity }: &Mapping) -> Self {
        let access = match access {
            Access::ReadOnly => pb::Access::ReadOnly,
            Access::ReadWrite => pb::Access::ReadWrite,
        };
        Self {
            sdc_id: sdc.0,
            access: access.into(),
            iops_limit: limits.iops,
            bandwidth_limit: limits.bandwidth,
            mapped_epoch: identity.mapped.0,
            writable_epoch: identity.writable.0,
        }
    }
}

impl From<&VolumeInfo> for pb::Volume {
    fn from(volume: &VolumeInfo) -> Self {
        let record = volume.layers.record.as_deref().cloned().unwrap_or_else(|| plain_volume(volume));
        Self { mappings: volume.mappings.iter().map(Into::into).collect(), cut: volume.layers.barrier, ..record }
    }
}

/// Converts a volume to its protobuf message, without its snapshot layers and mappings.
pub(super) fn plain_volume(volume: &VolumeInfo) -> pb::Volume {
    pb::Volume {
        id: volume.id.0,
        name: volume.name.clone(),
        pool_id: volume.pool.0,
        size_bytes: volume.size.0,
        vtree_id: volume.vtree.0,
        layer_id: volume.layer.0,
        epoch: volume.epoch.0,
        token_mode: pb::TokenMode::from(volume.token_mode).into(),
        created_at_ms: volume.created_at_ms,
        wrapped_key: volume.wrapped_key.clone(),
        project: volume.project.clone(),
        // Listed, so that a new property does not compile until the servers' catalogs keep it.
        mappings: Vec::new(),
        without_data: false,
        head_layer_id: None,
        cut: None,
        frozen: false,
        is_rewritten: false,
        snapshot_of: 0,
        taken_by: 0,
        protected_until_ms: 0,
        protected_until_log_ms: 0,
        policy_id: 0,
        policy_minute: 0,
        allocated_bytes: None,
        reclaimable_bytes: None,
        revocations: Vec::new(),
    }
}

impl From<&TreeInfo> for pb::Tree {
    fn from(tree: &TreeInfo) -> Self {
        Self {
            moving: tree.moving.as_ref().map(Into::into),
            ..tree.layers.to_message(tree.id, tree.pool, tree.changed)
        }
    }
}
