//! The devices of this server process: those that serve, and those that could not be opened (refused).

use std::sync::{Arc, PoisonError, RwLock};

use pflex_proto::ids::{DeviceId, Revision};

use super::RefusedDevice;
use crate::worker::DeviceHandle;

/// The shared list of open and refused devices. Readers get a copy of the current state.
#[derive(Debug)]
pub(crate) struct DeviceInventory(RwLock<InventoryState>);

#[derive(Debug)]
struct InventoryState {
    open: Arc<[DeviceHandle]>,
    refused: Vec<RefusedDevice>,
    /// The revision of the newest cluster map that the process has received.
    map_revision: Revision,
    /// How many reloads of the configuration have finished.
    reloads: u64,
}

impl DeviceInventory {
    pub(in crate::daemon) fn new(open: Vec<DeviceHandle>, refused: Vec<RefusedDevice>) -> Self {
        Self(RwLock::new(InventoryState { open: open.into(), refused, map_revision: Revision::default(), reloads: 0 }))
    }

    fn read<T>(&self, at: impl FnOnce(&InventoryState) -> T) -> T {
        at(&self.0.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn update(&self, how: impl FnOnce(&mut InventoryState)) {
        how(&mut self.0.write().unwrap_or_else(PoisonError::into_inner));
    }

    /// Returns the server's open devices, the most recently added last.
    pub(in crate::daemon) fn open(&self) -> Arc<[DeviceHandle]> {
        self.read(|rows| Arc::clone(&rows.open))
    }

    /// Returns the configured devices that could not be opened.
    pub(in crate::daemon) fn refused(&self) -> Vec<RefusedDevice> {
        self.read(|rows| rows.refused.clone())
    }

    /// Returns the newest cluster map revision that every data thread has confirmed as enforced. Without data threads
    /// the newest map counts as confirmed (safety rule S20): no request was admitted, and a thread that starts later
    /// begins with that map.
    pub(in crate::daemon) fn confirmed_revision(&self) -> Revision {
        self.read(|rows| rows.open.iter().map(|device| device.counters.confirmed()).min().unwrap_or(rows.map_revision))
    }

    pub(in crate::daemon) fn set_map_revision(&self, revision: Revision) {
        self.update(|rows| rows.map_revision = revision);
    }

    pub(in crate::daemon) fn reloads(&self) -> u64 {
        self.read(|rows| rows.reloads)
    }

    pub(in crate::daemon) fn count_reload(&self) {
        self.update(|rows| rows.reloads += 1);
    }

    /// Adds an open device, and clears any earlier refusal of its path.
    pub(in crate::daemon) fn add(&self, device: DeviceHandle, path: &std::path::Path) {
        self.update(|rows| {
            rows.open = rows.open.iter().cloned().chain([device]).collect();
            rows.refused.retain(|refused| refused.file.path != path);
        });
    }

    /// Removes a device from the server's list of open devices.
    pub(in crate::daemon) fn remove(&self, device: DeviceId) {
        self.update(|rows| rows.open = rows.open.iter().filter(|open| open.own.device != device).cloned().collect());
    }

    pub(in crate::daemon) fn forget_refused(&self, path: &std::path::Path) {
        self.update(|rows| rows.refused.retain(|refused| refused.file.path != path));
    }

    pub(in crate::daemon) fn refuse(&self, device: RefusedDevice) {
        self.update(|rows| {
            rows.refused.retain(|refused| refused.file.path != device.file.path);
            rows.refused.push(device);
        });
    }
}
