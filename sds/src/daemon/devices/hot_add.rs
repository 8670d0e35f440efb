//! Adds devices while the server runs. The configuration is reread, and each entry that is not yet in service is
//! opened, registered and served, as at startup. A refused device is reported, and the others keep serving.
//!
//! Incomplete devices are added the same way once they are complete again or may be reinitialised
//! (`missing_data_wait_or_reset`). So is a disk that was missing or busy, once it is available, and one that the MDM
//! has rejected, for example until its pool exists, and one that has failed (`reopen`).
//!
//! A device that was removed from the cluster is closed, because the MDM would refuse to register any other device
//! alongside it. So is one that has moved to another server, and one that has moved here is added (`adoption`).
//!
//! A device whose entry has `grow_to` is grown (`growth`).
//!
//! All other configuration changes need a restart. A device whose entry is gone stays in service while the cluster
//! still has it, until it is drained and removed (`pflex device drain`) or lost.

use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};

use pflex_common::{
    clock::MonotonicTime,
    map::{self, ClusterMap},
};
use pflex_proto::{
    ids::{DeviceId, DeviceUuid, Revision, SdsId},
    pb::RegisteredDevice,
};
use tokio::{sync::mpsc, task::JoinSet};
use tracing::{error, info, warn};

use super::{
    OpenContext, OpenDevice, RefusedDevice, adoption,
    data_dir::ServerDatabase,
    known_disks::{KnownDisk, KnownDisks},
    missing_data_wait_or_reset::{self, RefusedDeviceWatch},
    reopen::Reopenings,
    start_data_thread::{DataThreadSettings, feed_maps, track_map_revision},
};
use crate::{
    daemon::{
        DeviceFile, SdsConfig, SdsError, Server, cluster_id_and_generation::Identity, registration::Registration,
    },
    store::{OpenError, Superblock},
    worker::Report,
};

/// Timeout for closing a removed device, so that a hung disk cannot block adding the next one.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The trigger for rereading the server's configuration to add devices, and the function that reads it.
pub struct Reload {
    requests: mpsc::Receiver<()>,
    read: Box<dyn Fn() -> Result<SdsConfig, String> + Send + Sync>,
}

impl fmt::Debug for Reload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reload").finish_non_exhaustive()
    }
}

impl Reload {
    /// Creates a reloader of the server's configuration that calls `read` for each message on `requests`.
    pub fn new(
        requests: mpsc::Receiver<()>,
        read: impl Fn() -> Result<SdsConfig, String> + Send + Sync + 'static,
    ) -> Self {
        Self { requests, read: Box::new(read) }
    }
}

/// The state needed to add devices to a running server.
pub(crate) struct HotAdd<'a> {
    pub(crate) server: &'a Arc<Server>,
    pub(crate) config: &'a SdsConfig,
    pub(crate) database: ServerDatabase,
    pub(crate) registration: Registration<'a>,
    pub(crate) identity: &'a mut Identity,
    /// The server's devices as last registered with the MDM. `registered` is the first cluster map revision that has
    /// that registration.
    pub(crate) rows: Vec<RegisteredDevice>,
    pub(crate) registered: Revision,
    pub(crate) reports: mpsc::Sender<Report>,
    /// The cluster map watcher that is cloned for each added device. Never marked as seen, so each clone starts with
    /// the current map.
    pub(crate) watcher: map::Watcher,
    /// The configuration entries of the devices in service, kept for when the process reopens its devices.
    pub(crate) entries: &'a mut Vec<DeviceFile>,
    /// Devices to reinitialise as empty if they lack acknowledged data, kept for when the process reopens its devices.
    pub(crate) to_reinitialize: &'a mut BTreeSet<DeviceUuid>,
    pub(crate) reopenings: Reopenings,
}

