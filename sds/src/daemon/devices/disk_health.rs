//! Watches the identity and health of the physical disks, for the health report. Each device has its own task, so that
//! a hung disk delays no other.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use pflex_proto::{
    ids::{DeviceId, Member},
    pb::{DiskHealth, DiskInfo},
};
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
};

use crate::{
    daemon::Server,
    device::{
        physical_disk::PhysicalDisk,
        smart::{self, Smartctl, Verdict},
    },
};

/// Interval between looks for added and closed devices.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between looks at the saved output of smartctl.
const SAVED_INTERVAL: Duration = Duration::from_secs(10);

/// The disks of the open devices.
pub(crate) type Disks = BTreeMap<DeviceId, DiskInfo>;

pub(crate) async fn run(server: Arc<Server>, disks: watch::Sender<Disks>) {
    let mut tasks = JoinSet::new();
    let mut watched = BTreeMap::<Member, AbortHandle>::new();
    loop {
        let devices = server.devices();
        // A device that was reopened may have another name.
        for (member, task) in watched.extract_if(.., |member, _| devices.iter().all(|device| device.own != *member)) {
            task.abort();
            disks.send_if_modified(|disks| disks.remove(&member.device).is_some());
        }
        for device in devices.iter() {
            let (id, Some(path)) = (device.own.device, device.counters.path.get()) else { continue };
            watched.entry(device.own).or_insert_with(|| tasks.spawn(watch_disk(id, path.clone(), disks.clone())));
        }
        while tasks.try_join_next().is_some() {}
        drop(devices);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn watch_disk(id: DeviceId, path: PathBuf, disks: watch::Sender<Disks>) {
    let Ok(Some(disk)) = tokio::task::spawn_blocking(move || PhysicalDisk::behind(&path)).await else { return };
    let mut smartctl = Smartctl::default();
    let mut asked = None::<Instant>;
    let mut shown = Verdict::unknown("smartctl has not answered yet");
    loop {
        if let Some(saved) = smart::read_saved(Path::new(smart::SAVED_DIR), &disk) {
            shown = latest(shown, saved);
            asked = None;
        } else if asked.is_none_or(|at| at.elapsed() >= smart::INTERVAL) {
            asked = Some(Instant::now());
            let output = smartctl.run(&disk).await;
            shown = latest(shown, output.map_or_else(Verdict::unknown, |output| Verdict::parse(&output)));
        }
        let info = DiskInfo {
            model: disk.model.clone(),
            serial: disk.serial.clone(),
            health: shown.health.into(),
            wear_percent: shown.wear_percent,
            detail: shown.detail.clone(),
        };
        disks.send_if_modified(|disks| disks.insert(id, info.clone()) != Some(info));
        tokio::time::sleep(SAVED_INTERVAL).await;
    }
}

/// A disk that stops answering has not recovered, so its warning stays. An `Ok` does not.
fn latest(before: Verdict, now: Verdict) -> Verdict {
    let had_warning = !matches!(before.health, DiskHealth::Ok | DiskHealth::Unknown);
    if had_warning && now.health == DiskHealth::Unknown { before } else { now }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_ends_an_ok_but_not_a_warning() {
        use DiskHealth::{Failing, Ok, Unknown};
        let verdict = |health| Verdict { health, ..Verdict::unknown("") };
        let changes = [(Ok, Unknown), (Failing, Unknown), (Failing, Ok)];
        assert_eq!(changes.map(|(before, now)| latest(verdict(before), verdict(now)).health), [Unknown, Failing, Ok]);
    }
}
