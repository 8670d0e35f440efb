//! The volumes mapped to this client, as the map has them, offered as NBD exports under their names.
//!
//! A snapshot is a volume called `volume@snapshot`, with mappings of its own. Internal volumes are not exports.
//! `NAME/replicas-of/SERVER` is an unlisted, read-only export of what that server's replicas hold.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use pflex_common::map::{Access, ClusterMap, Limits, MappingIdentity, PoolInfo, VolumeInfo, Watcher};
use pflex_common::shutdown::Shutdown;
use pflex_proto::auth::io_token::TokenMode;
use pflex_proto::ids::{ClusterGeneration, Revision, SdcId, VolumeEpoch, VolumeId};
use pflex_proto::{data::REPLICAS_OF, id_in_place_of_name, internal_volume};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::{InternalVolumes, nvme_gateway::ActiveHosts, wrapping_key_reload::WrappingKeys};
use crate::{
    block::{Export, ExportInfo, ExportSummary, Exports, MINIMUM_BLOCK_SIZE, OpenError},
    engine::{
        Engine, TokenKeeper, Volume, VolumeSpec,
        qos_and_stats_backend::{MeteredBackend, Usage},
        split_into_chunks::Layout,
    },
    volume_encryption::{SECTOR, VolumeCipher},
};

/// How long to wait for an unknown export name to appear: the cluster map reaches this client shortly after `volume
/// map` returns.
const NAME_GRACE: Duration = Duration::from_millis(500);
/// The same while the map is not authoritative, and so cannot show that a name is unknown.
const CATCH_UP_GRACE: Duration = Duration::from_secs(5);

/// A volume and its mapping to this client, as of one cluster map.
#[derive(Clone, Debug)]
pub(crate) struct MappedVolume {
    pub(crate) spec: VolumeSpec,
    pub(crate) info: ExportInfo,
    pub(crate) identity: MappingIdentity,
    epoch: VolumeEpoch,
    limits: Limits,
    /// The volume's QoS throttle and latency statistics, kept for as long as it is mapped to this client.
    usage: Arc<Usage>,
    /// Cancelled when the volume is no longer mapped to this client.
    pub(crate) ended: CancellationToken,
    /// Cancelled when `identity`, or the size or access mode in `info`, is outdated, and with `ended`.
    pub(crate) outdated: CancellationToken,
    /// The volume's wrapped data key; empty if it is unencrypted.
    pub(crate) wrapped_key: Arc<[u8]>,
}

/// Orders cluster maps, also across a restore of the MDMs.
pub(super) type MapVersion = (ClusterGeneration, Revision);

/// The mapped volumes by id.
#[derive(Debug, Default)]
struct ById {
    volumes: HashMap<VolumeId, MappedVolume>,
    /// The version of the map; `None` if it is from the offline-start cache, or from MDMs that are being restored.
    version: Option<MapVersion>,
}

/// The volumes mapped to one client.
#[derive(Debug)]
pub struct MappedVolumes {
    engine: Arc<Engine>,
    keeper: Arc<TokenKeeper>,
    sdc: SdcId,
    volumes: RwLock<BTreeMap<String, MappedVolume>>,
    by_id: RwLock<Arc<ById>>,
    /// The first map that has this process's registration.
    registered: OnceLock<MapVersion>,
    /// The last cluster map applied, used to skip unchanged volumes in the next one.
    last_map: Mutex<ClusterMap>,
    changes: watch::Sender<u64>,
    /// Unwraps the keys of encrypted volumes.
    keys: WrappingKeys,
    internal: Arc<InternalVolumes>,
    hosts: ActiveHosts,
}

/// Returns what the IO engine needs to know about a volume.
pub(super) fn volume_spec(volume: &VolumeInfo, pool: &PoolInfo) -> VolumeSpec {
    let layout = Layout { pool: pool.id, pg_count: pool.pg_count, vtree: volume.vtree, layer: volume.layer };
    let per_io = volume.token_mode == TokenMode::PerIo;
    VolumeSpec { id: volume.id, name: volume.name.clone(), layout, writeback: pool.writeback, per_io }
}