impl HotAdd<'_> {
    /// Handles configuration reloads and polls the devices that could not be opened. Returns, with the reason, only if
    /// all devices should be reopened.
    pub(crate) async fn run(mut self, reload: &mut Reload) -> String {
        let mut feeds = JoinSet::new();
        feeds.spawn(track_map_revision(Arc::clone(self.server), self.watcher.clone()));
        let mut incomplete = RefusedDeviceWatch::watch(self.config, &self.server.refused()).await;
        let mut may_be_asked = true;
        self.remember_disks().await;
        self.grow_devices(&self.entries.clone()).await;
        loop {
            tokio::select! {
                asked = reload.requests.recv(), if may_be_asked => match asked {
                    Some(()) => {
                        self.reload_config(reload, &mut feeds).await;
                        self.server.inventory.count_reload();
                        // The set of devices that could not be opened may have changed, so watch it afresh.
                        incomplete = RefusedDeviceWatch::watch(self.config, &self.server.refused()).await;
                    }
                    None => may_be_asked = false,
                },
                () = tokio::time::sleep(missing_data_wait_or_reset::POLL_INTERVAL) => {
                    if let Some(why) = self.poll_refused(&mut incomplete, &mut feeds).await {
                        return why;
                    }
                }
            }
        }
    }

    /// Adds the refused devices that have become usable or may be reinitialised. Returns a reason if all devices must
    /// be reopened instead.
    async fn poll_refused(&mut self, incomplete: &mut RefusedDeviceWatch, feeds: &mut JoinSet<()>) -> Option<String> {
        self.close_where(|owner, own| owner.is_some_and(|owner| owner != own)).await;
        if self.reopen_returned(false, feeds).await {
            // A device that now lacks data gets the full delay before it is reinitialised.
            *incomplete = RefusedDeviceWatch::watch(self.config, &self.server.refused()).await;
        }
        let refused = self.server.refused();
        let polled = incomplete.poll(self.server, self.config, &refused).await;
        let may_begin =
            |device: &RefusedDevice| device.incomplete.is_some_and(|uuid| polled.to_reinitialize.contains(&uuid));
        self.to_reinitialize.extend(&polled.to_reinitialize);
        let waits = |device: &RefusedDevice| device.needs_database && !self.database.is_open();
        let (waiting, refused): (Vec<_>, Vec<_>) = refused.into_iter().partition(waits);
        // Devices that serve are reopened only for a new database.
        let is_worth_reopening = polled.database_changed || (polled.changed && self.server.devices().is_empty());
        if !waiting.is_empty() && is_worth_reopening {
            return Some("the missing files of the devices may be back".to_owned());
        }
        // While any device's data is still needed, wait for the real data directory and create nothing in its place.
        let with_data: Vec<_> = waiting.iter().filter(|device| device.incomplete.is_some()).collect();
        if !with_data.is_empty() && with_data.into_iter().all(may_begin) {
            return Some("the data on the devices is no longer needed".to_owned());
        }
        for device in refused.iter().filter(|device| device.incomplete.is_some()) {
            if polled.changed || may_begin(device) {
                self.add_device(device.file.clone(), feeds).await;
            }
        }
        for device in refused.iter().filter(|device| device.awaits_mdm) {
            self.add_device(device.file.clone(), feeds).await;
        }
        let available = move || refused.into_iter().filter(RefusedDevice::has_become_available).collect::<Vec<_>>();
        let available = tokio::task::spawn_blocking(available).await.expect("probing does not panic");
        for device in &available {
            self.add_device(device.file.clone(), feeds).await;
        }
        // The packaged server is granted its disks when it starts. With none open it loses nothing by exiting for that.
        let is_denied = !available.is_empty() && self.server.refused().iter().any(|device| device.denied);
        (is_denied && self.server.devices().is_empty()).then(|| "a disk has appeared, but access is denied".to_owned())
    }

    async fn reload_config(&mut self, reload: &Reload, feeds: &mut JoinSet<()>) {
        match (reload.read)() {
            Ok(mut fresh) => {
                KnownDisks::in_data_dir(&self.config.data_dir).retain(&fresh.devices);
                fresh.devices = super::locate(self.config, fresh.devices).await;
                self.close_removed().await;
                self.follow_entries(&mut fresh.devices);
                self.warn_unapplied(&fresh);
                self.stop_waiting_for_unconfigured(&fresh);
                let known = |device: &DeviceFile| self.entries.iter().any(|entry| entry.path == device.path);
                let refused = self.server.refused();
                let again = |device: &DeviceFile| refused.iter().any(|refused| refused.file.path == device.path);
                let new: Vec<_> =
                    fresh.devices.iter().filter(|device| !known(device) || again(device)).cloned().collect();
                for device in new {
                    self.add_device(device, feeds).await;
                }
                self.reopen_returned(true, feeds).await;
                self.remember_disks().await;
                self.grow_devices(&fresh.devices).await;
            }
            Err(why) => error!(why, "cannot reload the configuration; keeping the current one"),
        }
    }

    /// Matches the entries of a reloaded configuration with the open devices by their disks. Such an entry keeps the
    /// path under which its disk was opened.
    fn follow_entries(&mut self, fresh: &mut [DeviceFile]) {
        for device in fresh {
            let Some(uuid) = device.known.as_ref().and_then(|known| known.uuid) else { continue };
            let Some(row) = self.rows.iter().find(|row| row.uuid == uuid.as_bytes()) else { continue };
            device.path = row.path.clone().into();
            let open = self.entries.iter_mut().filter(|entry| entry.path == device.path);
            open.for_each(|entry| entry.known.clone_from(&device.known));
        }
    }

    /// Records the raw disks in service, unless the data directory may be an empty mount point.
    async fn remember_disks(&mut self) {
        if matches!(self.database, ServerDatabase::Missing(_)) {
            return;
        }
        for entry in self.entries.iter_mut() {
            // The newest, because a failed disk may have lost its name to another.
            let by_path = || self.rows.iter().rfind(|row| row.path == entry.path.display().to_string());
            let row = self.rows.iter().rfind(|row| entry.is_registered_as(row)).or_else(by_path);
            let Some(uuid) = row.and_then(|row| DeviceUuid::from_slice(&row.uuid).ok()) else { continue };
            if entry.known.as_ref().is_some_and(|known| known.uuid == Some(uuid)) {
                continue;
            }
            let disks = KnownDisks::in_data_dir(&self.config.data_dir);
            let file = entry.clone();
            let sds = self.server.id;
            let remembering = tokio::task::spawn_blocking(move || disks.remember(&file, uuid, sds));
            match remembering.await.expect("writing a file does not panic") {
                Ok(false) => {}
                Ok(true) => {
                    entry.known =
                        Some(KnownDisk { configured_path: entry.configured_path().to_owned(), uuid: Some(uuid) });
                }
                Err(error) => warn!(path = %entry.path.display(), %error, "cannot record which disk this is"),
            }
        }
    }

    pub(super) async fn close_removed(&mut self) {
        self.close_where(|owner, own| owner != Some(own)).await;
    }

    /// Closes the devices for which `is_gone` holds, given their server in the map, if any, and this server.
    async fn close_where(&mut self, is_gone: fn(Option<SdsId>, SdsId) -> bool) {
        let Some(map) = self.current_map() else { return };
        let own = self.server.id;
        let is_removed =
            |row: &RegisteredDevice| is_gone(map.devices.get(&DeviceId(row.device_id)).map(|it| it.sds), own);
        let removed: Vec<_> = self.rows.extract_if(.., |row| is_removed(row)).collect();
        for RegisteredDevice { device_id, path, .. } in removed {
            let device = DeviceId(device_id);
            self.entries.retain(|entry| entry.path.display().to_string() != path);
            self.close(device).await;
            info!(%device, path, "closed a device that was removed from the cluster, or has moved to another server");
        }
    }

    /// Returns the cluster map, unless it may lack this server's last registration.
    pub(super) fn current_map(&self) -> Option<Arc<ClusterMap>> {
        // A cluster restored from a backup may not know a device added after that backup. The device was not removed:
        // it must be reported to the MDM, not closed (safety rule S19).
        let is_newer =
            |map: &Arc<ClusterMap>| map.generation == self.server.generation && map.revision >= self.registered;
        self.watcher.borrow().clone().filter(is_newer)
    }

    /// Takes a device off the server's list, and waits until its files are closed.
    pub(super) async fn close(&self, device: DeviceId) {
        let open = self.server.devices().iter().find(|open| open.own.device == device).cloned();
        self.server.inventory.remove(device);
        let Some(open) = open else { return };
        let closing = async {
            open.stop().await;
            open.join().await;
        };
        if tokio::time::timeout(CLOSE_TIMEOUT, closing).await.is_err() {
            warn!(%device, "a device is hung; its files will be closed when it responds");
        }
    }

    /// Stops waiting for refused disks whose configuration entry was deleted. Otherwise a disk that appears
    /// under that path would be opened, or formatted.
    fn stop_waiting_for_unconfigured(&mut self, fresh: &SdsConfig) {
        for device in &self.server.refused() {
            let path = &device.file.path;
            if fresh.devices.iter().all(|entry| entry.path != *path) {
                self.server.inventory.forget_refused(path);
                self.entries.retain(|entry| entry.path != *path);
            }
        }
    }

    /// Warns about configuration changes that a reload does not apply.
    fn warn_unapplied(&self, fresh: &SdsConfig) {
        let of = |config: &SdsConfig| {
            let SdsConfig {
                name,
                mdm,
                data_dir,
                data,
                control,
                management,
                busy_poll,
                restore_grace,
                seal_age,
                memory_limit,
                devices: _,
            } = config.clone();
            (name, mdm, data_dir, data, control, management, busy_poll, restore_grace, seal_age, memory_limit)
        };
        if of(fresh) != of(self.config) {
            warn!("a reload only adds and grows devices; other configuration changes take effect at the next restart");
        }
        for entry in self.entries.iter().filter(|entry| fresh.devices.iter().all(|device| device.path != entry.path)) {
            let path = entry.path.display();
            warn!(%path, "a device is no longer in the configuration; it stays in service until the next restart");
        }
    }

    pub(super) async fn add_device(&mut self, device: DeviceFile, feeds: &mut JoinSet<()>) {
        let mut added = self.open_and_start(device.clone(), feeds).await;
        if let Err(SdsError::Device { source: OpenError::Foreign { superblock, .. }, .. }) = &added {
            added = self.adopt_and_start(device.clone(), **superblock, feeds).await;
        }
        if let Err(error) = added {
            let refused = RefusedDevice::new(device, &error);
            let is_known = |known: &RefusedDevice| known.file.path == refused.file.path && known.why == refused.why;
            if !self.server.refused().iter().any(is_known) {
                let path = refused.file.path.display();
                error!(
                    %path, why = refused.why,
                    "device refused: this server cannot use it; the others stay in service"
                );
            }
            self.server.inventory.refuse(refused);
        }
    }

    async fn adopt_and_start(
        &mut self,
        file: DeviceFile,
        superblock: Superblock,
        feeds: &mut JoinSet<()>,
    ) -> Result<(), SdsError> {
        if let Some(meta) = self.database.rows() {
            adoption::adopt(self.server, &file, superblock, meta).await?;
        }
        self.open_and_start(file, feeds).await
    }

    async fn open_and_start(&mut self, file: DeviceFile, feeds: &mut JoinSet<()>) -> Result<(), SdsError> {
        // Fetch the MDM's device records again, to include devices that have registered since this process started.
        let context = OpenContext {
            to_reinitialize: self.to_reinitialize.clone(),
            memory: Some(self.server.memory.budget_at_open(self.server.devices().len() + 1)),
            ..self.registration.introduce(self.identity).await?
        };
        let cluster = context.cluster;
        let sds = context.sds;
        let wanted = file.clone();
        let database = self.database.clone();
        let opening = tokio::task::spawn_blocking(move || database.open_device(&wanted, &context));
        let opened_at = MonotonicTime::now();
        let (store, opened) = opening.await.expect("opening a device does not panic")?;
        let open = OpenDevice { file, store, opened };
        // A registration puts all its devices in service, which would postpone the rebuild of those that have failed.
        let (failed, mut rows): (Vec<_>, Vec<_>) = self.rows.iter().cloned().partition(|row| self.has_failed(row));
        let (id, registered) = self.registration.register_added_device(self.identity, &mut rows, &open).await?;
        self.rows = [failed, rows].concat();
        self.registered = registered;
        let file = open.file.clone();
        let opened_uuid = open.opened.superblock.uuid;
        let path = file.path.clone();
        let common = DataThreadSettings {
            cluster,
            sds,
            generation: self.server.generation,
            opened_at,
            registered,
            busy_poll: self.config.busy_poll,
            restore_grace: self.config.restore_grace,
            seal_age: self.config.seal_age,
            tls: self.server.client.tls().clone(),
            reports: self.reports.clone(),
        };
        let handle = common.start(id, open)?;
        feeds.spawn(feed_maps(Arc::clone(self.server), handle.clone(), self.watcher.clone()));
        // There is no await between starting the thread and this line, so shutdown always finds the device in the
        // inventory.
        self.server.inventory.add(handle, &path);
        self.to_reinitialize.remove(&opened_uuid);
        self.entries.retain(|entry| !entry.is_same_entry(&file));
        self.entries.push(file);
        self.remember_disks().await;
        info!(sds = %self.server.name, device = %id, path = %path.display(), "a newly added device is in service");
        Ok(())
    }
}
