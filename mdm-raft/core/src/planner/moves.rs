//! Plans moves of replicas between live devices: off draining devices, and to rebalance a pool after a device or server
//! was added or came back empty.
//!
//! Each poll plans from the state alone, as for rebuild targets, so a new leader simply continues. Rebuilds take
//! priority: only fully redundant placement groups (PGs) move, and a pool is rebalanced only while no PG is degraded,
//! no server is in maintenance, and every device has been up for a while. A drain takes priority over a rebalance. Only
//! a few PGs move at a time (`rebalance.groups_per_device`), to leave bandwidth for clients. Replicas that share a
//! fault domain, because a disk was moved, go before both. Once the loads are even, a rebalance swaps replicas to give
//! each device more partners.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{DeviceId, Epoch, LogTime, PgIndex, PoolId, Revision};

use super::{pg_count, primary_balance::BalancerState, rebuild};
use crate::{
    command::{Body, proto},
    placement::{self, Candidate, DisplacedReplica, FaultDomain, ReplicaSet},
    state::{
        State,
        limits::MAX_MOVES,
        model::{Device, JobKind, Pg, Pool, Setting},
    },
};

/// The inputs that decide whether a pool is balanced: the revision of its last PG change, and each device's weight.
pub type PoolShape = (Revision, Vec<(DeviceId, u64)>);

/// The inputs for planning the drain or rebalance of one pool.
#[derive(Debug)]
pub struct MoveInputs {
    /// The pool that is planned.
    pub pool: PoolId,
    copies: usize,
    /// Index, epoch and primary of each PG, in the order of `replica_sets`.
    pgs: Vec<(PgIndex, Epoch, Option<DeviceId>)>,
    /// The devices that hold each PG's replicas once the replica moves in flight have finished.
    replica_sets: Vec<ReplicaSet>,
    /// Whether each PG may start a replica move for a drain or rebalance now.
    can_move: Vec<bool>,
    domains: BTreeMap<DeviceId, FaultDomain>,
    candidates: Vec<Candidate>,
    /// Devices that recently ran out of space and get no new replicas.
    out_of_space: BTreeSet<DeviceId>,
    /// The replicas that must move because their devices are being drained.
    draining: Vec<DisplacedReplica>,
    /// The replicas that must leave a fault domain that has another replica of their PG.
    colocated: Vec<DisplacedReplica>,
    /// Set if the pool should be rebalanced once there is nothing to drain.
    pub balance: Option<PoolShape>,
    /// The number of moves that the open rebalance job has yet to start.
    planned: Option<u32>,
    /// The number of resyncs in which each device is the source or the target; `max_resyncs` is the limit.
    resync_counts: BTreeMap<DeviceId, u32>,
    max_resyncs: u32,
}

impl MoveInputs {
    /// Collects the planning inputs of the pools that may need a drain or rebalance.
    pub fn all(state: &State, balancer: &BalancerState, now: LogTime) -> Vec<Self> {
        let used = state.all_pools().filter(|pool| pool.used && state.pgs_of(pool.id).next().is_some());
        // Group the devices by pool in one pass, because drain and rebalance planning runs every second.
        let mut devices: BTreeMap<PoolId, Vec<&Device>> = BTreeMap::new();
        for device in state.all_devices() {
            if let Some(pool) = device.pool {
                devices.entry(pool).or_default().push(device);
            }
        }
        let of =
            |pool: &Pool| Self::for_pool(state, balancer, pool, devices.get(&pool.id).map_or(&[], Vec::as_slice), now);
        used.filter_map(of).collect()
    }

