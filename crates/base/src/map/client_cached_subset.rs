//! Extracts the part of the cluster map that a client caches in order to start without the MDMs.

use pflex_proto::{ids::SdcId, pb};

use super::{ClusterMap, VolumeInfo, to_protobuf::plain_volume};

impl ClusterMap {
    /// Returns the volumes mapped to `sdc` and their routing data. The revision is 0, so a watch that starts from it
    /// fetches a full map.
    pub fn subset_for(&self, sdc: SdcId) -> pb::ClusterMap {
        let volumes: Vec<_> = self.volumes.mapped_to(sdc).filter_map(|volume| client_volume(volume, sdc)).collect();
        let is_used = |pool: u32| volumes.iter().any(|volume| volume.pool_id == pool);
        let pools = self.pools.values().filter(|pool| is_used(pool.id.0)).map(|pool| pb::Pool {
            id: pool.id.0,
            name: pool.name.clone(),
            domain_id: pool.domain.0,
            copies: pool.copies,
            min_in_sync: pool.min_in_sync,
            pg_count: pool.pg_count,
            write_policy: if pool.writeback { pb::WritePolicy::Writeback } else { pb::WritePolicy::Sync }.into(),
            ..Default::default()
        });
        let sds = self.sds.values().map(|sds| pb::Sds {
            id: sds.id.0,
            name: sds.name.clone(),
            domain_id: sds.domain.0,
            addresses: sds.data.as_ref().map(|data| pb::Addresses { data: data.to_string(), ..Default::default() }),
            alive: sds.alive,
            ..Default::default()
        });
        let devices = self.devices.values().map(|device| pb::Device { pool_id: 0, ..pb::Device::from(device) });
        pb::ClusterMap {
            cluster_id: self.cluster.as_bytes().to_vec(),
            revision: 0,
            cluster_generation: self.generation.0,
            recovering: self.recovering,
            pools: pools.collect(),
            sds: sds.collect(),
            devices: devices.collect(),
            pgs: self.pgs.values().filter(|pg| is_used(pg.pg.pool.0)).map(|pg| pg.as_ref().into()).collect(),
            volumes,
            ..Default::default()
        }
    }
}

fn client_volume(volume: &VolumeInfo, sdc: SdcId) -> Option<pb::Volume> {
    Some(pb::Volume { mappings: vec![volume.mapping(sdc)?.into()], ..plain_volume(volume) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_subset_has_only_what_the_client_sees() {
        let mapping = |sdc_id, iops_limit| pb::Mapping {
            sdc_id,
            access: pb::Access::ReadWrite.into(),
            iops_limit,
            bandwidth_limit: 7,
            mapped_epoch: 2,
            writable_epoch: 3,
        };
        let volume = |id: u64, pool_id, sdc| pb::Volume {
            id,
            name: format!("v{id}"),
            pool_id,
            size_bytes: 4096,
            vtree_id: id,
            epoch: 3,
            token_mode: pb::TokenMode::Lease.into(),
            mappings: vec![mapping(sdc, 5), mapping(99, 1)],
            ..Default::default()
        };
        let pool = |id| pb::Pool { id, name: format!("p{id}"), pg_count: 2, copies: 2, ..Default::default() };
        let pg = |pool_id| pb::Pg { id: Some(pb::PgId { pool_id, index: 1 }), epoch: 4, ..Default::default() };
        let sds = pb::Sds {
            id: 1,
            addresses: Some(pb::Addresses { data: "h:1".into(), control: "h:2".into(), ..Default::default() }),
            alive: true,
            ..Default::default()
        };
        let full = pb::ClusterMap {
            cluster_id: vec![1; 16],
            revision: 10,
            cluster_generation: 2,
            pools: vec![pool(1), pool(2)],
            sds: vec![sds],
            devices: vec![pb::Device { id: 8, sds_id: 1, uuid: vec![2; 16], incarnation: 3, ..Default::default() }],
            pgs: vec![pg(1), pg(2)],
            volumes: vec![volume(1, 1, 6), volume(2, 2, 7)],
            ..Default::default()
        };
        let map = ClusterMap::from_full(full).unwrap();
        let subset = ClusterMap::from_full(map.subset_for(SdcId(6))).unwrap();
        assert_eq!((subset.volumes.len(), subset.pools.len(), subset.pgs.len(), subset.revision.0), (1, 1, 1, 0));
        let before = map.volume_named("v1").unwrap();
        let after = subset.volume_named("v1").unwrap();
        assert_eq!(after.mappings, before.mappings[..1]);
        assert_eq!(VolumeInfo { mappings: before.mappings.clone(), ..after.clone() }, *before);
        assert_eq!(subset.pools.values().next(), map.pools.values().next());
        assert_eq!(subset.devices.values().next(), map.devices.values().next());
        assert_eq!(subset.sds.values().next().unwrap().data, map.sds.values().next().unwrap().data);
        assert_eq!((subset.generation, subset.cluster), (map.generation, map.cluster));
    }
}
