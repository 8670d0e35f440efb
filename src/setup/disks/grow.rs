//! Grows devices while they serve: sets `grow_to` in their entries for one reload of the server.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use pflex_proto::pb::SdsStats;
use pflex_sds::{daemon::DiskSize, store::Superblock};
use toml::Value;

use super::{
    GrowArgs,
    add::refusal,
    local_server::{LocalServer, POLL_INTERVAL},
    survey::device_on,
};
use crate::{
    args::options::Options,
    base::{
        error::{Exit, Failure},
        role::Role,
        signals::Signals,
        units::{format_duration, format_size},
    },
    setup::{STARTUP_TIMEOUT, block_on, preflight},
};

const GROW_TO: &str = "grow_to";

/// A device that is in service, and the size that it is to fill.
struct Growth {
    path: PathBuf,
    before: Superblock,
    size: DiskSize,
}

pub(in crate::setup) fn grow(GrowArgs { disks, device_size, dir }: GrowArgs, options: &Options) -> Result<(), Failure> {
    preflight::check_size_applies(&disks, device_size)?;
    let mut server = LocalServer::find(dir)?;
    let _lock = server.installation.lock()?;
    server.follow_disks()?;
    block_on(async {
        server.check_not_started_by_hand().await?;
        let stats = server.stats().await.ok_or_else(|| {
            let start = server.installation.verb("start");
            Failure::new(Exit::Conflict, "the server does not answer").remedy(format!("start it with {start}"))
        })?;
        let check = |disk: &PathBuf| Growth::check(&server, &stats, disk, device_size);
        // A signal must not end the command while an entry has `grow_to`.
        let mut signals = Signals::listen()?;
        for growth in disks.iter().map(check).collect::<Result<Vec<_>, _>>()? {
            growth.set_key(&server, true)?;
            let reloaded = signals.interrupt(reload(&server, options.timeout.unwrap_or(STARTUP_TIMEOUT))).await;
            // Release 0.5.0 rejects the key, which would prevent a downgrade.
            growth.set_key(&server, false)?;
            reloaded?;
            growth.report(&server)?;
        }
        Ok(())
    })
}

async fn reload(server: &LocalServer, timeout: Duration) -> Result<(), Failure> {
    let reload = server.reload().await?;
    let deadline = Instant::now() + timeout;
    while !server.has_finished(reload).await {
        if Instant::now() > deadline {
            let why = format!("the server has not finished after {}", format_duration(timeout));
            return Err(Failure::new(Exit::TimedOut, why).remedy(server.installation.see_log(Role::Sds)));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

impl Growth {
    /// Changes nothing, and fails if the disk cannot grow.
    fn check(server: &LocalServer, stats: &SdsStats, disk: &Path, file_size: Option<u64>) -> Result<Self, Failure> {
        let path = server.configured_path(disk)?.ok_or_else(|| {
            let why = format!("{} is not a disk of server {}", disk.display(), server.file.name);
            Failure::new(Exit::NotFound, why).remedy(format!("see {}", server.installation.verb("disks")))
        })?;
        let refused = |why: &str| Failure::new(Exit::Conflict, format!("{} cannot grow: {why}", path.display()));
        let not_serving = || refused(refusal(stats, &path).unwrap_or("it is not in service"));
        let before = device_on(&path).ok_or_else(not_serving)?;
        let open = stats.devices.iter().find(|open| open.device_id == before.device.0).ok_or_else(not_serving)?;
        let mut size =
            DiskSize::of(&path).map_err(|error| Failure::io(format!("measure {}", path.display()), error))?;
        before.geometry.check_fits(size.bytes).map_err(|error| refused(&error.to_string()))?;
        if open.failed {
            return Err(refused(&format!("it is down ({})", open.why)));
        }
        if let Some(bytes) = file_size.filter(|_| !size.is_raw) {
            if bytes < before.geometry.total_bytes() {
                let present = format_size(before.geometry.total_bytes());
                return Err(refused(&format!("it has {present} already, and a device never shrinks")));
            }
            size.bytes = bytes;
        }
        Ok(Self { path, before, size })
    }

    fn set_key(&self, server: &LocalServer, is_set: bool) -> Result<(), Failure> {
        let Some(mut entry) = server.entry(&self.path)? else { return Ok(()) };
        let bytes = Value::Integer(self.size.bytes.try_into().unwrap_or(i64::MAX));
        entry.remove(GROW_TO);
        entry.extend(is_set.then(|| (GROW_TO.to_owned(), bytes)));
        server.set_entry(&self.path, Some(entry))
    }

    /// Says what the reload has done, according to the superblock.
    fn report(&self, server: &LocalServer) -> Result<(), Failure> {
        let path = self.path.display();
        let id = self.before.device;
        let before = self.before.geometry.total_bytes();
        let Some(now) = device_on(&self.path).map(|device| device.geometry).filter(|it| self.size.unused_by(*it) == 0)
        else {
            let why = format!("the server has not grown {path}");
            return Err(Failure::new(Exit::Failed, why).remedy(server.installation.see_log(Role::Sds)));
        };
        match now.total_bytes().saturating_sub(before) {
            0 if self.size.is_raw => eprintln!("device {id} already fills {path}; enlarge the disk first"),
            0 => eprintln!("device {id} already has {}; give a larger --device-size", format_size(before)),
            added => eprintln!("device {id} on {path} has grown by {}", format_size(added)),
        }
        Ok(())
    }
}