    fn for_pool(
        state: &State,
        balancer: &BalancerState,
        pool: &Pool,
        devices: &[&Device],
        now: LogTime,
    ) -> Option<Self> {
        let id = pool.id;
        if pool.rebuild.paused {
            return None;
        }
        let drains = state.rebuild().draining_in(id).next().is_some();
        let balance = Self::balance(state, balancer, pool, devices, now);
        if !drains && balance.is_none() && state.rebuild().colocated_in(id).next().is_none() {
            return None;
        }
        let targets = state.rebuild().replica_targets(id, now);
        if targets.suspension().is_some() {
            return None;
        }
        let mut draining = Vec::new();
        for device in state.rebuild().draining_in(id) {
            for (pg_index, pg) in state.pgs_of(id).enumerate().filter(|(_, pg)| pg.replicas.contains(&device.id)) {
                if pg.leaving.is_none() && state.rebuild().drain_blocker(pg, device, &targets).is_none() {
                    draining.push(DisplacedReplica { pg: pg_index, from: device.id });
                }
            }
        }
        draining.sort();
        let colocated = state.pgs_of(id).enumerate().filter_map(|(at, pg)| {
            let from = state
                .rebuild()
                .colocated_replica(pg)
                .filter(|from| state.rebuild().may_separate_now(pg, *from, &targets))?;
            Some(DisplacedReplica { pg: at, from })
        });
        let colocated = colocated.collect();
        let can_move = |pg: &Pg| {
            pg.leaving.is_none() && !state.erasure().is_degraded(pg) && state.verification().unsettled(pg).is_none()
        };
        Some(Self {
            pool: id,
            copies: pool.width(),
            pgs: state.pgs_of(id).map(|pg| (pg.id.index, pg.config.epoch, pg.config.primary)).collect(),
            replica_sets: state.pgs_of(id).map(|pg| pg.final_replicas().collect()).collect(),
            can_move: state.pgs_of(id).map(can_move).collect(),
            domains: devices.iter().filter_map(|d| Some((d.id, state.sds(d.sds)?.fault_domain()))).collect(),
            candidates: targets.candidates,
            out_of_space: targets.out_of_space,
            draining,
            colocated,
            balance,
            planned: state.rebuild().open_job(id, JobKind::Rebalance).map(|job| job.planned),
            resync_counts: resync_counts(state, id),
            max_resyncs: u32::try_from(state.settings().get(Setting::MovesPerDevice)).unwrap_or(u32::MAX),
        })
    }

    /// Returns the pool's shape (its last PG change and device weights) if the pool may be rebalanced now and is not
    /// known to be balanced.
    fn balance(
        state: &State,
        balancer: &BalancerState,
        pool: &Pool,
        devices: &[&Device],
        now: LogTime,
    ) -> Option<PoolShape> {
        let wanted = state.rebuild().open_job(pool.id, JobKind::Rebalance).is_some();
        if !wanted && (pool.rebalance_cancelled || state.settings().get(Setting::RebalanceAuto) == 0) {
            return None;
        }
        // The devices that stay in the pool. Matches `State::candidates` when no server is in maintenance.
        let remaining = || devices.iter().filter(|device| device.draining.is_none());
        // A drain takes priority over a rebalance, even while it is blocked, for example by maintenance.
        let leaves = |device: &&&Device| {
            device.draining.is_some()
                && state.pgs_of(pool.id).any(|pg| pg.final_replicas().any(|target| target == device.id))
        };
        if remaining().any(|device| state.topology().is_in_maintenance(device.sds))
            || state.rebuild().has_degraded_pgs(pool.id)
            || devices.iter().any(|device| leaves(&device))
        {
            return None;
        }
        let shape = (
            state.pgs_of(pool.id).map(|pg| pg.since).max().unwrap_or_default(),
            remaining()
                .filter(|device| device.alive)
                // A full device has weight 0, so that the pool's balance is checked again when it has space again.
                .map(|d| (d.id, if d.out_of_space_until(now).is_some() { 0 } else { d.capacity.get() }))
                .collect(),
        );
        if !wanted && balancer.is_balanced(pool.id, &shape) {
            return None;
        }
        let is_stable = state.pgs_of(pool.id).all(|pg| pg.config.primary.is_some())
            && shape.1.iter().all(|(device, _)| balancer.is_stable(*device));
        // Splits come first: replicas moved before them would have to move again.
        (is_stable && !pg_count::is_split_due(state, balancer, pool, now)).then_some(shape)
    }

