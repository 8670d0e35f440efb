//! Tracks the devices on which IO is stalled, as reported by the links. IO that completes in time never touches this
//! state.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pflex_proto::ids::{DeviceId, VolumeId};
use tokio::time::Instant;

/// A stall expires if it is not reported again within this time. A link reports several times a second, or after each
/// connection attempt, which takes at most a second.
const OVER: Duration = Duration::from_secs(3);

/// A device on which IO is stalled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waited {
    /// The device that does not respond.
    pub device: DeviceId,
    /// The start of the uninterrupted stall.
    pub since: Instant,
    /// The volumes whose IO is stalled.
    pub volumes: Vec<VolumeId>,
}

/// The current IO stalls, by device.
#[derive(Debug, Default)]
pub struct Waits(Mutex<BTreeMap<DeviceId, Wait>>);

#[derive(Debug)]
struct Wait {
    since: Instant,
    told: Instant,
    volumes: BTreeMap<VolumeId, Instant>,
}

impl Waits {
    /// Records that IO of `volumes` has been waiting for `device` from `since` until `now`.
    pub(super) fn note(
        &self,
        device: DeviceId,
        since: Instant,
        now: Instant,
        volumes: impl IntoIterator<Item = VolumeId>,
    ) {
        let mut waits = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let wait = waits.entry(device).or_insert_with(|| Wait { since, told: now, volumes: BTreeMap::new() });
        if is_over(wait.told, now) {
            *wait = Wait { since, told: now, volumes: BTreeMap::new() };
        }
        wait.told = now;
        wait.volumes.extend(volumes.into_iter().map(|volume| (volume, now)));
    }

    /// Returns the current stalls, and drops expired ones.
    pub fn present(&self, now: Instant) -> Vec<Waited> {
        let mut waits = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        waits.retain(|_, wait| !is_over(wait.told, now));
        let waited = |(device, wait): (&DeviceId, &mut Wait)| {
            wait.volumes.retain(|_, told| !is_over(*told, now));
            Waited { device: *device, since: wait.since, volumes: wait.volumes.keys().copied().collect() }
        };
        waits.iter_mut().map(waited).collect()
    }
}

fn is_over(told: Instant, now: Instant) -> bool {
    now.saturating_duration_since(told) >= OVER
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_lasts_as_long_as_it_is_told_of_and_another_one_begins_anew() {
        let (waits, start, device) = (Waits::default(), Instant::now(), DeviceId(1));
        let at = |s| start + Duration::from_secs(s);
        assert_eq!(waits.present(at(0)), []);
        waits.note(device, at(0), at(1), [VolumeId(7)]);
        waits.note(device, at(2), at(3), [VolumeId(7), VolumeId(8)]);
        waits.note(device, at(4), at(5), [VolumeId(8)]);
        assert_eq!(waits.present(at(5)), [Waited { device, since: at(0), volumes: vec![VolumeId(7), VolumeId(8)] }]);
        assert_eq!(waits.present(at(6)), [Waited { device, since: at(0), volumes: vec![VolumeId(8)] }]);
        waits.note(device, at(8), at(9), [VolumeId(9)]);
        assert_eq!(waits.present(at(9)), [Waited { device, since: at(8), volumes: vec![VolumeId(9)] }]);
        assert_eq!(waits.present(at(12)), []);
    }
}
