//! Rebalances primaries. A device that is new, or back after a failure, restart or maintenance, starts without any.
//!
//! Each poll plans from the state, plus how long this leader has seen each device up. A device gets primaries only
//! after a waiting time that grows with its server's failures in the last hour. An imbalance of one is tolerated and
//! plans converge, so primaries never oscillate. Moving primaries off servers that clients cannot reach takes priority
//! (`reachability`), and moving them off slow disks comes next. Each move pauses its placement group (PG)
//! while leases are handed back, so only a few move at a time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pflex_links::Plan;
use pflex_proto::ids::{DeviceId, Incarnation, LogTime, Member, PoolId, Revision};

use super::{moves::PoolShape, reachability::Reachability};
use crate::{
    command::{Body, proto},
    placement::{self, ReplicaSet, UnreachableCounts},
    state::{
        State,
        limits::MAX_MOVES,
        model::{Device, Pg, Pool, Setting},
    },
};

/// The maximum number of primary moves per pool and poll, or one in `MOVE_FRACTION_DIVISOR` of its PGs if that is more.
const MAX_MOVES_PER_POLL: usize = 16;
const MOVE_FRACTION_DIVISOR: usize = 32;
/// How long changes of primaries and PG splits wait for a pause between snapshot barriers, which a busy pool may never
/// have. A failing barrier is retried for as long, so each loses about one attempt at most.
const MAX_BARRIER_WAIT_MS: u64 = 30_000;

/// What the leader remembers between polls to balance primaries and replicas across devices.
#[derive(Debug, Default)]
pub struct BalancerState {
    /// Since when each device has been up in its current incarnation.
    up_since: BTreeMap<DeviceId, (Incarnation, LogTime)>,
    /// The devices that were eligible for new primaries at the last poll.
    eligible: BTreeSet<DeviceId>,
    /// The slow devices that primaries avoided at the last poll.
    slow: BTreeSet<DeviceId>,
    /// The pools whose primaries are balanced, with the revision of their last PG change.
    primaries_balanced: BTreeMap<PoolId, Revision>,
    /// The pools whose replicas are balanced, with their shape at that time.
    replicas_balanced: BTreeMap<PoolId, PoolShape>,
    /// The history of which servers clients cannot reach, so that primaries avoid them.
    reachability: Reachability,
    /// The pools that wait for a pause between snapshot barriers, and since when.
    barrier_waits: BTreeMap<PoolId, LogTime>,
}

impl BalancerState {
    /// Returns the devices that have been up long enough to receive primaries or replicas.
    pub(crate) fn stable_devices(&mut self, state: &State, now: LogTime) -> BTreeSet<DeviceId> {
        let serves = |device: &&Device| device.alive && !state.topology().is_in_maintenance(device.sds);
        self.up_since.retain(|id, (incarnation, _)| {
            state.device(*id).filter(serves).is_some_and(|device| device.incarnation == *incarnation)
        });
        let wait = state.settings().get(Setting::LeadReturn);
        let is_stable = |device: &&Device| {
            let (_, since) = *self.up_since.entry(device.id).or_insert((device.incarnation, now));
            let uptime = now.get().saturating_sub(since.get());
            uptime >= wait.saturating_mul(1 + u64::from(state.causes().sds_failure_counts(device.sds)[1]))
        };
        state.all_devices().filter(serves).filter(is_stable).map(|device| device.id).collect()
    }

    /// Returns whether, at the last poll, the device had been up long enough to receive primaries or replicas.
    pub(super) fn is_stable(&self, device: DeviceId) -> bool {
        self.eligible.contains(&device)
    }

    /// Returns whether, at the last poll, the pool had to wait for a snapshot barrier. A change of primary or a PG split
    /// would void its attempt (layer rule L4).
    pub(super) fn waits_for_barrier(&self, pool: PoolId) -> bool {
        self.barrier_waits.contains_key(&pool)
    }

    /// Returns whether the pool's replicas are known to be balanced for this `shape`: its last PG change and device
    /// weights.
    pub(super) fn is_balanced(&self, pool: PoolId, shape: &PoolShape) -> bool {
        self.replicas_balanced.get(&pool) == Some(shape)
    }

    /// Stops planning a rebalance of the pool until its shape changes.
    pub fn mark_balanced(&mut self, pool: PoolId, shape: PoolShape) {
        self.replicas_balanced.insert(pool, shape);
    }

    /// Makes the primaries follow the plan for the network's faults.
    pub fn set_links(&mut self, plan: Arc<Plan>) {
        if plan != self.reachability.plan {
            self.primaries_balanced.clear();
            self.reachability.plan = plan;
        }
    }

    /// Refreshes device eligibility and reachability. A change to either invalidates the cached primary balance.
    pub fn refresh(&mut self, state: &State, now: LogTime) {
        let eligible = self.stable_devices(state, now);
        let slow = state.health().avoided_slow_devices();
        if eligible != self.eligible || slow != self.slow {
            self.primaries_balanced.clear();
            self.eligible = eligible;
            self.slow = slow;
        }
        if self.reachability.refresh(state, now) {
            self.primaries_balanced.clear();
        }
        // A wait that has run out is dropped for one poll, and then begins again.
        let busy = state.all_pools().map(|pool| pool.id).filter(|pool| state.snapshots().has_running_barrier(*pool));
        let waits = busy.map(|pool| (pool, self.barrier_waits.get(&pool).copied().unwrap_or(now)));
        let waits = waits.filter(|(_, since)| now.get().saturating_sub(since.get()) < MAX_BARRIER_WAIT_MS);
        self.barrier_waits = waits.collect();
    }