    /// Returns the next command, or `None` if nothing can move now, and whether the pool is balanced.
    pub fn command(&self) -> (Option<Body>, bool) {
        let urgent = [(proto::MoveKind::Separate, &self.colocated), (proto::MoveKind::Drain, &self.draining)];
        if let Some((kind, displaced)) = urgent.into_iter().find(|(_, displaced)| !displaced.is_empty()) {
            let Self { pool, copies, replica_sets, candidates, out_of_space, domains, .. } = self;
            let has_space = |candidate: &&Candidate| !out_of_space.contains(&candidate.device);
            let candidates: Vec<Candidate> = candidates.iter().filter(has_space).copied().collect();
            let moves = placement::choose_targets(*pool, replica_sets, *copies, &candidates, domains, displaced);
            let moves = self.within_resync_limits(moves);
            return (self.message(kind, &moves, 0), false);
        }
        if self.balance.is_none() {
            return (None, false);
        }
        let plan = placement::plan(&self.replica_sets, self.copies, &self.candidates);
        // Full devices stay in the plan so that they keep their replicas; only moves to them are dropped.
        let mut all = plan.map(|plan| plan.moves).unwrap_or_default();
        all.retain(|step| !self.out_of_space.contains(&step.to));
        let may_swap = all.is_empty();
        // The comparison of an upgraded pool holds back all PGs, and may take days.
        if may_swap && self.planned.is_none() && !self.can_move.contains(&true) {
            return (None, false);
        }
        let after = placement::after_moves(&self.replica_sets, &all);
        let mut resyncs = self.resync_counts.clone();
        let mut room = MAX_MOVES / 2;
        let mut swaps = placement::swaps(&after, &self.candidates, |swap| {
            let starts = may_swap && room > 0 && self.has_space_for(swap) && self.admit(&mut resyncs, swap);
            room -= usize::from(starts);
            starts
        });
        swaps.planned.retain(|swap| self.has_space_for(swap));
        // A swap that helps only after one without space never starts, and must not keep the rebalance open.
        let is_idle = self.resync_counts.is_empty() && self.can_move.iter().all(|can_move| *can_move);
        let swapped = if may_swap && is_idle && swaps.started.is_empty() { 0 } else { 2 * swaps.planned.len() };
        let total = all.len() + swapped;
        let is_balanced = total == 0;
        let moves = if may_swap { swaps.started.concat() } else { self.within_resync_limits(all) };
        let left = u32::try_from(total - moves.len()).unwrap_or(u32::MAX);
        // A command without moves tells the open rebalance job that no moves remain.
        let is_finished = is_balanced && self.planned.is_some_and(|planned| planned > 0);
        let body = self.message(proto::MoveKind::Balance, &moves, left);
        let closing = || {
            rebuild::move_command(self.pool, proto::MoveKind::Balance, &[], |at| (self.pgs[at].0, self.pgs[at].1), 0)
        };
        (body.or_else(|| is_finished.then(closing)), is_balanced)
    }

    /// Selects the moves that can start now without exceeding any device's limit of concurrent resyncs.
    fn within_resync_limits(&self, moves: Vec<placement::Move>) -> Vec<placement::Move> {
        let mut resyncs = self.resync_counts.clone();
        let mut started = Vec::new();
        let mut pgs = BTreeSet::new();
        for step in moves {
            if started.len() < MAX_MOVES && !pgs.contains(&step.pg) && self.admit(&mut resyncs, &[step]) {
                pgs.insert(step.pg);
                started.push(step);
            }
        }
        started
    }

    /// Returns whether all of these moves can start now, and if so counts their resyncs. A swap may exceed a device's
    /// limit by one, because its two moves often have a device in common.
    fn admit(&self, resyncs: &mut BTreeMap<DeviceId, u32>, moves: &[placement::Move]) -> bool {
        let ends = |step: &placement::Move| Some([self.pgs[step.pg].2.filter(|_| self.can_move[step.pg])?, step.to]);
        let Some(devices) = moves.iter().map(ends).collect::<Option<Vec<_>>>() else { return false };
        let is_free = |device| resyncs.get(device).copied().unwrap_or(0) < self.max_resyncs;
        let is_admitted = devices.iter().flatten().all(is_free);
        if is_admitted {
            devices.into_iter().flatten().for_each(|device| *resyncs.entry(device).or_default() += 1);
        }
        is_admitted
    }

    fn has_space_for(&self, swap: &placement::Swap) -> bool {
        swap.iter().all(|step| !self.out_of_space.contains(&step.to))
    }

    fn message(&self, kind: proto::MoveKind, moves: &[placement::Move], left: u32) -> Option<Body> {
        let of = |pg_index: usize| (self.pgs[pg_index].0, self.pgs[pg_index].1);
        (!moves.is_empty()).then(|| rebuild::move_command(self.pool, kind, moves, of, left))
    }
}

/// Counts the resyncs, of any cause, in which each device is the source or the target.
fn resync_counts(state: &State, pool: PoolId) -> BTreeMap<DeviceId, u32> {
    let mut resyncs = BTreeMap::new();
    let mut count_resyncs = |pg: &Pg| {
        for device in state.erasure().unfilled_devices(pg) {
            for id in pg.config.primary.into_iter().chain([device.id]) {
                *resyncs.entry(id).or_default() += 1;
            }
        }
    };
    state.pgs_of(pool).for_each(&mut count_resyncs);
    resyncs
}