/// Keeps the set of exports in step with the cluster map until `shutdown`.
pub(super) async fn follow(volumes: Arc<MappedVolumes>, mut watcher: Watcher, shutdown: Shutdown) {
    let work = async {
        while watcher.changed().await.is_ok() {
            let map = watcher.borrow_and_update().clone();
            volumes.apply_map(map.as_deref());
        }
    };
    shutdown.run_until_cancelled(work).await;
}

impl MappedVolumes {
    pub(super) fn new(engine: Arc<Engine>, keeper: Arc<TokenKeeper>, sdc: SdcId, keys: WrappingKeys) -> Self {
        Self {
            internal: Arc::new(InternalVolumes::new(Arc::clone(&engine), Arc::clone(&keeper), sdc)),
            hosts: ActiveHosts::default(),
            engine,
            keeper,
            sdc,
            volumes: RwLock::default(),
            by_id: RwLock::default(),
            registered: OnceLock::new(),
            last_map: Mutex::default(),
            changes: watch::Sender::new(0),
            keys,
        }
    }

    /// Returns the IO engine that serves this client's mapped volumes.
    pub const fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    pub(super) const fn internal(&self) -> &Arc<InternalVolumes> {
        &self.internal
    }

    pub(super) const fn client_id(&self) -> SdcId {
        self.sdc
    }

    pub(super) fn client_name(&self) -> String {
        self.map().sdcs.get(&self.sdc).map(|sdc| sdc.name.clone()).unwrap_or_default()
    }

    pub(super) const fn hosts(&self) -> &ActiveHosts {
        &self.hosts
    }

    /// Returns the volumes of this client's applications, and those of its NVMe hosts.
    pub(super) fn application_volumes(&self) -> Vec<Arc<Volume>> {
        [self.engine.volumes(), self.hosts.volumes()].concat()
    }

    /// Applies a cluster map. Routes to the primaries are updated first, so that a new volume is usable at once.
    pub fn apply_map(&self, map: Option<&ClusterMap>) {
        let Some(map) = map else { return };
        // The cached map has revision 0.
        let version = (map.revision.0 > 0 && !map.recovering).then_some((map.generation, map.revision));
        let mut last_map = self.last_map.lock().unwrap_or_else(PoisonError::into_inner);
        // MDMs restored from a backup lack newer volumes until the servers have reported them (safety rule S19). Keep
        // the exports meanwhile; their IO waits.
        let keeps_exports = map.recovering && !self.read().is_empty();
        let listed = if keeps_exports { &*last_map } else { map };
        let map = &ClusterMap { volumes: listed.volumes.clone(), pools: listed.pools.clone(), ..map.clone() };
        let before = std::mem::replace(&mut *last_map, map.clone());
        drop(last_map);
        let same_routes =
            map.pgs.is_same(&before.pgs) && map.devices.is_same(&before.devices) && map.sds.is_same(&before.sds);
        if !same_routes {
            let addresses = map.devices.values().filter_map(|device| {
                let sds = map.sds.get(&device.sds)?;
                Some((device.id, (device.sds, sds.data.clone()?)))
            });
            self.engine.routes().set_configs(map.pgs.clone());
            self.engine.routes().replace(map.pgs.values().map(AsRef::as_ref), addresses);
        }

        // A rename can turn an internal volume into an export, or the reverse. Its old handles must be closed first.
        self.internal.remove_unmapped(map);
        let mut present = self.volumes_in(&before, map);
        let previous = self.by_id();
        let mut outdated = Vec::new();
        for new in present.values_mut() {
            let auth = self.keeper.auth(new.spec.id);
            let known = previous.volumes.get(&new.spec.id);
            if let Some(known) = known {
                // NBD connections to a volume that stays mapped survive the change.
                new.ended = known.ended.clone();
                new.usage = Arc::clone(&known.usage);
                let terms = |mapped: &MappedVolume| (mapped.info.size, mapped.info.read_only, mapped.identity);
                if terms(known) == terms(new) {
                    new.outdated = known.outdated.clone();
                } else {
                    new.outdated = known.ended.child_token();
                    outdated.push(&known.outdated);
                }
            }
            new.usage.throttle.set(new.limits);
            if known.is_none() {
                info!(volume = new.spec.name, size = new.info.size.0, read_only = new.info.read_only, "volume mapped");
            }
            // A higher volume epoch revokes the IO token (safety rule S20), and an old token does not cover a new size
            // or access mode. Request a new token before any IO is refused.
            let covers = |known: &MappedVolume| {
                let before = &known.info;
                let now = &new.info;
                known.epoch == new.epoch && (before.size, before.read_only) == (now.size, now.read_only)
            };
            if known.is_some_and(|known| !covers(known)) {
                drop(auth.request_newer(auth.version()));
            }
            // Create the engine volume now, so that it has statistics before it is opened; an open one gets the new
            // name or layout.
            if known.is_none_or(|known| known.spec != new.spec) {
                self.engine.volume(new.spec.clone(), &auth);
            }
        }
        let volumes = present.values().map(|new| (new.spec.id, new.clone())).collect();
        let by_id = Arc::new(ById { volumes, version });
        *self.by_id.write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(&by_id);
        *self.volumes.write().unwrap_or_else(PoisonError::into_inner) = present;
        // Only now, so that a device that reconnects finds the new size.
        outdated.into_iter().for_each(CancellationToken::cancel);
        for old in previous.volumes.values().filter(|old| !by_id.volumes.contains_key(&old.spec.id)) {
            info!(volume = old.spec.name, "volume unmapped");
            self.engine.close_volume(old.spec.id);
            old.ended.cancel();
            // Lift the limits of the unmapped volume, so that its throttled requests fail like the others.
            old.usage.throttle.set(Limits::default());
            self.engine.remove_volume(old.spec.id);
            self.keeper.remove_volume(old.spec.id);
        }
        self.internal.add_mapped(&before, map);
        self.changes.send_modify(|count| *count += 1);
    }