    /// Returns the Raft commands that move PG primaries to other devices now.
    pub fn commands(&mut self, state: &State, now: LogTime) -> Vec<Body> {
        self.refresh(state, now);
        if state.is_recovering() {
            return Vec::new();
        }
        let is_held = state.eviction_hold().is_some_and(|hold| hold.is_recent(now));
        let mut commands = Vec::new();
        for pool in state.all_pools().filter(|pool| pool.used && pool.copies > 1) {
            let changed = state.pgs_of(pool.id).map(|pg| pg.since).max().unwrap_or_default();
            if self.primaries_balanced.get(&pool.id) == Some(&changed) {
                continue;
            }
            let unreachable = self.reachability.unreachable_counts(state, pool.id);
            let (moves, into_reach) = match reachability_moves(state, pool, &unreachable) {
                moves if !moves.is_empty() => (moves, true),
                _ if is_held || self.waits_for_barrier(pool.id) => continue,
                _ => (balancing_moves(state, pool, self, &unreachable), false),
            };
            if moves.is_empty() {
                self.primaries_balanced.insert(pool.id, changed);
                continue;
            }
            let command = |moves: &[_]| proto::MoveLeads { pool_id: pool.id.get(), moves: moves.to_vec(), into_reach };
            commands.extend(moves.chunks(MAX_MOVES).map(command).map(Body::MoveLeads));
        }
        commands
    }
}

/// Plans moves of primaries off slow devices or, if none can move, towards equal shares.
fn balancing_moves(
    state: &State,
    pool: &Pool,
    balancer: &BalancerState,
    unreachable: &UnreachableCounts,
) -> Vec<proto::LeadMove> {
    let unreachable_count = |device: &DeviceId| unreachable.get(device).copied().unwrap_or_default();
    let eligible = &balancer.eligible - &balancer.slow;
    let choose =
        |replica_sets: &[ReplicaSet], limit| match placement::evacuate_primaries(replica_sets, &balancer.slow, limit) {
            moves if moves.is_empty() => placement::balance_primaries(replica_sets, limit),
            moves => moves,
        };
    plan(state, pool, choose, |pg| {
        let mut copies = primary_candidates(state, pg, &eligible);
        // Never move a primary, just for balance or speed, to a device that fewer clients can reach.
        let limit = copies.first().map_or_else(Default::default, unreachable_count);
        copies.retain(|device| unreachable_count(device) <= limit);
        copies
    })
}

/// Plans moves of primaries to servers that clients can reach. IO is at stake, so all move at once, and wait neither
/// for resyncs nor for device uptime or snapshots.
fn reachability_moves(state: &State, pool: &Pool, unreachable: &UnreachableCounts) -> Vec<proto::LeadMove> {
    if unreachable.is_empty() {
        return Vec::new();
    }
    let in_reach = |sets: &[ReplicaSet], _| placement::reachable_primaries(sets, unreachable, usize::MAX);
    plan(state, pool, in_reach, |pg| {
        let serves = |member: &&Member| {
            state.is_alive(member)
                && !state.topology().is_in_maintenance(member.sds)
                && !state.rebuild().is_draining(member.device)
        };
        let others = pg.config.in_sync.iter().filter(|member| Some(member.device) != pg.config.primary);
        pg.config.primary.into_iter().chain(others.filter(serves).map(|member| member.device)).collect()
    })
}

/// Runs `plan` over the PGs that have a primary. `copies` lists a PG's primary, followed by the candidates to replace
/// it.
fn plan(
    state: &State,
    pool: &Pool,
    plan: impl Fn(&[ReplicaSet], usize) -> Vec<(usize, DeviceId)>,
    copies: impl Fn(&Pg) -> ReplicaSet,
) -> Vec<proto::LeadMove> {
    let pgs: Vec<&Pg> = state.pgs_of(pool.id).filter(|pg| pg.config.primary.is_some()).collect();
    let replica_sets: Vec<ReplicaSet> = pgs.iter().map(|pg| copies(pg)).collect();
    let limit = MAX_MOVES_PER_POLL.max(pgs.len() / MOVE_FRACTION_DIVISOR);
    let step = |(at, to): (usize, DeviceId)| proto::LeadMove {
        index: pgs[at].id.index.get(),
        expected_epoch: pgs[at].config.epoch.get(),
        to_device_id: to.get(),
    };
    plan(&replica_sets, limit).into_iter().map(step).collect()
}

/// Returns a PG's primary, followed by the candidates to replace it. There are none during a resync or an audit,
/// which a move would restart.
fn primary_candidates(state: &State, pg: &Pg, eligible: &BTreeSet<DeviceId>) -> ReplicaSet {
    let primary = pg.config.primary;
    let others = pg.config.in_sync.iter().filter(|member| Some(member.device) != primary);
    let is_eligible = |device: &DeviceId| {
        eligible.contains(device)
            && !state.rebuild().is_draining(*device)
            && state.erasure().unfilled_devices(pg).next().is_none()
    };
    primary.into_iter().chain(others.map(|member| member.device).filter(is_eligible)).collect()
}
