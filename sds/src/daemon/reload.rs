//! Devices that come while the server runs: the configuration is read again, and each entry that is not served yet is opened,
//! registered and served, as at the start. One that is refused is named, and the others serve on.
//!
//! Devices that were refused because they lack something are taken in the same way when they are whole again, or begin anew
//! (`incomplete`). So is a disk that was missing or busy, once it is available.
//!
//! A device that was removed from the cluster is closed: the cluster would refuse to register any other one beside it.
//!
//! Nothing else of the configuration changes before a restart. A device whose entry is gone and that the cluster still has stays:
//! it is drained and removed (`pflex device drain`), or lost.

use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};

use pflex_common::{
    clock::MonotonicTime,
    map::{self, ClusterMap},
};
use pflex_proto::{
    ids::{DeviceId, DeviceUuid, Revision},
    pb::RegisteredDevice,
};
use tokio::{sync::mpsc, task::JoinSet};
use tracing::{error, info, warn};

use super::{
    DeviceFile, SdsConfig, SdsError, Server,
    devices::{self, OpenDevice, RefusedDevice, Terms},
    identity::Identity,
    incomplete::{self, Incomplete},
    registration::Registration,
    service::{Common, feed_maps, track_map_revision},
};
use crate::{
    store::{MetaStore, OpenError},
    worker::Report,
};

/// For a removed device to end: a disk that hangs must not keep the next one from coming.
const CLOSING: Duration = Duration::from_secs(10);

/// When to read the configuration again, and how.
pub struct Reload {
    asked: mpsc::Receiver<()>,
    read: Box<dyn Fn() -> Result<SdsConfig, String> + Send + Sync>,
}

impl fmt::Debug for Reload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reload").finish_non_exhaustive()
    }
}

impl Reload {
    /// Reads with `read` whenever something comes.
    pub fn new(
        asked: mpsc::Receiver<()>,
        read: impl Fn() -> Result<SdsConfig, String> + Send + Sync + 'static,
    ) -> Self {
        Self { asked, read: Box::new(read) }
    }
}

/// What a device needs to serve here.
pub(super) struct Newcomers<'a> {
    pub(super) server: &'a Arc<Server>,
    pub(super) config: &'a SdsConfig,
    /// None: no device is open, and what they share may not be the right one.
    pub(super) meta: Option<Arc<dyn MetaStore>>,
    pub(super) registration: Registration<'a>,
    pub(super) identity: &'a mut Identity,
    /// As last registered, and the first revision of the map that has it.
    pub(super) rows: Vec<RegisteredDevice>,
    pub(super) registered: Revision,
    pub(super) reports: mpsc::Sender<Report>,
    /// Has not looked at any map yet.
    pub(super) watcher: map::Watcher,
    /// The entries that are served, for when the process opens its devices anew.
    pub(super) entries: &'a mut Vec<DeviceFile>,
    /// Devices that begin anew if they are incomplete, for when the process opens its devices anew.
    pub(super) emptied: &'a mut BTreeSet<DeviceUuid>,
}

