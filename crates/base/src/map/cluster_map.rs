//! The cluster map and how updates are applied to it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pflex_proto::{
    ids::{
        ChunkIndex, ClusterGeneration, ClusterId, DeviceId, DomainId, PgId, PgIndex, PoolId, Revision, SdcId, SdsId,
        VolumeId, VtreeId,
    },
    pb,
    pg_config::{MalformedMessage, PgConfig},
    sizes_and_chunk_to_pg::pg_of,
};

use super::{DeviceInfo, PoolInfo, SdcInfo, SdsInfo, Table, TableKey, Trees, VolumeInfo, Volumes, id_ranges};

/// Everything an SDS or SDC must know, as of one revision. Tables are shared between versions of the map: an update
/// copies only the part of them that it changes.
#[derive(Clone, Debug, Default)]
pub struct ClusterMap {
    /// The id of the cluster that this map describes.
    pub cluster: ClusterId,
    /// The revision of the last change applied to this cluster map.
    pub revision: Revision,
    /// The cluster generation, which each restore of the MDMs from a backup raises.
    pub generation: ClusterGeneration,
    /// A restore of the MDMs from a backup is in progress: no PG is served and no chunk is deleted (safety rule S19).
    pub recovering: bool,
    /// All MDMs and servers run 0.7.0 or later, so servers may store what earlier releases cannot read. Never unset.
    pub content_checks: bool,
    /// The names of the cluster's protection domains, by id.
    pub domains: Table<DomainId, String>,
    /// The cluster's storage pools, by id.
    pub pools: Table<PoolId, PoolInfo>,
    /// The cluster's storage servers, by id.
    pub sds: Table<SdsId, Arc<SdsInfo>>,
    /// The cluster's storage devices, by id.
    pub devices: Table<DeviceId, DeviceInfo>,
    /// The configuration of each of the cluster's placement groups.
    pub pgs: Table<PgId, Arc<PgConfig>>,
    /// For each device, the sorted PGs that name it. [`Self::insert_pg`] keeps this index.
    pub pgs_by_device: Table<DeviceId, Arc<Vec<PgId>>>,
    /// The cluster's client hosts, by id.
    pub sdcs: Table<SdcId, SdcInfo>,
    /// The cluster's volumes, by id.
    pub volumes: Volumes,
    /// The cluster's snapshot trees (volumes and snapshots that share data), by id.
    pub trees: Trees,
    /// The highest volume id allocated; `None` if the MDM cannot tell whether ids missing from `volumes` were deleted.
    pub last_volume: Option<VolumeId>,
    /// Sorted inclusive ranges of ids up to `last_volume` that are neither in `volumes` nor known to be deleted.
    pub unaccounted: Arc<[(VolumeId, VolumeId)]>,
    /// The projects, which servers keep for a restore of the MDMs; `None` if the MDM knows of no such thing.
    pub projects: Option<Arc<pb::ProjectList>>,
}

impl ClusterMap {
    /// Builds the cluster map from the full map that an MDM sends at the start of a watch.
    ///
    /// # Errors
    /// [`MalformedMessage`].
    pub fn from_full(full: pb::ClusterMap) -> Result<Self, MalformedMessage> {
        let cluster = ClusterId::from_slice(&full.cluster_id)
            .map_err(|source| MalformedMessage::Uuid { field: "cluster_id", source })?;
        let generation = ClusterGeneration(full.cluster_generation);
        let unaccounted =
            full.unaccounted_volumes.iter().map(|ids| (VolumeId(ids.first), VolumeId(ids.last))).collect();
        let last_volume = full.last_volume_id.map(VolumeId);
        let recovering = full.recovering;
        let mut map = Self { cluster, generation, recovering, last_volume, unaccounted, ..Self::default() };
        map.apply(pb::MapUpdate {
            revision: full.revision,
            domains: full.domains,
            pools: full.pools,
            sds: full.sds,
            devices: full.devices,
            pgs: full.pgs,
            sdcs: full.sdcs,
            volumes: full.volumes,
            trees: full.trees,
            projects: full.projects,
            content_checks_began: full.content_checks,
            ..pb::MapUpdate::default()
        })?;
        Ok(map)
    }

