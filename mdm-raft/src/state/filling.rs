//! How full pools are, and what is said of it. Pure: what devices have free comes from their beats.
//!
//! Data is spread evenly over the placement groups of a pool, and a write to a new place needs room on every device that has a
//! copy of its group. So what can still be written ends with the device that is full first, however much the others have left.

use std::collections::BTreeMap;

use pflex_common::size::format_size;
use pflex_proto::ids::{ByteCount, DeviceId};

use super::{
    Cause, State,
    model::{Filling, Fullness, Pool, Setting},
};

/// A pool has to be emptier by so much before it is said to have come back to an earlier stage: one at an edge is told of once.
const BACK_BY_PERCENT: u32 = 2;

/// What a device has for clients' data in new places.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Room {
    /// What is left.
    pub free: ByteCount,
    /// What there was when it was empty.
    pub of: ByteCount,
}

/// What is left in a pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PoolRoom {
    /// The device that is full first.
    pub device: DeviceId,
    /// How full that is now.
    pub percent: u32,
    /// What volumes can take in by then.
    pub writable: ByteCount,
}

impl State {
    /// What clients may write to a pool in all: its devices in service, without what is kept spare, divided by the copies.
    pub fn room_of(&self, pool: &Pool) -> ByteCount {
        let devices = self.all_devices().filter(|device| device.pool == Some(pool.id) && device.alive);
        let bytes: u64 = devices.filter(|device| device.draining.is_none()).map(|device| device.capacity.get()).sum();
        let for_clients = u64::from(100_u32.saturating_sub(pool.rebuild.spare_percent));
        ByteCount(bytes / 100 * for_clients / u64::from(pool.copies.max(1)))
    }

    /// What is left of that. None when no device has said, or nothing is placed yet.
    pub fn room_left(&self, pool: &Pool, rooms: &BTreeMap<DeviceId, Room>) -> Option<PoolRoom> {
        let mut copies: BTreeMap<DeviceId, u64> = BTreeMap::new();
        for device in self.pgs_of(pool.id).flat_map(|pg| &pg.replicas) {
            *copies.entry(*device).or_default() += 1;
        }
        let in_service = copies.into_iter().filter(|(id, _)| self.device(*id).is_some_and(|device| device.alive));
        let room = |(device, copies): (DeviceId, u64)| {
            let Room { free, of } = *rooms.get(&device)?;
            let used = of.get().saturating_sub(free.get());
            let percent = u128::from(used) * 100 / u128::from(of.get().max(1));
            let writable = u128::from(free.get()) * u128::from(pool.pg_count) / u128::from(copies);
            Some(PoolRoom {
                device,
                percent: percent as u32,
                writable: ByteCount(u64::try_from(writable).unwrap_or(u64::MAX)),
            })
        };
        in_service.filter_map(room).min_by_key(|room| (room.writable, std::cmp::Reverse(room.percent)))
    }

    /// The part of [`room_of`](Self::room_of) that is taken. None until each of these devices has reported its room.
    pub fn allocated_of(&self, pool: &Pool, rooms: &BTreeMap<DeviceId, Room>) -> Option<ByteCount> {
        let devices = self.all_devices().filter(|device| device.pool == Some(pool.id) && device.alive);
        let rooms = devices.filter(|device| device.draining.is_none()).map(|device| rooms.get(&device.id));
        let bytes: Option<u64> = rooms.map(|room| Some(room?.of.get().saturating_sub(room?.free.get()))).sum();
        Some(ByteCount(bytes? / u64::from(pool.copies.max(1))))
    }

    /// What is to be said of a pool in which so much is left; none while it has room.
    pub fn filling(&self, pool: &Pool, left: PoolRoom) -> Option<Filling> {
        let PoolRoom { device, percent, writable } = left;
        let limit = |setting| u32::try_from(self.settings().get(setting)).unwrap_or(100);
        let stage = |percent: u32| match percent {
            percent if percent >= 100 => Some(Fullness::Full),
            percent if percent >= limit(Setting::PoolNearlyFull) => Some(Fullness::NearlyFull),
            percent if percent >= limit(Setting::PoolFilling) => Some(Fullness::Filling),
            _ => None,
        };
        let full = if writable == ByteCount(0) { 100 } else { percent };
        let known = pool.filling.map(|filling| filling.stage);
        let now = stage(full);
        // As long as a little more would be the same stage as before, it is.
        let stage = if now < known { stage(full + BACK_BY_PERCENT).min(known) } else { now }?;
        Some(Filling { stage, percent, device, writable })
    }
}

impl Filling {
    /// As what is said of the pool.
    pub fn words(&self) -> String {
        let Self { stage, percent, device, writable } = self;
        let help = "add devices, delete volumes, or trim what files no longer use";
        let left = format_size(writable.get());
        match stage {
            Fullness::Filling | Fullness::NearlyFull => {
                format!("it is {percent} % full: {left} more fit in before device {device} has no room; {help}")
            }
            Fullness::Full => {
                format!(
                    "it is full: device {device} has no room, so writes to new places wait, and fail if none comes; {help}"
                )
            }
        }
    }
}

/// That a pool fills up, and that copies have no place there, as was last said.
pub(super) fn room_causes(pool: &Pool) -> impl Iterator<Item = Cause> {
    let words =
        [pool.filling.map(|filling| filling.words()), pool.no_place.map(|no_place| no_place.words().to_owned())];
    words.into_iter().flatten().map(|words| Cause { what: format!("pool {}: {words}", pool.name), revision: None })
}
