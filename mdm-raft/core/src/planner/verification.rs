//! Tells each primary which replicas to compare: whole PGs that are unverified, and chunks that are known to differ.
//! It depends only on the replicated state, so a new leader simply continues.

use std::collections::BTreeMap;

use pflex_proto::{
    ids::DeviceId,
    pb::{ComparisonOrder, PgRound, Recheck},
};

use crate::state::{
    State,
    model::{Difference, Pg, Setting},
};

/// Redundancy is in doubt meanwhile, so these comparisons run this many times as fast as a scrub.
const SPEED_UP: u64 = 8;
/// The PGs in one order. A device needs several, in case some wait for busy chunks.
const MAX_PGS: usize = 64;
/// The chunks in one order that have a chosen replica, and as many that have none.
const MAX_RECHECKS: usize = 128;

/// Returns the orders of the devices that need one. Successive values of `turn` cover all differing chunks.
pub fn orders(state: &State, turn: usize) -> BTreeMap<DeviceId, ComparisonOrder> {
    let mut orders = BTreeMap::new();
    let bytes_per_second = (state.settings().get(Setting::ScrubRate) << 20) * SPEED_UP;
    for pool in state.all_pools().filter(|_| state.has_content_checks()) {
        let is_settled = |pg: &Pg| state.verification().unsettled(pg).is_none();
        let all_settled = state.pgs_of(pool.id).all(is_settled);
        if all_settled && pool.erasure.is_none() {
            continue;
        }
        let mut by_primary: BTreeMap<DeviceId, Vec<&Pg>> = BTreeMap::new();
        for pg in state.pgs_of(pool.id) {
            for device in &pg.replicas {
                by_primary.entry(*device).or_default().extend((pg.config.primary == Some(*device)).then_some(pg));
            }
        }
        for (device, mut pgs) in by_primary {
            let listed = pgs.iter().filter(|pg| pool.erasure.is_some() && !all_settled && is_settled(pg));
            let settled_pgs = listed.map(|pg| pg.id.index.get()).collect();
            pgs.retain(|pg| !is_settled(pg) && pg.has_all_replicas_in_sync());
            let order = ComparisonOrder {
                bytes_per_second,
                unverified: unverified(state, &pgs),
                rechecks: rechecks(state, &pgs, turn),
                settled_pgs,
                all_settled,
                ..ComparisonOrder::default()
            };
            orders.insert(device, order);
        }
    }
    orders
}

/// Lists first the PGs whose replica waits to move.
fn unverified(state: &State, pgs: &[&Pg]) -> Vec<PgRound> {
    if state.verification().is_full() {
        return Vec::new();
    }
    let is_awaited = |pg: &Pg| {
        pg.replicas.iter().any(|device| state.rebuild().is_draining(*device))
            || state.rebuild().colocated_replica(pg).is_some()
    };
    let mut unverified: Vec<&Pg> = pgs.iter().copied().filter(|pg| !pg.verification.is_done).collect();
    unverified.sort_by_cached_key(|pg| !is_awaited(pg));
    unverified.into_iter().take(MAX_PGS).map(round_of).collect()
}

fn rechecks(state: &State, pgs: &[&Pg], turn: usize) -> Vec<Recheck> {
    let recheck = |pg: &Pg, difference: &Difference| Recheck {
        pg: Some(round_of(pg)),
        vtree_id: difference.vtree.get(),
        index: difference.index.0,
        keep_device_id: difference.keep.filter(|device| pg.has_replica_on(*device)).map_or(0, DeviceId::get),
    };
    let all = pgs.iter().flat_map(|pg| state.verification().differences_in(pg.id).map(move |it| recheck(pg, it)));
    let (chosen, open): (Vec<_>, Vec<_>) = all.partition(|recheck| recheck.keep_device_id != 0);
    [window(&chosen, turn), window(&open, turn)].concat()
}

fn window(all: &[Recheck], turn: usize) -> &[Recheck] {
    let mut windows = all.chunks(MAX_RECHECKS);
    turn.checked_rem(windows.len()).and_then(|nth| windows.nth(nth)).unwrap_or_default()
}

const fn round_of(pg: &Pg) -> PgRound {
    PgRound { pool_id: pg.id.pool.0, index: pg.id.index.0, epoch: pg.config.epoch.0, round: pg.verification.round }
}