    /// Applies all changes of one revision. An update that is not newer changes nothing.
    ///
    /// # Errors
    /// [`MalformedMessage`]; the map may have part of the update then and must be listed again.
    pub fn apply(&mut self, update: pb::MapUpdate) -> Result<(), MalformedMessage> {
        let revision = Revision(update.revision);
        if revision <= self.revision && self.revision != Revision(0) {
            return Ok(());
        }
        update.domains.into_iter().for_each(|domain| self.domains.insert(DomainId(domain.id), domain.name));
        insert_all(&mut self.pools, update.pools, |pool: PoolInfo| (pool.id, pool))?;
        insert_all(&mut self.sds, update.sds, |sds: SdsInfo| (sds.id, Arc::new(sds)))?;
        insert_all(&mut self.devices, update.devices, |device: DeviceInfo| (device.id, device))?;
        insert_all(&mut self.sdcs, update.sdcs, |sdc: SdcInfo| (sdc.id, sdc))?;
        // Volume ids are allocated in order, and each appears as a volume or as the target snapshot tree of a volume
        // move.
        let targets = update.trees.iter().filter_map(|tree| Some(tree.moving.as_ref()?.to_tree_id));
        let newest = update.volumes.iter().map(|volume| volume.id).chain(targets).max().map(VolumeId);
        self.last_volume = self.last_volume.map(|last| last.max(newest.unwrap_or_default()));
        self.account_for(update.volumes.iter().map(|volume| VolumeId(volume.id)));
        for volume in update.volumes {
            self.volumes.insert(volume.try_into()?);
        }
        for tree in update.trees {
            self.trees.insert(tree.try_into()?);
        }
        for tree in update.removed_tree_ids {
            self.trees.remove(VtreeId(tree));
        }
        for pg in &update.pgs {
            let config = PgConfig::try_from(pg)?;
            // A PG's epoch only grows (invariant I3), so an older configuration can only be the sender's mistake and is
            // ignored.
            if self.pgs.get(&config.pg).is_none_or(|known| known.epoch <= config.epoch) {
                self.insert_pg(config);
            }
        }
        for removed in &update.removed {
            self.remove(removed);
        }
        self.projects = update.projects.map(Arc::new).or(self.projects.take());
        self.recovering &= !update.recovery_ended;
        self.content_checks |= update.content_checks_began;
        self.revision = revision;
        Ok(())
    }

    /// Adds or replaces a PG's configuration.
    pub fn insert_pg(&mut self, config: PgConfig) {
        self.index_pg(config.pg, &devices_of(&config));
        self.pgs.insert(config.pg, Arc::new(config));
    }

    /// Lists `pg` for exactly these devices, before its configuration changes.
    fn index_pg(&mut self, pg: PgId, devices: &BTreeSet<DeviceId>) {
        let before = self.pgs.get(&pg).map(|config| devices_of(config)).unwrap_or_default();
        for device in before.symmetric_difference(devices) {
            let mut pgs = self.pgs_by_device.get(device).cloned().unwrap_or_default();
            // Without the table's reference, a list that no other map shares is changed in place.
            self.pgs_by_device.remove(device);
            match pgs.binary_search(&pg) {
                Ok(at) => _ = Arc::make_mut(&mut pgs).remove(at),
                Err(at) => Arc::make_mut(&mut pgs).insert(at, pg),
            }
            if !pgs.is_empty() {
                self.pgs_by_device.insert(*device, pgs);
            }
        }
    }

    /// Returns the PGs that name `device` in any role. The cost does not depend on the other PGs.
    pub fn pgs_on(&self, device: DeviceId) -> impl Iterator<Item = &Arc<PgConfig>> {
        self.pgs_by_device.get(&device).into_iter().flat_map(|pgs| pgs.iter()).filter_map(|pg| self.pgs.get(pg))
    }

    /// Returns the PGs whose primary is `device`.
    pub fn pgs_led_by(&self, device: DeviceId) -> impl Iterator<Item = PgId> {
        self.pgs_on(device).filter(move |config| config.primary == Some(device)).map(|config| config.pg)
    }

    /// Removes volumes recovered after a restore from `unaccounted`, so that their later removal counts as a deletion.
    fn account_for(&mut self, volumes: impl Iterator<Item = VolumeId>) {
        let found: Vec<_> =
            volumes.filter(|id| id_ranges::contains(&self.unaccounted, *id)).map(|id| (id, id)).collect();
        if !found.is_empty() {
            self.unaccounted = id_ranges::subtract(&self.unaccounted, found).into();
        }
    }