impl Newcomers<'_> {
    /// Until it is dropped, or all devices are to be opened anew, for the reason that it returns: that is so while none is open.
    pub(super) async fn run(mut self, reload: &mut Reload) -> String {
        let mut feeds = JoinSet::new();
        feeds.spawn(track_map_revision(Arc::clone(self.server), self.watcher.clone()));
        let mut incomplete = Incomplete::watch(self.config, &self.server.refused()).await;
        let mut may_be_asked = true;
        loop {
            tokio::select! {
                asked = reload.asked.recv(), if may_be_asked => match asked {
                    Some(()) => {
                        self.read_again(reload, &mut feeds).await;
                        // Others may be refused now.
                        incomplete = Incomplete::watch(self.config, &self.server.refused()).await;
                    }
                    None => may_be_asked = false,
                },
                () = tokio::time::sleep(incomplete::LOOK) => {
                    if let Some(why) = self.look_again(&mut incomplete, &mut feeds).await {
                        return why;
                    }
                }
            }
        }
    }

    /// Takes in refused devices that are whole again, and those that may begin anew.
    async fn look_again(&mut self, incomplete: &mut Incomplete, feeds: &mut JoinSet<()>) -> Option<String> {
        let refused = self.server.refused();
        let news = incomplete.look(self.server, self.config, &refused).await;
        let may_begin = |device: &RefusedDevice| device.incomplete.is_some_and(|uuid| news.emptied.contains(&uuid));
        self.emptied.extend(&news.emptied);
        if self.meta.is_none() {
            if news.changed {
                return Some("the files that its devices lacked may be back".to_owned());
            }
            // One that is needed waits for the right directory, and nothing is made in its place before.
            let all = refused.iter().filter(|device| device.incomplete.is_some()).all(may_begin);
            return (all && !news.emptied.is_empty()).then(|| "nobody needs what its devices hold".to_owned());
        }
        for device in refused.iter().filter(|device| device.incomplete.is_some()) {
            if news.changed || may_begin(device) {
                self.take(device.file.clone(), feeds).await;
            }
        }
        let available = move || refused.into_iter().filter(RefusedDevice::has_become_available).collect::<Vec<_>>();
        for device in tokio::task::spawn_blocking(available).await.expect("probing does not panic") {
            self.take(device.file, feeds).await;
        }
        None
    }

    async fn read_again(&mut self, reload: &Reload, feeds: &mut JoinSet<()>) {
        match (reload.read)() {
            Ok(fresh) => {
                self.close_removed().await;
                self.compare(&fresh);
                self.stop_waiting_for_unconfigured(&fresh);
                let known = |device: &DeviceFile| self.entries.iter().any(|entry| entry.path == device.path);
                let refused = self.server.refused();
                let again = |device: &DeviceFile| refused.iter().any(|refused| refused.file.path == device.path);
                let new: Vec<_> = fresh.devices.into_iter().filter(|device| !known(device) || again(device)).collect();
                for device in new {
                    self.take(device, feeds).await;
                }
            }
            Err(why) => error!(why, "the configuration cannot be read again; everything stays as it is"),
        }
    }

    async fn close_removed(&mut self) {
        // A cluster that was restored may not know a device of after the backup, and is to hear of it (S19).
        let is_newer =
            |map: &Arc<ClusterMap>| map.generation == self.server.generation && map.revision >= self.registered;
        let Some(map) = self.watcher.borrow().clone().filter(is_newer) else { return };
        let is_removed = |row: &RegisteredDevice| map.devices.get(&DeviceId(row.device_id)).is_none();
        let removed: Vec<_> = self.rows.extract_if(.., |row| is_removed(row)).collect();
        for RegisteredDevice { device_id, path, .. } in removed {
            let device = DeviceId(device_id);
            let open = self.server.devices().iter().find(|open| open.own.device == device).cloned();
            self.server.roster.remove(device);
            self.entries.retain(|entry| entry.path.display().to_string() != path);
            if let Some(open) = open {
                let closing = async {
                    open.stop().await;
                    open.join().await;
                };
                if tokio::time::timeout(CLOSING, closing).await.is_err() {
                    warn!(%device, "a removed device hangs; its files are closed when it answers");
                }
            }
            info!(%device, path, "a device that was removed from the cluster is closed");
        }
    }

    /// Otherwise a disk that appears later under the path of a deleted entry would be opened, or formatted.
    fn stop_waiting_for_unconfigured(&mut self, fresh: &SdsConfig) {
        for device in self.server.refused().iter().filter(|device| device.missing || device.busy) {
            let path = &device.file.path;
            if fresh.devices.iter().all(|entry| entry.path != *path) {
                self.server.roster.forget_refused(path);
                self.entries.retain(|entry| entry.path != *path);
            }
        }
    }

    /// Says what is in the file and not done.
    fn compare(&self, fresh: &SdsConfig) {
        let of = |config: &SdsConfig| {
            let SdsConfig { name, mdm, data_dir, data, control, management, busy_poll, devices: _ } = config.clone();
            (name, mdm, data_dir, data, control, management, busy_poll)
        };
        if of(fresh) != of(self.config) {
            warn!("the configuration has changed in more than its devices; the rest counts at the next start");
        }
        for entry in self.entries.iter().filter(|entry| fresh.devices.iter().all(|device| device.path != entry.path)) {
            warn!(path = %entry.path.display(), "a device is not in the configuration any more; it serves until the next start");
        }
    }

    async fn take(&mut self, device: DeviceFile, feeds: &mut JoinSet<()>) {
        if let Err(error) = self.serve(device.clone(), feeds).await {
            let refused = RefusedDevice::new(device, &error);
            let is_known = |known: &RefusedDevice| known.file.path == refused.file.path && known.why == refused.why;
            if !self.server.refused().iter().any(is_known) {
                let path = refused.file.path.display();
                error!(%path, why = refused.why, "a device is refused; it is left as it is, and the others serve on");
            }
            self.server.roster.refuse(refused);
        }
    }

    async fn serve(&mut self, file: DeviceFile, feeds: &mut JoinSet<()>) -> Result<(), SdsError> {
        let Some(meta) = self.meta.clone() else {
            let what =
                "the devices of this server wait for what they lack, and this one is not taken in before".to_owned();
            return Err(SdsError::Device { path: file.path, source: OpenError::Waits { what } });
        };
        // What has registered since this process started counts, too.
        let terms = Terms { emptied: self.emptied.clone(), ..self.registration.introduce(self.identity).await? };
        let (cluster, sds, wanted) = (terms.cluster, terms.sds, file.clone());
        let opening = tokio::task::spawn_blocking(move || devices::open_one(&wanted, &terms, &meta));
        let opened_at = MonotonicTime::now();
        let (store, opened) = opening.await.expect("opening does not panic")?;
        let open = OpenDevice { file, store, opened };
        let (id, registered) = self.registration.another(self.identity, &mut self.rows, &open).await?;
        self.registered = registered;
        let (file, opened_uuid) = (open.file.clone(), open.opened.superblock.uuid);
        let path = file.path.clone();
        let common = Common {
            cluster,
            sds,
            opened_at,
            registered,
            busy_poll: self.config.busy_poll,
            reports: self.reports.clone(),
        };
        let handle = common.start(id, open)?;
        feeds.spawn(feed_maps(Arc::clone(self.server), handle.clone(), self.watcher.clone()));
        // No await since the thread was made: whoever stops the devices finds it here.
        self.server.roster.add(handle, &path);
        self.emptied.remove(&opened_uuid);
        self.entries.retain(|entry| entry.path != path);
        self.entries.push(file);
        info!(sds = %self.server.name, device = %id, path = %path.display(), "another device in service");
        Ok(())
    }
}