    /// Returns the volumes mapped to this client in `map`, reusing entries that are unchanged since `before`.
    fn volumes_in(&self, before: &ClusterMap, map: &ClusterMap) -> BTreeMap<String, MappedVolume> {
        let mapped =
            |volume: &VolumeInfo| self.mapped_volume(map, volume).map(|mapped| (mapped.spec.name.clone(), mapped));
        if !map.pools.is_same(&before.pools) {
            return map.volumes.mapped_to(self.sdc).filter_map(mapped).collect();
        }
        let changed: HashSet<_> = map.volumes.changed_since(&before.volumes).into_iter().collect();
        let mut present = self.read().clone();
        present.retain(|_, known| !changed.contains(&known.spec.id));
        present.extend(changed.iter().filter_map(|id| map.volumes.get(id)).filter_map(|volume| mapped(volume)));
        present
    }

    fn mapped_volume(&self, map: &ClusterMap, volume: &VolumeInfo) -> Option<MappedVolume> {
        let mapping = volume.mapping(self.sdc).filter(|_| !internal_volume::is_internal(&volume.name))?;
        let pool = map.pools.get(&volume.pool)?;
        let info = ExportInfo {
            name: volume.name.clone(),
            description: format!("pflex volume {} in pool {}", volume.id, pool.name),
            size: volume.size,
            read_only: mapping.access == Access::ReadOnly,
            minimum_block: if volume.wrapped_key.is_empty() { MINIMUM_BLOCK_SIZE } else { SECTOR },
        };
        let spec = volume_spec(volume, pool);
        let epoch = volume.epoch;
        let limits = mapping.limits;
        let ended = CancellationToken::new();
        let usage = self.engine.enter(Usage::new);
        let wrapped_key = Arc::from(volume.wrapped_key.as_slice());
        let identity = mapping.identity;
        let outdated = ended.child_token();
        Some(MappedVolume { spec, info, identity, epoch, limits, usage, outdated, ended, wrapped_key })
    }

    /// Whether a missing mapping is known not to exist. That is unknown while the map comes from the offline-start
    /// cache, from MDMs that are being restored, or from a follower that lags behind this process's registration.
    pub(crate) fn is_authoritative(&self) -> bool {
        self.is_current(&self.by_id())
    }