    fn remove(&mut self, removed: &pb::Removed) {
        let small = u32::try_from(removed.id).unwrap_or(u32::MAX);
        match removed.kind() {
            pb::ObjectKind::Pool => {
                let pool = PoolId(small);
                if let Some(gone) = self.pools.get(&pool) {
                    for index in (0..gone.pg_count).map(PgIndex) {
                        self.index_pg(PgId { pool, index }, &BTreeSet::new());
                        self.pgs.remove(&PgId { pool, index });
                    }
                }
                self.pools.remove(&pool);
            }
            pb::ObjectKind::Sds => self.sds.remove(&SdsId(small)),
            pb::ObjectKind::Device => self.devices.remove(&DeviceId(small)),
            pb::ObjectKind::Sdc => self.sdcs.remove(&SdcId(small)),
            pb::ObjectKind::Volume => self.volumes.remove(VolumeId(removed.id)),
            pb::ObjectKind::Domain => self.domains.remove(&DomainId(small)),
            pb::ObjectKind::Unspecified => {}
        }
    }

    /// Returns whether this volume was explicitly deleted. Absence from the map is not proof: the volume may be newer
    /// than the map, or than the backup that the cluster was restored from.
    pub fn is_deleted(&self, volume: VolumeId) -> bool {
        let unaccounted = id_ranges::contains(&self.unaccounted, volume);
        self.last_volume.is_some_and(|last| volume <= last) && !unaccounted && !self.volumes.contains_key(&volume)
    }

    /// The placement group of a volume's chunk; none if the pool is not known (yet).
    pub fn pg_of(&self, volume: &VolumeInfo, chunk: ChunkIndex) -> Option<PgId> {
        let pool = self.pools.get(&volume.pool)?;
        Some(PgId { pool: pool.id, index: pg_of(volume.vtree, chunk, pool.pg_count) })
    }

    /// Finds a volume in the cluster map by its name.
    pub fn volume_named(&self, name: &str) -> Option<&VolumeInfo> {
        self.volumes.named(name)
    }

    /// Returns the time over which all devices spread their usage counts, if each has data of this many volumes. The
    /// leader then gets 200,000 figures a second.
    pub fn usage_spread(&self, volumes_on_device: usize) -> Duration {
        const FIGURES_PER_MESSAGE: usize = 20;
        let figures = self.devices.len() * (FIGURES_PER_MESSAGE + volumes_on_device);
        Duration::from_micros(5 * figures as u64)
    }

    /// Returns the pause between two usage counts of a device that has data of this many volumes.
    pub fn usage_interval(&self, volumes_on_device: usize) -> Duration {
        let for_device = Duration::from_millis(self.volumes.len() as u64);
        Duration::from_secs(1) + self.usage_spread(volumes_on_device).max(for_device)
    }

    /// Returns whether the MDM considers both `device` and its server up.
    pub fn is_device_up(&self, device: DeviceId) -> bool {
        let device = self.devices.get(&device).filter(|device| device.alive);
        device.and_then(|device| self.sds.get(&device.sds)).is_some_and(|sds| sds.alive)
    }
}

fn devices_of(config: &PgConfig) -> BTreeSet<DeviceId> {
    let in_sync = config.in_sync.iter().map(|member| member.device);
    let complete = config.coding.iter().flat_map(|coding| &coding.complete);
    config.replicas.iter().chain(complete).copied().chain(in_sync).chain(config.primary).collect()
}

