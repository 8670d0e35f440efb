//! Tracks the devices on which IO is stalled, as reported by the links. IO that completes in time never touches this
//! state.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pflex_proto::ids::{DeviceId, VolumeId};
use tokio::time::Instant;

/// An IO stall expires if it is not reported again within this time. The link to a device reports several times a
/// second, or after each connection attempt, which takes at most a second.
const STALL_EXPIRY: Duration = Duration::from_secs(3);

/// A device on which IO is stalled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StalledDevice {
    /// The device that does not respond to this client's IO.
    pub device: DeviceId,
    /// Since when this client's IO to the device has been stalled without interruption.
    pub since: Instant,
    /// The volumes whose IO is stalled on the unresponsive device.
    pub volumes: Vec<VolumeId>,
}

/// The devices on which this client's IO is currently stalled.
#[derive(Debug, Default)]
pub struct IoStalls(Mutex<BTreeMap<DeviceId, Stall>>);

#[derive(Debug)]
struct Stall {
    since: Instant,
    last_reported: Instant,
    volumes: BTreeMap<VolumeId, Instant>,
}

impl IoStalls {
    /// Records that IO of `volumes` has been waiting for `device` from `since` until `now`.
    pub(super) fn record(
        &self,
        device: DeviceId,
        since: Instant,
        now: Instant,
        volumes: impl IntoIterator<Item = VolumeId>,
    ) {
        let mut stalls = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let wait =
            stalls.entry(device).or_insert_with(|| Stall { since, last_reported: now, volumes: BTreeMap::new() });
        if is_expired(wait.last_reported, now) {
            *wait = Stall { since, last_reported: now, volumes: BTreeMap::new() };
        }
        wait.last_reported = now;
        wait.volumes.extend(volumes.into_iter().map(|volume| (volume, now)));
    }

    /// Returns the devices on which IO is stalled now, and drops expired records.
    pub fn current(&self, now: Instant) -> Vec<StalledDevice> {
        let mut stalls = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        stalls.retain(|_, wait| !is_expired(wait.last_reported, now));
        let waited = |(device, wait): (&DeviceId, &mut Stall)| {
            wait.volumes.retain(|_, last_reported| !is_expired(*last_reported, now));
            StalledDevice { device: *device, since: wait.since, volumes: wait.volumes.keys().copied().collect() }
        };
        stalls.iter_mut().map(waited).collect()
    }
}

fn is_expired(last_reported: Instant, now: Instant) -> bool {
    now.saturating_duration_since(last_reported) >= STALL_EXPIRY
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_lasts_while_it_is_reported_and_a_later_one_starts_afresh() {
        let stalls = IoStalls::default();
        let start = Instant::now();
        let device = DeviceId(1);
        let at = |s| start + Duration::from_secs(s);
        assert_eq!(stalls.current(at(0)), []);
        stalls.record(device, at(0), at(1), [VolumeId(7)]);
        stalls.record(device, at(2), at(3), [VolumeId(7), VolumeId(8)]);
        stalls.record(device, at(4), at(5), [VolumeId(8)]);
        assert_eq!(
            stalls.current(at(5)),
            [StalledDevice { device, since: at(0), volumes: vec![VolumeId(7), VolumeId(8)] }]
        );
        assert_eq!(stalls.current(at(6)), [StalledDevice { device, since: at(0), volumes: vec![VolumeId(8)] }]);
        stalls.record(device, at(8), at(9), [VolumeId(9)]);
        assert_eq!(stalls.current(at(9)), [StalledDevice { device, since: at(8), volumes: vec![VolumeId(9)] }]);
        assert_eq!(stalls.current(at(12)), []);
    }
}