    /// Records the map version of a registration. Only the first counts.
    pub(super) fn set_registered(&self, version: MapVersion) {
        if self.registered.set(version).is_ok() {
            self.changes.send_modify(|count| *count += 1);
        }
    }

    fn is_current(&self, by_id: &ById) -> bool {
        by_id.version.zip(self.registered.get()).is_some_and(|(version, registered)| version >= *registered)
    }

    /// Returns a mapped volume and [`Self::is_authoritative`], both as of the same cluster map.
    pub(crate) fn get(&self, volume: VolumeId) -> (Option<MappedVolume>, bool) {
        let by_id = self.by_id();
        (by_id.volumes.get(&volume).cloned(), self.is_current(&by_id))
    }

    /// Whether the cluster no longer has this volume.
    pub(crate) fn is_deleted(&self, volume: VolumeId) -> bool {
        let is_authoritative = self.is_authoritative();
        let map = self.map();
        is_authoritative && !map.recovering && map.volumes.get(&volume).is_none()
    }

    /// Returns how many other clients have the volume mapped read-only, and how many read-write.
    pub(crate) fn other_mappings(&self, volume: VolumeId) -> (u32, u32) {
        let map = self.map();
        let others = map.volumes.get(&volume).into_iter().flat_map(|volume| &volume.mappings);
        others.filter(|mapping| mapping.sdc != self.sdc).fold((0, 0), |(readers, writers), mapping| {
            match mapping.access {
                Access::ReadOnly => (readers + 1, writers),
                Access::ReadWrite => (readers, writers + 1),
            }
        })
    }

    /// Returns a receiver that is notified after each cluster map has been applied.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Finds a volume by its name or `id:N`.
    pub(crate) fn lookup(&self, reference: &str) -> Option<MappedVolume> {
        match id_in_place_of_name::id_of(reference) {
            Some(id) => self.get(VolumeId(id)).0,
            None => self.read().get(reference).cloned(),
        }
    }

    /// Returns what `find` finds within `limit`.
    pub(super) async fn wait_for(
        &self,
        limit: Duration,
        find: impl Fn() -> Option<MappedVolume>,
    ) -> Option<MappedVolume> {
        let mut changes = self.subscribe();
        let found = async {
            loop {
                if let Some(mapped) = find() {
                    return Some(mapped);
                }
                changes.changed().await.ok()?;
            }
        };
        tokio::time::timeout(limit, found).await.ok().flatten()
    }

    /// Opens a handle on a volume, and returns it with its token from `Volume::session`. `None` if the volume has just
    /// been unmapped.
    pub(crate) fn backend(
        &self,
        mapped: &MappedVolume,
        cipher: Option<VolumeCipher>,
    ) -> Option<(MeteredBackend, CancellationToken)> {
        let id = mapped.spec.id;
        let volume = self.engine.volume(mapped.spec.clone(), &self.keeper.auth(id));
        if mapped.ended.is_cancelled() {
            // The volume was unmapped while being opened: remove its IO engine state, which was just recreated.
            self.engine.remove_volume(id);
            self.keeper.remove_volume(id);
            return None;
        }
        let session = volume.session(&mapped.ended);
        Some((MeteredBackend::new(volume, session.clone(), Arc::clone(&mapped.usage), cipher), session))
    }

    /// Returns each mapped volume's QoS throttle and statistics, and whether it is read-only.
    pub(super) fn usage(&self) -> HashMap<VolumeId, (Arc<Usage>, bool)> {
        let volumes = self.read();
        volumes.values().map(|one| (one.spec.id, (Arc::clone(&one.usage), one.info.read_only))).collect()
    }

    pub(super) const fn keys(&self) -> &WrappingKeys {
        &self.keys
    }

    /// The encrypted volumes that no key of this client opens, each with cause and remedy.
    pub(super) fn locked(&self) -> BTreeMap<VolumeId, String> {
        let volumes = self.read();
        let encrypted = volumes.values().filter(|one| !one.wrapped_key.is_empty());
        encrypted.filter_map(|one| Some((one.spec.id, self.keys.unwrap(&one.wrapped_key).err()?))).collect()
    }

