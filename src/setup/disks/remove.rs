//! Replaces or removes a disk: adds the new one, drains the old one, deletes its entry, removes it from the cluster,
//! and has the server close it. The entry goes before the device, so that a repeated command finds both by the id.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use pflex_admin::{Admin, mdm_read};
use pflex_common::registration::ABSENT_SUFFIX;
use pflex_proto::{
    ids::DeviceUuid,
    pb::{Device, ListRequest, RemoveDeviceRequest},
};

use super::{
    RemoveArgs, ReplaceArgs,
    add::{Addition, refusal, serves},
    local_server::LocalServer,
    survey::device_on,
};
use crate::{
    args::{
        options::Options,
        target::{Target, TopTarget},
    },
    base::{
        error::{Exit, Failure},
        role::Role,
        trace::Trace,
    },
    connection::session::{Freshness, Session},
    daemon::join_flags::is_same_device,
    setup::{DirArg, STARTUP_TIMEOUT, block_on},
    steps::{
        change::dry_run,
        drain::{self, DrainTarget},
    },
    terminal::confirm::confirm_local,
};

/// Interval between reloads: the server closes a device only once its cluster map shows the removal.
const RELOAD_INTERVAL: Duration = Duration::from_millis(500);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

struct Removal {
    server: LocalServer,
    session: Session,
    /// The server's present name.
    name: String,
    /// `None` if the cluster does not have it on this server.
    device: Option<Device>,
    /// As given: an id or a path.
    old: String,
}

pub(in crate::setup) fn replace(
    args: ReplaceArgs,
    options: &Options,
    top: TopTarget,
    trace: Trace,
) -> Result<(), Failure> {
    let ReplaceArgs { old: RemoveArgs { old, confirm, dir, target }, new, device_size } = args;
    block_on(async {
        let removal = Removal::find(local_server(dir, confirm.dry_run)?, old, &top.merge(target), trace).await?;
        let server = &removal.server;
        let lock = removal.server.installation.lock()?;
        // An id that is gone is a typing error, unless an earlier run has added the new disk.
        if removal.device.is_none() && removal.path()?.is_none() && server.configured_path(&new)?.is_none() {
            return Err(removal.not_found());
        }
        removal.check_distinct(&new).await?;
        let pool = removal.pool().await?;
        let addition = Addition::check(server, std::slice::from_ref(&new), device_size, pool.as_deref()).await?;
        let action = format!("add {}, then drain and remove {}", new.display(), removal.label(Some(&new))?);
        if !confirm_local(confirm, &action, &removal.old)? {
            return Ok(());
        }
        addition.apply(server, options.timeout.unwrap_or(STARTUP_TIMEOUT)).await?;
        drop(lock);
        removal.run(Some(&new), options).await
    })
}

pub(in crate::setup) fn remove(
    args: RemoveArgs,
    options: &Options,
    top: TopTarget,
    trace: Trace,
) -> Result<(), Failure> {
    let RemoveArgs { old, confirm, dir, target } = args;
    block_on(async {
        let removal = Removal::find(local_server(dir, confirm.dry_run)?, old, &top.merge(target), trace).await?;
        let path = removal.path()?;
        if removal.device.is_none() && path.is_none() {
            return Err(removal.not_found());
        }
        let label = removal.label(None)?;
        if path.is_some() && removal.server.file.device.len() == 1 {
            let name = &removal.name;
            return Err(Failure::new(Exit::Conflict, format!("{label} is the server's last disk"))
                .remedy(format!("replace it, or run `pflex sds drain {name}` and `pflex sds remove {name}`")));
        }
        removal.server.check_not_started_by_hand().await?;
        if let Some(device) = removal.device.as_ref().filter(|_| confirm.dry_run) {
            let target = DrainTarget::Device(device.id);
            dry_run(&removal.session, async |session| drain::request(session, &target, false).await).await?;
        }
        if !confirm_local(confirm, &format!("drain and remove {label}"), &removal.old)? {
            return Ok(());
        }
        removal.run(None, options).await
    })
}

fn local_server(dir: DirArg, is_dry_run: bool) -> Result<LocalServer, Failure> {
    let mut server = LocalServer::find(dir)?;
    if !is_dry_run {
        let _lock = server.installation.lock()?;
        server.follow_disks()?;
    }
    Ok(server)
}

