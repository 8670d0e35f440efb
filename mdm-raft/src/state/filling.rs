//! The fullness stages of a pool, and their messages. `capacity` computes how full a pool is.

use pflex_common::size::format_size;

use super::{
    Cause, PoolRoom, State,
    model::{Filling, Fullness, Pool, Setting},
};

/// A pool has to be emptier by so much before it is said to have come back to an earlier stage: one at an edge is told of once.
const BACK_BY_PERCENT: u32 = 2;

impl State {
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
        let known = pool.filling.map(|filling| filling.stage);
        let now = stage(percent);
        // As long as a little more would be the same stage as before, it is.
        let stage = if now < known { stage(percent + BACK_BY_PERCENT).min(known) } else { now }?;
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