    /// Waits until a new cluster map makes the set of volumes without a key ([`Self::locked`]) differ from `known`.
    /// Cancel-safe.
    pub(super) async fn locked_changed(&self, known: &BTreeMap<VolumeId, String>) {
        let mut changes = self.changes.subscribe();
        while self.locked() == *known && changes.changed().await.is_ok() {}
    }

    /// Finds a volume by name. The empty name selects the only volume, if exactly one is mapped.
    fn find(&self, name: &str) -> Option<MappedVolume> {
        let volumes = self.read();
        match name {
            "" if volumes.len() == 1 => volumes.values().next().cloned(),
            name => volumes.get(name).cloned(),
        }
    }

    /// Builds the error for an unknown export. Snapshot details are revealed only if the parent volume is mapped here.
    fn unknown_export_error(&self, name: &str) -> OpenError {
        let parts = name.split_once('@').filter(|(volume, _)| self.read().contains_key(*volume));
        if parts.is_some() && !internal_volume::is_internal(name) && self.map().volume_named(name).is_some() {
            let reason = format!("the snapshot is not mapped to this client; run `pflex volume map {name} CLIENT`");
            return OpenError::Refused { name: name.to_owned(), reason };
        }
        if !self.is_authoritative() {
            return OpenError::Unconfirmed { name: name.to_owned() };
        }
        match parts {
            Some((volume, snapshot)) => OpenError::NoSnapshot { volume: volume.into(), snapshot: snapshot.into() },
            None => OpenError::Unknown { name: name.to_owned() },
        }
    }

