//! Adds disks to the server's configuration, and waits until they are in service.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use pflex_admin::mdm_read;
use pflex_proto::pb::{ListRequest, SdsStats};
use pflex_sds::daemon::DiskContent;
use toml::{Table, Value};

use super::{
    AddArgs,
    entries::MAY_FORMAT,
    local_server::{LocalServer, POLL_INTERVAL, Reload},
    survey::device_on,
};
use crate::{
    args::{options::Options, target::TopTarget},
    base::{
        error::{Exit, Failure},
        role::Role,
        trace::Trace,
        units::format_duration,
    },
    connection::session::{Freshness, Session},
    daemon::{device_entry, join_flags::is_disk},
    setup::{STARTUP_TIMEOUT, block_on, preflight},
};

/// The checked entries of the named disks, including those that an earlier run has written.
pub(super) struct Addition(Vec<(PathBuf, Table)>);

pub(in crate::setup) fn add(args: AddArgs, options: &Options, top: TopTarget, trace: Trace) -> Result<(), Failure> {
    let AddArgs { disks, pool, device_size, dir, target } = args;
    let mut server = LocalServer::find(dir)?;
    let _lock = server.installation.lock()?;
    server.follow_disks()?;
    block_on(async {
        if let Some(pool) = &pool {
            check_pool(&server.session(&top.merge(target), trace)?, &server, pool).await?;
        }
        let addition = Addition::check(&server, &disks, device_size, pool.as_deref()).await?;
        addition.apply(&server, options.timeout.unwrap_or(STARTUP_TIMEOUT)).await
    })
}

/// Catches a mistyped pool before the disk is formatted.
async fn check_pool(session: &Session, server: &LocalServer, pool: &str) -> Result<(), Failure> {
    let named = |name: &str| ListRequest { stale: false, name: name.to_owned(), brief: false };
    let fresh = Freshness::Linearizable;
    let pools = mdm_read!(session, &format!("find pool {pool}"), fresh, Admin.list_pools(named(pool)))?.pools;
    let sds = server.row(session).await?.sds.unwrap_or_default();
    if !pools.into_iter().filter_map(|row| row.pool).any(|found| found.name == pool && found.domain_id == sds.domain_id)
    {
        let why = format!("the protection domain of server {} has no pool named {pool}", sds.name);
        return Err(Failure::new(Exit::NotFound, why).remedy("see `pflex pool list`"));
    }
    Ok(())
}

impl Addition {
    /// Changes nothing, and fails if any of the disks cannot be added.
    pub(super) async fn check(
        server: &LocalServer,
        named: &[PathBuf],
        size: Option<u64>,
        pool: Option<&str>,
    ) -> Result<Self, Failure> {
        preflight::check_size_applies(named, size)?;
        server.check_not_started_by_hand().await?;
        let mut entries = Vec::new();
        let mut unknown = Vec::new();
        for disk in named {
            match server.configured_path(disk)? {
                Some(path) => entries.extend(server.entry(&path)?.map(|entry| (path, entry))),
                None => unknown.push(disk.clone()),
            }
        }
        let new = preflight::new_devices(&server.installation, &unknown, size)?;
        preflight::check_cluster(&new, server.installation.cluster())?;
        let stats = server.stats().await.unwrap_or_default();
        let mut config = server.file.clone();
        for path in new {
            if let Some(id) = device_on(&path).map(|device| device.device.0).filter(|id| serves(&stats, *id)) {
                let why = format!("{} is a copy of device {id}, or another path to it", path.display());
                return Err(Failure::new(Exit::Conflict, why));
            }
            let entry = device_entry(&path, size);
            config.device.extend(Value::Table(entry.clone()).try_into().ok());
            entries.push((path, entry));
        }
        config.validate().map_err(|error| Failure::new(Exit::Conflict, format!("with these disks, {error}")))?;
        for (path, entry) in &mut entries {
            entry.remove(MAY_FORMAT);
            if matches!(DiskContent::read(path), Ok(DiskContent::Blank)) {
                entry.insert(MAY_FORMAT.to_owned(), Value::Boolean(true));
            }
            entry.extend(pool.map(|pool| ("pool".to_owned(), Value::from(pool))));
        }
        Ok(Self(entries))
    }