impl Removal {
    async fn find(server: LocalServer, old: String, target: &Target, trace: Trace) -> Result<Self, Failure> {
        let session = server.session(target, trace)?;
        let row = server.row(&session).await?;
        let present = server.present_disks()?;
        let id = old.parse::<u32>().ok();
        let mut named = row.devices;
        named.retain(|device| id.map_or_else(|| has_had_path(device, &present, Path::new(&old)), |id| id == device.id));
        if let [one, other, ..] = named.as_slice() {
            let why = format!("devices {} and {} both had the path {old}", one.id, other.id);
            return Err(Failure::new(Exit::Conflict, why).remedy("name the old one by its id"));
        }
        Ok(Self { server, session, name: row.sds.unwrap_or_default().name, device: named.pop(), old })
    }

    async fn pool(&self) -> Result<Option<String>, Failure> {
        let Some(device) = &self.device else { return Ok(None) };
        let request = ListRequest::default();
        let reply = mdm_read!(self.session, "list pools", Freshness::Linearizable, Admin.list_pools(request))?;
        Ok(reply.pools.into_iter().filter_map(|row| row.pool).find(|pool| pool.id == device.pool_id).map(|it| it.name))
    }

    /// The old disk's path in the configuration.
    fn path(&self) -> Result<Option<PathBuf>, Failure> {
        match &self.device {
            Some(device) => {
                let known = self.server.located()?.into_iter().filter_map(|entry| entry.known);
                let (own, others): (Vec<_>, Vec<_>) =
                    known.partition(|known| known.uuid.is_some_and(|uuid| has_uuid(device, uuid)));
                // The last path of a dead disk may be in the entry of another.
                let is_free = |path: &PathBuf| others.iter().all(|it| it.uuid.is_none() || it.configured_path != *path);
                match own.into_iter().next() {
                    Some(known) => Ok(Some(known.configured_path)),
                    None => Ok(self.server.configured_path(Path::new(&device.path))?.filter(is_free)),
                }
            }
            None if self.old.parse::<u32>().is_ok() => Ok(None),
            None => self.server.configured_path(Path::new(&self.old)),
        }
    }

    fn label(&self, new: Option<&Path>) -> Result<String, Failure> {
        let Some(device) = &self.device else { return Ok(format!("device {}", self.old)) };
        // A raw disk at the last path may be any other.
        let last = Path::new(&device.path);
        let is_own_file = last.is_file() && new.is_none_or(|new| !is_same_device(new, last));
        Ok(label(device, &self.server.present_disks()?, is_own_file))
    }

    fn not_found(&self) -> Failure {
        Failure::new(Exit::NotFound, format!("server {} has no device {}", self.name, self.old))
            .remedy(format!("see {}", self.server.installation.verb("disks")))
    }

    async fn check_distinct(&self, new: &Path) -> Result<(), Failure> {
        let has_old_path = self.path()?.is_some_and(|path| is_same_device(&path, new));
        let found = device_on(new);
        let stats = self.server.stats().await.unwrap_or_default();
        let is_old = |old: &Device| found.is_some_and(|found| has_uuid(old, found.uuid));
        if self.device.as_ref().map_or(has_old_path, is_old) {
            return Err(Failure::new(Exit::Usage, format!("{} is the disk to be replaced", new.display())));
        }
        if has_old_path && self.device.as_ref().is_some_and(|old| serves(&stats, old.id)) {
            let why = format!("{} has the path of the old disk, which the server still has open", new.display());
            return Err(Failure::new(Exit::Conflict, why).remedy("restart the server, and run this command again"));
        }
        Ok(())
    }