    fn map(&self) -> ClusterMap {
        self.last_map.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the volume's cipher, or `None` if it is unencrypted. The error says why no key of this client fits.
    pub(crate) fn cipher(&self, mapped: &MappedVolume) -> Result<Option<VolumeCipher>, String> {
        if mapped.wrapped_key.is_empty() {
            return Ok(None);
        }
        Ok(Some(VolumeCipher::new(&self.keys.unwrap(&mapped.wrapped_key)?)))
    }

    pub(crate) fn has_key_file(&self) -> bool {
        self.keys.has_file()
    }

    /// Like [`Self::cipher`], but reloads the key file before it fails: the key may have been added a moment ago.
    pub(crate) async fn cipher_with_reload(&self, mapped: &MappedVolume) -> Result<Option<VolumeCipher>, String> {
        if let Ok(cipher) = self.cipher(mapped) {
            return Ok(cipher);
        }
        self.keys.reload().await;
        self.cipher(mapped)
    }

    fn by_id(&self) -> Arc<ById> {
        Arc::clone(&self.by_id.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn read(&self) -> std::sync::RwLockReadGuard<'_, BTreeMap<String, MappedVolume>> {
        self.volumes.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Exports for MappedVolumes {
    type Backend = MeteredBackend;

    fn list(&self) -> Vec<ExportSummary> {
        let summary =
            |info: &ExportInfo| ExportSummary { name: info.name.clone(), description: info.description.clone() };
        self.read().values().map(|mapped| summary(&mapped.info)).collect()
    }

    async fn open(&self, export: &str) -> Result<Export<MeteredBackend>, OpenError> {
        let (name, server) = export.split_once(REPLICAS_OF).map_or((export, None), |(name, sds)| (name, Some(sds)));
        let grace = if self.is_authoritative() { NAME_GRACE } else { CATCH_UP_GRACE };
        let mapped = self.wait_for(grace, || self.find(name)).await.ok_or_else(|| self.unknown_export_error(name))?;
        let refused = |reason| OpenError::Refused { name: mapped.info.name.clone(), reason };
        let cipher = self.cipher_with_reload(&mapped).await.map_err(refused)?;
        let unmapped = || OpenError::Unknown { name: name.to_owned() };
        let (mut backend, ended) = self.backend(&mapped, cipher).ok_or_else(unmapped)?;
        let mut info = mapped.info.clone();
        if let Some(server) = server {
            let id = self.map().sds.values().find(|sds| sds.name == server).map(|sds| sds.id);
            backend.read_replicas_of(id.ok_or_else(|| refused(format!("there is no server {server}")))?);
            info = ExportInfo { name: format!("{}{REPLICAS_OF}{server}", info.name), read_only: true, ..info };
        }
        Ok(Export { info, backend: Arc::new(backend), ended })
    }

    /// Resolves the base snapshot of a changed-block query within the export's snapshot tree: by `id:N`, by its short
    /// name within the same volume, or by its full name.
    fn base_snapshot(&self, export: &ExportInfo, snapshot: &str) -> Option<VolumeId> {
        let map = self.map();
        let tree = self.find(&export.name)?.spec.layout.vtree;
        let volume = export.name.rsplit_once('@').map_or(export.name.as_str(), |(volume, _)| volume);
        let base = match id_in_place_of_name::id_of(snapshot) {
            Some(id) => map.volumes.get(&VolumeId(id))?.as_ref(),
            None => map.volume_named(&format!("{volume}@{snapshot}")).or_else(|| map.volume_named(snapshot))?,
        };
        (base.layers.frozen && base.vtree == tree && !internal_volume::is_internal(&base.name)).then_some(base.id)
    }
}

#[cfg(test)]
mod tests {
    use pflex_common::net::TlsContext;
    use pflex_proto::{
        ids::{ClusterId, ProcessId},
        pb,
    };

    use super::*;
    use crate::engine::{Identity, IoTimeouts, Routes, UnflushedMarks};

    fn no_volumes() -> (MappedVolumes, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let process = ProcessId::from_bytes([1; 16]);
        let identity = Identity { cluster: ClusterId::default(), sdc: SdcId(1), process, boot: 1 };
        let routes = Arc::new(Routes::new(&TlsContext::plaintext()));
        let engine = Engine::new(identity, IoTimeouts::default(), routes, UnflushedMarks::in_dir(dir.path().into()));
        (MappedVolumes::new(engine, Arc::default(), identity.sdc, WrappingKeys::default()), dir)
    }

    #[tokio::test(start_paused = true)]
    async fn an_outdated_map_still_tells_an_unmapped_snapshot_from_a_missing_one() {
        let (volumes, _dir) = no_volumes();
        let mapping = pb::Mapping { sdc_id: 1, access: pb::Access::ReadWrite.into(), ..Default::default() };
        let volume = pb::Volume { pool_id: 1, size_bytes: 4096, vtree_id: 1, ..Default::default() };
        let map = pb::ClusterMap {
            cluster_id: ClusterId::default().as_bytes().to_vec(),
            revision: 1,
            pools: vec![pb::Pool { id: 1, pg_count: 1, copies: 2, ..Default::default() }],
            volumes: vec![
                pb::Volume { id: 1, name: "db".into(), mappings: vec![mapping], ..volume.clone() },
                pb::Volume { id: 2, name: "db@monday".into(), ..volume },
            ],
            ..Default::default()
        };
        volumes.apply_map(Some(&ClusterMap::from_full(map).unwrap()));
        assert!(matches!(volumes.open("db@monday").await.err(), Some(OpenError::Refused { .. })));
        assert!(matches!(volumes.open("db@tuesday").await.err(), Some(OpenError::Unconfirmed { .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_authoritative_map_refuses_a_name_early_or_calls_it_unknown() {
        let (volumes, _dir) = no_volumes();
        let unconfirmed = OpenError::Unconfirmed { name: "db".into() };
        let unknown = OpenError::Unknown { name: "db".into() };
        // The cached map, a lagging follower's, and the one with the registration.
        let cases = [(0, CATCH_UP_GRACE, &unconfirmed), (1, CATCH_UP_GRACE, &unconfirmed), (2, NAME_GRACE, &unknown)];
        for (revision, grace, error) in cases {
            if revision > 0 {
                volumes.set_registered((ClusterMap::default().generation, Revision(2)));
            }
            volumes.apply_map(Some(&ClusterMap { revision: Revision(revision), ..ClusterMap::default() }));
            let started = tokio::time::Instant::now();
            assert_eq!(volumes.open("db").await.err().as_ref(), Some(error));
            assert_eq!(started.elapsed(), grace, "revision {revision}");
        }
    }
}