fn insert_all<K: TableKey, M, P, V: Clone>(
    table: &mut Table<K, V>,
    messages: Vec<M>,
    row: fn(P) -> (K, V),
) -> Result<(), MalformedMessage>
where
    P: TryFrom<M, Error = MalformedMessage>,
{
    for message in messages {
        let (key, value) = row(P::try_from(message)?);
        table.insert(key, value);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(id: u64, name: &str) -> pb::Volume {
        pb::Volume { id, name: name.into(), pool_id: 1, size_bytes: 1 << 30, vtree_id: id, ..Default::default() }
    }

    fn map() -> ClusterMap {
        let pool = pb::Pool { id: 1, pg_count: 4, copies: 2, ..Default::default() };
        let full = pb::ClusterMap {
            cluster_id: vec![1; 16],
            revision: 10,
            pools: vec![pool],
            volumes: vec![volume(1, "a")],
            pgs: vec![pg(5)],
            ..Default::default()
        };
        ClusterMap::from_full(full).unwrap()
    }

    fn pg(epoch: u64) -> pb::Pg {
        pb::Pg { id: Some(pb::PgId { pool_id: 1, index: 0 }), epoch, ..Default::default() }
    }

    #[test]
    fn an_update_is_applied_once_and_whole() {
        let mut map = map();
        let removed = vec![pb::Removed { kind: pb::ObjectKind::Volume.into(), id: 1 }];
        let update = pb::MapUpdate { revision: 11, volumes: vec![volume(2, "b")], removed, ..Default::default() };
        map.apply(update).unwrap();
        assert!(map.volume_named("a").is_none());
        assert_eq!(map.volume_named("b").unwrap().id, VolumeId(2));
        map.apply(pb::MapUpdate { revision: 11, volumes: vec![volume(3, "c")], ..Default::default() }).unwrap();
        assert!(map.volume_named("c").is_none(), "a revision that is already there changes nothing");
    }

    #[test]
    fn a_volume_that_the_map_lacks_is_deleted_only_if_the_log_says_so() {
        let ids = |first, last| pb::VolumeIds { first, last };
        let full = pb::ClusterMap {
            cluster_id: vec![1; 16],
            revision: 10,
            pools: vec![pb::Pool { id: 1, pg_count: 4, copies: 2, ..Default::default() }],
            volumes: vec![volume(5, "a"), volume(9, "b")],
            last_volume_id: Some(10),
            unaccounted_volumes: vec![ids(2, 3), ids(7, 7)],
            ..Default::default()
        };
        let deleted = |map: &ClusterMap| (1..13).filter(|id| map.is_deleted(VolumeId(*id))).collect::<Vec<_>>();
        let mut map = ClusterMap::from_full(full.clone()).unwrap();
        assert_eq!(deleted(&map), [1, 4, 6, 8, 10], "newer, unaccounted and existing volumes are not deleted");
        let removed = vec![pb::Removed { kind: pb::ObjectKind::Volume.into(), id: 9 }];
        map.apply(pb::MapUpdate { revision: 11, volumes: vec![volume(12, "c")], removed, ..Default::default() })
            .unwrap();
        assert_eq!(deleted(&map), [1, 4, 6, 8, 9, 10, 11]);
        let silent = ClusterMap::from_full(pb::ClusterMap { last_volume_id: None, ..full }).unwrap();
        assert!(deleted(&silent).is_empty(), "the MDM does not track deleted volumes");
    }

    #[test]
    fn a_volume_recovered_after_a_restore_counts_as_deleted_once_removed() {
        let mut map =
            ClusterMap { last_volume: Some(VolumeId(9)), unaccounted: [(VolumeId(2), VolumeId(9))].into(), ..map() };
        map.apply(pb::MapUpdate { revision: 11, volumes: vec![volume(4, "back")], ..Default::default() }).unwrap();
        let removed = vec![pb::Removed { kind: pb::ObjectKind::Volume.into(), id: 4 }];
        map.apply(pb::MapUpdate { revision: 12, removed, ..Default::default() }).unwrap();
        assert_eq!([3, 4, 5].map(|id| map.is_deleted(VolumeId(id))), [false, true, false]);
    }

    #[test]
    fn removing_a_pool_removes_its_pgs() {
        let mut map = map();
        map.apply(pb::MapUpdate { revision: 11, pgs: vec![pg(5)], ..Default::default() }).unwrap();
        let removed = vec![pb::Removed { kind: pb::ObjectKind::Pool.into(), id: 1 }];
        map.apply(pb::MapUpdate { revision: 12, removed, ..Default::default() }).unwrap();
        assert!(map.pools.is_empty() && map.pgs.is_empty());
    }

    /// A benchmark of cluster map updates, not a test: run with `--run-ignored all --no-capture`.
    #[test]
    #[ignore = "a measurement"]
    fn cost_of_changing_one_volume_of_many() {
        const VOLUMES: u64 = 100_000;
        const CHANGES: u64 = 1_000;
        let volumes = (1..=VOLUMES).map(|id| volume(id, &format!("volume-{id}"))).collect();
        let pools = vec![pb::Pool { id: 1, pg_count: 4, copies: 2, ..Default::default() }];
        let full = pb::ClusterMap { cluster_id: vec![1; 16], revision: 1, pools, volumes, ..Default::default() };
        let began = std::time::Instant::now();
        let mut map = Arc::new(ClusterMap::from_full(full).unwrap());
        println!("a full map of {VOLUMES} volumes: {} ms", began.elapsed().as_millis());
        let plain: std::collections::HashMap<VolumeId, VolumeInfo> =
            map.volumes.iter().map(|(id, volume)| (*id, volume.as_ref().clone())).collect();
        let began = std::time::Instant::now();
        let copy = std::hint::black_box(plain.clone());
        println!("a copy of the whole table: {} us", began.elapsed().as_micros());
        assert_eq!(copy.len(), map.volumes.len());
        let mut took = std::time::Duration::ZERO;
        let mut compared = std::time::Duration::ZERO;
        for n in 0..CHANGES {
            let before = Arc::clone(&map);
            let volumes = vec![volume(1 + n * 7 % VOLUMES, "renamed")];
            let began = std::time::Instant::now();
            let mut next = map.as_ref().clone();
            next.apply(pb::MapUpdate { revision: 2 + n, volumes, ..Default::default() }).unwrap();
            map = Arc::new(next);
            took += began.elapsed();
            let began = std::time::Instant::now();
            assert_eq!(map.volumes.changed_since(&before.volumes).len(), 1);
            compared += began.elapsed();
        }
        let each = |all: std::time::Duration| all.as_micros() / u128::from(CHANGES);
        println!("a change of one: {} us; finding what changed: {} us", each(took), each(compared));
    }

    #[test]
    fn epochs_only_grow() {
        let mut map = map();
        map.apply(pb::MapUpdate { revision: 12, pgs: vec![pg(4)], ..Default::default() }).unwrap();
        assert_eq!(map.pgs.values().next().unwrap().epoch.get(), 5);
    }

    #[test]
    fn a_recovery_ends_once() {
        let full = pb::ClusterMap { cluster_id: vec![1; 16], revision: 10, recovering: true, ..Default::default() };
        let mut map = ClusterMap::from_full(full).unwrap();
        map.apply(pb::MapUpdate { revision: 11, ..Default::default() }).unwrap();
        assert!(map.recovering);
        map.apply(pb::MapUpdate { revision: 12, recovery_ended: true, ..Default::default() }).unwrap();
        map.apply(pb::MapUpdate { revision: 13, ..Default::default() }).unwrap();
        assert!(!map.recovering);
    }

    #[test]
    fn the_pgs_of_a_device_follow_each_change_and_leave_earlier_maps_alone() {
        let pg = |index, epoch, replicas: &[u32]| pb::Pg {
            id: Some(pb::PgId { pool_id: 1, index }),
            epoch,
            replica_device_ids: replicas.to_vec(),
            ..Default::default()
        };
        let indexes = |map: &ClusterMap| {
            [7, 8, 9].map(|device| Vec::from_iter(map.pgs_on(DeviceId(device)).map(|config| config.pg.index.0)))
        };
        let mut map = map();
        map.apply(pb::MapUpdate {
            revision: 11,
            pgs: vec![pg(3, 9, &[7, 8]), pg(2, 9, &[8, 7])],
            ..Default::default()
        })
        .unwrap();
        let earlier = map.clone();
        map.apply(pb::MapUpdate { revision: 12, pgs: vec![pg(2, 10, &[8, 9])], ..Default::default() }).unwrap();
        assert_eq!(indexes(&map), [vec![3], vec![2, 3], vec![2]]);
        assert_eq!(indexes(&earlier), [vec![2, 3], vec![2, 3], vec![]]);
        let removed = vec![pb::Removed { kind: pb::ObjectKind::Pool.into(), id: 1 }];
        map.apply(pb::MapUpdate { revision: 13, removed, ..Default::default() }).unwrap();
        assert!(map.pgs_by_device.is_empty());
    }

    #[test]
    fn content_checks_stay_on_and_reach_a_stored_map() {
        let before = map();
        let mut map = before.clone();
        map.apply(pb::MapUpdate { revision: 11, content_checks_began: true, ..Default::default() }).unwrap();
        map.apply(pb::MapUpdate { revision: 12, ..Default::default() }).unwrap();
        assert!(ClusterMap::from_full(map.to_full()).unwrap().content_checks);
        let mut stored = before.clone();
        assert!(!stored.content_checks);
        stored.apply(map.update_since(&before)).unwrap();
        assert!(stored.content_checks);
    }

    #[test]
    fn a_malformed_map_is_refused() {
        let bad = pb::Pool { id: 1, pg_count: 3, ..Default::default() };
        let full = pb::ClusterMap { cluster_id: vec![1; 16], pools: vec![bad], ..Default::default() };
        assert!(ClusterMap::from_full(full).is_err());
        assert!(ClusterMap::from_full(pb::ClusterMap { cluster_id: vec![1; 3], ..Default::default() }).is_err());
    }
}
