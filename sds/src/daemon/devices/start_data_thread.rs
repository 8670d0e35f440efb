//! Puts an opened and registered device into service: starts its data thread and feeds it cluster maps.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use pflex_common::{clock::MonotonicTime, map, net::TlsContext};
use pflex_proto::ids::{ClusterGeneration, ClusterId, DeviceId, Member, Revision, SdsId};
use tokio::sync::mpsc;

use super::OpenDevice;
use crate::{
    daemon::{SdsError, Server, recovery::map_catalog::DeviceCopy},
    device::FileConfig,
    worker::{self, Command, DeviceHandle, Report, WorkerConfig},
};

/// How often the catalog is offered to a device without a new map: it may have been converted, or found room.
const CATALOG_INTERVAL: Duration = Duration::from_millis(500);

/// The settings shared by devices that were opened and registered together.
pub(crate) struct DataThreadSettings {
    pub(crate) cluster: ClusterId,
    pub(crate) sds: SdsId,
    pub(crate) generation: ClusterGeneration,
    pub(crate) opened_at: MonotonicTime,
    /// The revision of the first cluster map that has these devices' registration.
    pub(crate) registered: Revision,
    pub(crate) busy_poll: Duration,
    pub(crate) restore_grace: Duration,
    pub(crate) seal_age: Duration,
    pub(crate) tls: TlsContext,
    pub(crate) reports: mpsc::Sender<Report>,
}

impl DataThreadSettings {
    /// Records the id that the MDM assigned to a device, and starts its data thread.
    pub(crate) fn start(&self, device: DeviceId, open: OpenDevice) -> Result<DeviceHandle, SdsError> {
        let OpenDevice { file, mut store, opened } = open;
        let FileConfig { path, journal_path, .. } = FileConfig::default_layout(&file.path);
        let marked = store.mark_generation(self.generation).and_then(|()| store.mark_registered(device));
        marked.map_err(|source| SdsError::Device { path: file.path, source })?;
        if file.discard == Some(false) {
            store.disable_discards();
        }
        let own = Member { device, sds: self.sds, incarnation: opened.superblock.incarnation };
        let worker = WorkerConfig {
            cluster: self.cluster,
            own,
            store,
            opened,
            opened_at: self.opened_at,
            registered: self.registered,
            stale_replica_grace: worker::STALE_REPLICA_GRACE,
            restore_grace: self.restore_grace,
            seal_age: self.seal_age,
            busy_poll: self.busy_poll,
            tls: self.tls.clone(),
            reports: self.reports.clone(),
        };
        let handle = worker::spawn(worker).map_err(SdsError::Threads)?;
        handle.counters.path.get_or_init(|| path.clone());
        if let Some(journal) = journal_path {
            handle.counters.files.get_or_init(|| [path, journal]);
        }
        Ok(handle)
    }
}

/// Forwards each cluster map to one device, after storing it there. Every device has its own task, so that a hung one
/// cannot block the others.
pub(crate) async fn feed_maps(server: Arc<Server>, device: DeviceHandle, mut watcher: map::Watcher) {
    let mut catalog = DeviceCopy::new(device.own);
    while !device.has_ended() {
        let (map, is_new) = match tokio::time::timeout(CATALOG_INTERVAL, watcher.changed()).await {
            Ok(Ok(())) => (watcher.borrow_and_update().clone(), true),
            Ok(Err(_closed)) => return,
            Err(_elapsed) => (watcher.borrow().clone(), false),
        };
        let Some(map) = map else { continue };
        if map.generation != server.generation {
            // The cluster was restored from a backup. No device may act on the restored map before this server has
            // reported its newer state to the MDM, so restart (safety rule S19).
            return server.restored.cancel();
        }
        if let Some(medium) = device.counters.metadata.catalog().filter(|_| device.counters.poison.get().is_none())
            && catalog.record(medium, &map, Instant::now()).await
        {
            device.counters.metadata.note_catalog_stored();
        }
        device.counters.metadata.set_catalog_failure(catalog.lasting_failure());
        if is_new {
            device.send(Command::Map(map)).await;
        }
    }
}

/// Tracks the cluster map revision, so that a server without any open device still confirms new maps. Unmapping a
/// volume waits for every server's confirmation.
pub(crate) async fn track_map_revision(server: Arc<Server>, mut watcher: map::Watcher) {
    while watcher.changed().await.is_ok() {
        let map = watcher.borrow_and_update().clone();
        if let Some(map) = map.filter(|map| map.generation == server.generation) {
            server.inventory.set_map_revision(map.revision);
        }
    }
}
