//! Puts a device into service: the data thread of one that was opened and registered, and the maps that it is fed.

use std::{sync::Arc, time::Duration};

use pflex_common::{clock::MonotonicTime, map};
use pflex_proto::ids::{ClusterId, DeviceId, Member, Revision, SdsId};
use tokio::sync::mpsc;

use super::{SdsError, Server, devices::OpenDevice};
use crate::worker::{self, Command, DeviceHandle, Report, WorkerConfig};

/// What devices that were opened and registered together have in common.
pub(super) struct Common {
    pub(super) cluster: ClusterId,
    pub(super) sds: SdsId,
    pub(super) opened_at: MonotonicTime,
    /// The revision of the map that has their registration.
    pub(super) registered: Revision,
    pub(super) busy_poll: Duration,
    pub(super) reports: mpsc::Sender<Report>,
}

impl Common {
    /// Starts the data thread of a device that the MDM gave this id.
    pub(super) fn start(&self, device: DeviceId, open: OpenDevice) -> Result<DeviceHandle, SdsError> {
        let OpenDevice { file, mut store, opened } = open;
        store.registered(device).map_err(|source| SdsError::Device { path: file.path, source })?;
        let own = Member { device, sds: self.sds, incarnation: opened.superblock.incarnation };
        let worker = WorkerConfig {
            cluster: self.cluster,
            own,
            store,
            opened,
            opened_at: self.opened_at,
            registered: self.registered,
            departed_grace: worker::DEPARTED_GRACE,
            busy_poll: self.busy_poll,
            reports: self.reports.clone(),
        };
        worker::spawn(worker).map_err(SdsError::Threads)
    }
}

/// One task for each device: one that hangs must not keep the map from the others.
pub(super) async fn feed_maps(server: Arc<Server>, device: DeviceHandle, mut watcher: map::Watcher) {
    while watcher.changed().await.is_ok() {
        let Some(map) = watcher.borrow_and_update().clone() else { continue };
        if map.generation != server.generation {
            // S19: no device acts on it before the cluster has heard what this server knows.
            return server.restored.cancel();
        }
        device.send(Command::Map(map)).await;
    }
}

/// Lets a server whose devices are all refused confirm maps, so that unmaps do not wait for it.
pub(super) async fn track_map_revision(server: Arc<Server>, mut watcher: map::Watcher) {
    while watcher.changed().await.is_ok() {
        let map = watcher.borrow_and_update().clone();
        if let Some(map) = map.filter(|map| map.generation == server.generation) {
            server.roster.set_map_revision(map.revision);
        }
    }
}
