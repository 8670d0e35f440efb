//! Returns a disk to service that has failed for a moment, or that has come back under another name. The other devices
//! serve meanwhile.
//!
//! A failed store retries nothing. So the device is closed and opened like one that is added: it recovers from its
//! journal, and registers a new incarnation. That happens only once the disk answers again. It may still fail its
//! writes, and each return postpones the rebuild of its replicas, so the attempts are few.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use pflex_common::clock::MonotonicTime;
use pflex_proto::{
    ids::{DeviceId, DeviceUuid},
    pb::RegisteredDevice,
};
use tokio::task::{JoinHandle, JoinSet};

use super::{RefusedDevice, content, hot_add::HotAdd, known_disks};
use crate::{
    daemon::{DeviceFile, SdsError},
    store::OpenError,
};

/// The time between a failure and the first attempt. It doubles with each further one.
const FIRST_DELAY: Duration = Duration::from_secs(5);
const MAX_ATTEMPTS: u32 = 5;
/// A failure this long after the last attempt is a new one.
const RECOVERED_AFTER: Duration = Duration::from_secs(600);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The attempts for each configured path.
#[derive(Debug, Default)]
pub(crate) struct Reopenings(BTreeMap<PathBuf, Attempts>);

#[derive(Debug, Default)]
struct Attempts {
    count: u32,
    last: Option<MonotonicTime>,
    /// When the present failure was noticed.
    failed_at: Option<MonotonicTime>,
    /// A read that hangs is awaited again instead of being repeated.
    probe: Option<(PathBuf, JoinHandle<Option<DeviceUuid>>)>,
}

impl Attempts {
    fn is_due(&mut self, now: MonotonicTime) -> bool {
        let failed_at = *self.failed_at.get_or_insert(now);
        if self.last.is_some_and(|last| failed_at.since(last) > RECOVERED_AFTER) {
            self.count = 0;
        }
        self.count < MAX_ATTEMPTS && now.since(failed_at) >= FIRST_DELAY * (1 << self.count)
    }

    const fn record(&mut self, now: MonotonicTime) {
        self.count = self.count.saturating_add(1);
        self.last = Some(now);
        self.failed_at = None;
    }

    /// Returns the device on the disk at `path`, if that answers.
    async fn probe(&mut self, path: &Path) -> Option<DeviceUuid> {
        self.probe.take_if(|(probed, _)| probed != path);
        let start = || {
            let owned = path.to_owned();
            (path.to_owned(), tokio::task::spawn_blocking(move || content::uuid_on(&owned)))
        };
        let found = tokio::time::timeout(PROBE_TIMEOUT, &mut self.probe.get_or_insert_with(start).1).await.ok()?;
        self.probe = None;
        found.expect("reading a disk does not panic")
    }
}

impl HotAdd<'_> {
    /// Reopens the failed and refused devices whose disks answer again, if their turn has come or `at_once`. Returns
    /// whether it tried any.
    pub(super) async fn reopen_returned(&mut self, at_once: bool, feeds: &mut JoinSet<()>) -> bool {
        let refused = self.server.refused();
        let mut entries = self.entries.clone();
        let is_listed = |file: &DeviceFile| self.entries.iter().any(|entry| entry.is_same_entry(file));
        entries.extend(refused.iter().map(|device| device.file.clone()).filter(|file| !is_listed(file)));
        if refused.is_empty() && entries.iter().all(|entry| self.failed_device(entry).is_none()) {
            return false;
        }
        // A search reads every disk of the host.
        let searches = at_once || known_disks::has_new_disks(&entries);
        let located = if searches { super::locate(self.config, entries.clone()).await } else { entries.clone() };
        let mut moved = Vec::new();
        let mut due = Vec::new();
        for (before, entry) in entries.into_iter().zip(located) {
            let failed = self.failed_device(&before);
            let has_moved = entry.path != before.path;
            let refusal = refused.iter().find(|device| device.file.is_same_entry(&before));
            let was_reopened = self.reopenings.0.contains_key(entry.configured_path());
            if refusal.is_some() && has_moved {
                moved.push((before.path, entry));
            } else if failed.is_some()
                || refusal.is_some_and(|it| it.may_pass || (was_reopened && it.incomplete.is_none()))
            {
                let attempts = self.reopenings.0.entry(entry.configured_path().to_owned()).or_default();
                let is_due = attempts.is_due(MonotonicTime::now()) || at_once;
                let found = if is_due && !entry.leads_to_volume() { attempts.probe(&entry.path).await } else { None };
                if found.is_some() && failed.is_none_or(|(_, uuid)| found == Some(uuid)) {
                    attempts.record(MonotonicTime::now());
                    due.push((failed.map(|(device, _)| device), entry));
                }
            }
        }
        self.follow_moves(moved);
        if due.is_empty() {
            return false;
        }
        // The MDM would reject a registration that names a removed device.
        self.close_removed().await;
        for device in due.iter().filter_map(|(failed, _)| *failed) {
            self.rows.retain(|row| row.device_id != device.0);
            self.close(device).await;
        }
        for (_, entry) in due {
            tracing::info!(path = %entry.path.display(), "opening a device again: its disk answers");
            self.replace_entry(&entry);
            self.add_device(entry, feeds).await;
        }
        true
    }

    /// Gives refused entries their new paths, where they count as missing disks until they are opened.
    fn follow_moves(&mut self, moved: Vec<(PathBuf, DeviceFile)>) {
        moved.iter().for_each(|(before, _)| self.server.inventory.forget_refused(before));
        for (_, entry) in moved {
            self.replace_entry(&entry);
            let missing = SdsError::Device { path: entry.path.clone(), source: OpenError::Missing };
            self.server.inventory.refuse(RefusedDevice::new(entry, &missing));
        }
    }

    fn replace_entry(&mut self, entry: &DeviceFile) {
        self.entries.iter_mut().filter(|listed| listed.is_same_entry(entry)).for_each(|it| it.clone_from(entry));
    }

    /// Returns the entry's device if it is open and has failed. One with the old layout is left to a restart, because
    /// its failure may be that of the database which it shares with the others.
    fn failed_device(&self, entry: &DeviceFile) -> Option<(DeviceId, DeviceUuid)> {
        let row = self.rows.iter().find(|row| entry.is_registered_as(row) && self.has_failed(row))?;
        let id = DeviceId(row.device_id);
        let devices = self.server.devices();
        devices.iter().find(|open| open.own.device == id)?.counters.metadata.catalog()?;
        Some((id, DeviceUuid::from_slice(&row.uuid).ok()?))
    }

    /// Whether a device has failed, and the MDM knows. Before that it must stay open: the MDM takes a device that is
    /// absent from the heartbeats for healthy.
    pub(super) fn has_failed(&self, row: &RegisteredDevice) -> bool {
        let id = DeviceId(row.device_id);
        self.server.devices().iter().any(|open| open.own.device == id && open.counters.poison.get().is_some())
            && self.current_map().is_some_and(|map| map.devices.contains_key(&id) && !map.is_device_up(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_keeps_failing_is_reopened_only_a_few_times() {
        let mut attempts = Attempts::default();
        let at = |second| MonotonicTime::from_start(Duration::from_secs(second));
        let mut reopened = |failing: std::ops::Range<u64>| {
            let attempt = |second: &u64| attempts.is_due(at(*second)).then(|| attempts.record(at(*second))).is_some();
            failing.filter(attempt).collect::<Vec<_>>()
        };
        assert_eq!(reopened(0..17), [5, 16]);
        assert_eq!(reopened(4_000..9_000), [4_005, 4_016, 4_037, 4_078, 4_159], "after an hour in service");
    }
}