    /// The caller holds the installation's lock.
    pub(super) async fn apply(self, server: &LocalServer, timeout: Duration) -> Result<(), Failure> {
        // Read now, because the server may take a moved disk over at any moment.
        let owners: Vec<_> = self.0.iter().map(|(path, _)| device_on(path).map(|device| device.sds.0)).collect();
        for (path, entry) in &self.0 {
            if entry.contains_key(MAY_FORMAT) {
                let failed = |error| Failure::io(format!("forget the former disk at {}", path.display()), error);
                server.known_disks().forget(path).map_err(failed)?;
            }
            if server.entry(path)?.as_ref() != Some(entry) {
                server.set_entry(path, Some(entry.clone()))?;
            }
        }
        // A server exits when it refuses all its disks for good.
        server.installation.start(Role::Sds, timeout)?;
        let deadline = Instant::now() + timeout;
        // One that is still starting would die of the signal.
        while server.stats().await.is_none() {
            if !server.installation.is_running(Role::Sds) {
                let said = server.installation.last_error(Role::Sds).map(|line| format!(": {line}"));
                let why = format!("the server has exited{}", said.unwrap_or_default());
                return Err(Failure::new(Exit::Conflict, why).remedy(server.installation.see_log(Role::Sds)));
            }
            if Instant::now() > deadline {
                let why = format!("the server does not answer after {}", format_duration(timeout));
                return Err(Failure::new(Exit::TimedOut, why).remedy(server.installation.see_log(Role::Sds)));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let reload = server.reload().await?;
        for ((path, mut entry), owner) in self.0.into_iter().zip(owners) {
            let id = wait_until_in_service(server, (&path, owner), reload, deadline).await?;
            // Another blank disk may later get this path, and must not be formatted.
            if is_disk(&path) && entry.remove(MAY_FORMAT).is_some() {
                server.set_entry(&path, Some(entry))?;
            }
            eprintln!("{} is in service as device {id}", path.display());
        }
        Ok(())
    }
}

/// `owner` is the server that had the disk's device when the command began.
async fn wait_until_in_service(
    server: &LocalServer,
    (path, owner): (&Path, Option<u32>),
    reload: Reload,
    deadline: Instant,
) -> Result<u32, Failure> {
    let failed = |exit, why: &str| {
        let undo = server.installation.verb(&format!("remove-disk {}", path.display()));
        Failure::new(exit, format!("{} is not in service: {why}", path.display()))
            .remedy(format!("fix the cause and run this command again, or undo it with {undo}"))
    };
    let mut said = String::new();
    loop {
        // An old failure or refusal stays during the reload.
        let is_final = server.has_finished(reload).await;
        let stats = server.stats().await.unwrap_or_default();
        let device = device_on(path);
        let open = device.and_then(|device| stats.devices.iter().find(|open| open.device_id == device.device.0));
        match (refusal(&stats, path), open) {
            (None, Some(open)) if open.failed && is_final => {
                return Err(failed(Exit::Failed, &open.why));
            }
            (None, Some(open)) if open.failed => said.clone_from(&open.why),
            (None, Some(open)) => return Ok(open.device_id),
            (None, None) => {}
            (Some(why), _) => {
                // A moved disk is refused until the MDMs hand it over.
                let is_moved = owner.is_some_and(|owner| owner != stats.sds_id);
                if !is_moved && is_final {
                    return Err(failed(Exit::Conflict, why));
                }
                if said != why && is_final {
                    eprintln!("waiting: {why}");
                    why.clone_into(&mut said);
                }
            }
        }
        if Instant::now() > deadline {
            return Err(failed(Exit::TimedOut, if said.is_empty() { "the server has not opened it" } else { &said }));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) fn refusal<'a>(stats: &'a SdsStats, path: &Path) -> Option<&'a str> {
    stats.refused.iter().find(|refused| Path::new(&refused.path) == path).map(|refused| refused.why.as_str())
}

/// Whether the server has this device open, even if it has failed.
pub(super) fn serves(stats: &SdsStats, id: u32) -> bool {
    stats.devices.iter().any(|device| device.device_id == id)
}