    async fn run(&self, new: Option<&Path>, options: &Options) -> Result<(), Failure> {
        if let Some(device) = &self.device {
            let target = DrainTarget::Device(device.id);
            let reply = drain::request(&self.session, &target, false).await?;
            let again = |failure: Failure| failure.add_remedy(Some("run this command again to finish".to_owned()));
            drain::wait(&self.session, &target, reply, options.timeout).await.map_err(again)?;
        }
        let _lock = self.server.installation.lock()?;
        let id = self.device.as_ref().map(|device| device.id);
        let devices = self.server.row(&self.session).await?.devices;
        let label = self.label(new)?;
        // The path may be another disk's by now.
        let others = devices.iter().filter(|device| Some(device.id) != id).map(|device| Path::new(&device.path));
        let path = self.path()?.filter(|path| !others.chain(new).any(|other| is_same_device(other, path)));
        let entry = path.as_deref().map(|path| self.server.entry(path)).transpose()?.flatten();
        if let Some(path) = &path {
            self.server.set_entry(path, None)?;
        }
        if let Some(device_id) = id {
            let what = format!("remove device {device_id}");
            let request = RemoveDeviceRequest { request: None, device_id };
            if let Err(failure) = self.session.change(&what, Admin::remove_device, request).await {
                // The drain may have been cancelled at the last moment.
                path.iter().try_for_each(|path| self.server.set_entry(path, entry.clone()))?;
                return Err(failure);
            }
        }
        let kept: Vec<_> = devices.iter().map(|device| device.id).filter(|other| Some(*other) != id).collect();
        self.close(&label, path.as_deref(), &kept).await?;
        eprintln!("{label} is removed{}", if id.is_some() { ", and its disk can be taken out" } else { "" });
        Ok(())
    }

    /// Waits until the server has only the `kept` devices open, and no longer waits for `path`.
    async fn close(&self, label: &str, path: Option<&Path>, kept: &[u32]) -> Result<(), Failure> {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while let Some(stats) = self.server.stats().await {
            let is_open = stats.devices.iter().any(|device| !kept.contains(&device.device_id));
            if !is_open && path.is_none_or(|path| refusal(&stats, path).is_none()) {
                break;
            }
            if Instant::now() > deadline {
                let why = format!("{label} is removed, but the server has not closed it");
                return Err(Failure::new(Exit::TimedOut, why).remedy(self.server.installation.see_log(Role::Sds)));
            }
            self.server.installation.reload_server()?;
            tokio::time::sleep(RELOAD_INTERVAL).await;
        }
        Ok(())
    }
}

fn has_uuid(device: &Device, uuid: DeviceUuid) -> bool {
    uuid.as_bytes()[..] == device.uuid[..]
}

/// Whether an operator who names `path` may mean this device. `present` has the raw disks that are there.
fn has_had_path(device: &Device, present: &[(DeviceUuid, PathBuf)], path: &Path) -> bool {
    let listed = [Some(device.path.as_str()), device.path.strip_suffix(ABSENT_SUFFIX)];
    let now = present.iter().filter(|(uuid, _)| has_uuid(device, *uuid)).map(|(_, now)| now.as_path());
    listed.into_iter().flatten().map(Path::new).chain(now).any(|own| is_same_device(own, path))
}

/// Names a path only if the device is known to be there, because the operator pulls the disk that it leads to.
fn label(device: &Device, present: &[(DeviceUuid, PathBuf)], is_own_file: bool) -> String {
    match present.iter().find(|(uuid, _)| has_uuid(device, *uuid)) {
        Some((_, path)) => format!("device {} ({})", device.id, path.display()),
        None if is_own_file => format!("device {} ({})", device.id, device.path),
        None => format!("device {}", device.id),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_disk_is_not_mistaken_for_the_one_that_has_its_path() {
        let uuid = |id: u8| DeviceUuid(uuid::Uuid::from_bytes([id; 16]));
        let device =
            |id: u8, path: &str| Device { id: id.into(), uuid: vec![id; 16], path: path.into(), ..Device::default() };
        let present = [(uuid(4), PathBuf::from("/disks/sdb"))];
        // Before and after the server has told the cluster.
        for (dead, healthy) in [("/disks/sdb", "/disks/sdc"), ("/disks/sdb.absent", "/disks/sdb")] {
            let both = [device(2, dead), device(4, healthy)];
            assert_eq!(both.each_ref().map(|it| label(it, &present, false)), ["device 2", "device 4 (/disks/sdb)"]);
            assert!(both.iter().all(|it| has_had_path(it, &present, Path::new("/disks/sdb"))), "it is ambiguous");
            assert!(!has_had_path(&both[0], &present, Path::new("/disks/sdc")));
        }
    }
}
