//! Splits the placement groups (PGs) of automatic pools as they gain devices, one doubling at a time.
//!
//! A split cannot be undone and pauses every PG for a moment, so it waits until nothing else is happening to the pool.
//! A pool without data is not split: it is placed again for each new device, at a cost that grows with its PGs. Only a
//! command of `AUTOMATIC_PGS_VERSION` makes a pool automatic, so these splits never begin a new format.

use pflex_proto::ids::LogTime;

use super::primary_balance::BalancerState;
use crate::{
    command::{Body, proto},
    placement::WANTED_PARTNERS,
    state::{
        State,
        limits::MAX_PGS_PER_POOL,
        model::{Device, Pool},
    },
};

/// The PG count of a new automatic pool.
pub const FIRST_PG_COUNT: u32 = 64;
/// Up to this many devices, [`FIRST_PG_COUNT`] spreads data evenly and involves every device in a rebuild.
const SMALL_POOL_DEVICES: usize = 8;
/// The least mean number of replicas per device. One replica more is then 3 % of a device's data, and a rebuild has
/// that many targets.
const REPLICAS_PER_DEVICE: usize = 32;

/// Returns the PG count that suits a pool of this size.
pub fn wanted(devices: usize, copies: u32) -> u32 {
    if devices <= SMALL_POOL_DEVICES {
        return FIRST_PG_COUNT;
    }
    let count = (devices * REPLICAS_PER_DEVICE).div_ceil(copies.max(1) as usize).next_power_of_two();
    count.clamp(FIRST_PG_COUNT as usize, MAX_PGS_PER_POOL as usize) as u32
}

/// Returns the splits that can start now. `has_followed` says whether all servers have applied a pool's newest PG
/// configurations, so that none is ever more than one split behind.
pub fn commands(
    state: &State,
    balancer: &BalancerState,
    now: LogTime,
    has_followed: impl Fn(&State, &Pool) -> bool,
) -> Vec<Body> {
    // A split would restart replica moves and snapshot barrier attempts. No further move starts while it is due.
    let is_quiet = |pool: &&Pool| {
        state.pgs_of(pool.id).all(|pg| pg.leaving.is_none() && pg.is_activated())
            && !balancer.waits_for_barrier(pool.id)
            && has_followed(state, pool)
    };
    let split = |pool: &Pool| {
        Body::DoubleGroups(proto::DoubleGroups {
            pool: pool.name.clone(),
            pg_count: pool.pg_count * 2,
            automatic: true,
        })
    };
    state.all_pools().filter(|pool| is_split_due(state, balancer, pool, now)).filter(is_quiet).map(split).collect()
}

/// Returns whether the pool needs a split, and is healthy enough for one. It then waits only for work that ends by
/// itself.
pub(super) fn is_split_due(state: &State, balancer: &BalancerState, pool: &Pool, now: LogTime) -> bool {
    pool.automatic_pgs
        && pool.used
        && pool.pg_count < wanted(usable_devices(state, pool).count(), pool.width() as u32).min(pool.max_pg_count())
        && !state.eviction_hold().is_some_and(|hold| hold.is_recent(now))
        && usable_devices(state, pool).all(|device| balancer.is_stable(device.id))
        && obstacle(state, pool).is_none()
}

/// Returns what holds back a split and may need the operator, and the remedy.
pub(crate) fn obstacle(state: &State, pool: &Pool) -> Option<(&'static str, String)> {
    let devices = || state.all_devices().filter(|device| device.pool == Some(pool.id));
    // A large pool nearly always has a dead or drained device that has not been removed.
    let is_leaving =
        |device: &Device| (!device.alive || device.draining.is_some()) && state.rebuild().replicas_on(device.id) > 0;
    if let Some(remedy) = state.pgs().missing_split_support(pool.id) {
        return Some(("they cannot be split", remedy));
    }
    let (why, remedy) = if state.is_recovering() || !pool.frozen.is_empty() {
        ("their split waits for a restore or a forced promotion", "finish it")
    } else if pool.rebuild.paused {
        ("their split waits while rebuilds are paused", "run `pflex rebuild resume`")
    } else if usable_devices(state, pool).any(|device| state.topology().is_in_maintenance(device.sds)) {
        ("their split waits while a server is in maintenance", "end the maintenance")
    } else if state.rebuild().missing_in(pool.id).is_some()
        || state.rebuild().colocated_in(pool.id).next().is_some()
        || devices().any(is_leaving)
    {
        ("their split waits for a rebuild or a drain", "follow it with `pflex rebuild list`")
    } else {
        return None;
    };
    Some((why, remedy.to_owned()))
}

/// Returns whether more PGs are possible, and the pool has idle devices or under half the replicas that it should.
pub(crate) fn is_too_low(pool: &Pool, devices: usize) -> bool {
    let least = if devices <= SMALL_POOL_DEVICES { 1 } else { REPLICAS_PER_DEVICE / 2 };
    pool.pg_count < pool.max_pg_count() && pool.pg_count as usize * pool.width() < devices * least
}

/// Returns the most devices that can each have [`WANTED_PARTNERS`] with the pool's PGs; `None` with one copy.
pub(crate) fn largest_useful_pool(pool: &Pool) -> Option<usize> {
    Some(pairings(pool) / WANTED_PARTNERS).filter(|devices| *devices > 0)
}

/// Returns the most partners that the pool's PGs can give to all its devices together.
pub(crate) fn pairings(pool: &Pool) -> usize {
    pool.pg_count as usize * pool.width() * pool.width().saturating_sub(1)
}

/// Returns the pool's devices that can hold replicas.
pub(crate) fn usable_devices<'a>(state: &'a State, pool: &'a Pool) -> impl Iterator<Item = &'a Device> {
    state.all_devices().filter(|device| device.pool == Some(pool.id) && device.alive && device.draining.is_none())
}
