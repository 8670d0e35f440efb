//! Plans rebuild targets for replicas whose device has been down for longer than `rebuild.delay_ms`.
//!
//! Each poll plans from the state alone, so a new leader simply continues, and a move rejected as stale is planned
//! again. A poll proposes at most one command per pool, so that a device with thousands of placement groups (PGs) does
//! not pause IO on all of them at once. PGs with the fewest replicas go first. This module never moves replicas for
//! balance.
//!
//! A replica that cannot be resynced because its device is full is retargeted in the same way, as soon as the PG's
//! primary reports that (`RebuildInputs::out_of_space`). A live move to such a device is cancelled.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{DeviceId, Epoch, LogTime, PgId, PgIndex, PoolId};

use crate::{
    command::{Body, proto},
    placement::{self, Candidate, DisplacedReplica, FaultDomain, ReplicaSet},
    state::{
        RebuildOutlook, ReplicaTargets, State,
        limits::MAX_MOVES,
        model::{Pg, Pool},
    },
};

/// Replicas that cannot be resynced because their device is full.
pub type NoSpaceReplicas = BTreeSet<(PgId, DeviceId)>;

/// The inputs for planning the rebuild of one pool whose replicas need new devices.
#[derive(Debug)]
pub struct RebuildInputs {
    pool: PoolId,
    copies: usize,
    is_coded: bool,
    /// Index, epoch and remaining redundancy of each PG, in the order of `replica_sets`.
    pgs: Vec<(PgIndex, Epoch, usize)>,
    replica_sets: Vec<ReplicaSet>,
    domains: BTreeMap<DeviceId, FaultDomain>,
    candidates: Vec<Candidate>,
    displaced: Vec<DisplacedReplica>,
    /// Only for `out_of_space`: targets of live moves, which are cancelled and not retargeted, and holders that stay.
    to_cancel: Vec<DisplacedReplica>,
    known_full: BTreeSet<DeviceId>,
    kind: proto::MoveKind,
}

impl RebuildInputs {
    /// Collects the pools with replicas that are due for a rebuild.
    pub fn all(state: &State, now: LogTime) -> Vec<Self> {
        // Find the pools with degraded PGs; usually there are none, and this costs one lookup per pool.
        let degraded = state.all_pools().filter(|pool| {
            let lost = |device: &DeviceId| state.device(*device).is_some_and(|device| !device.alive);
            match pool.erasure {
                None => state.rebuild().missing_in(pool.id).is_some_and(|missing| missing.by_device.keys().any(lost)),
                // A holder that is down may still be whole.
                Some(_) => state.all_devices().any(|device| device.pool == Some(pool.id) && !device.alive),
            }
        });
        degraded.filter_map(|pool| Self::for_pool(state, pool.id, now)).collect()
    }

    fn for_pool(state: &State, pool: PoolId, now: LogTime) -> Option<Self> {
        let targets = state.rebuild().replica_targets(pool, now);
        let mut displaced = Vec::new();
        for (pg_index, pg) in state.pgs_of(pool).enumerate() {
            let due = |device: &&DeviceId| {
                state.rebuild().rebuild_outlook(pg, **device, &targets) == Some(RebuildOutlook::Due)
            };
            displaced.extend(pg.replicas.iter().filter(due).map(|from| DisplacedReplica { pg: pg_index, from: *from }));
        }
        if displaced.is_empty() {
            None
        } else {
            Self::with_displaced(state, pool, &targets, displaced, proto::MoveKind::Lost)
        }
    }

    /// Collects the pools with replicas whose target device is out of space, as reported by their primaries.
    pub fn out_of_space(state: &State, refused: &NoSpaceReplicas, now: LogTime) -> Vec<Self> {
        let mut pools: BTreeMap<PoolId, BTreeSet<(PgId, DeviceId)>> = BTreeMap::new();
        refused.iter().for_each(|(pg, device)| _ = pools.entry(pg.pool).or_default().insert((*pg, *device)));
        pools.into_iter().filter_map(|(pool, refused)| Self::out_of_space_in(state, pool, &refused, now)).collect()
    }

    fn out_of_space_in(state: &State, pool: PoolId, refused: &NoSpaceReplicas, now: LogTime) -> Option<Self> {
        let mut targets = state.rebuild().replica_targets(pool, now);
        if targets.suspension().is_some() {
            return None;
        }
        // A device that was too full to resync one replica is no rebuild target for other replicas either.
        targets.out_of_space.extend(refused.iter().map(|(_, device)| *device));
        // Report a full device only once: skip those already recorded as full.
        let known = |from: DeviceId| state.device(from).is_some_and(|row| row.out_of_space_until(now).is_some());
        let mut displaced = Vec::new();
        let mut without_target = Vec::new();
        for (pg_index, pg) in state.pgs_of(pool).enumerate() {
            let unfilled = state.erasure().unfilled_devices(pg).map(|device| device.id);
            for from in unfilled.filter(|from| refused.contains(&(pg.id, *from))) {
                let stays = pg.coding.is_some() && !state.erasure().may_leave_when_full(pg, from);
                if stays && known(from) {
                    continue;
                }
                let list = if stays || pg.move_target() == Some(from) { &mut without_target } else { &mut displaced };
                list.push(DisplacedReplica { pg: pg_index, from });
            }
        }
        if displaced.is_empty() && without_target.is_empty() {
            return None;
        }
        let mut planned = Self::with_displaced(state, pool, &targets, displaced, proto::MoveKind::NoRoom)?;
        planned.to_cancel = without_target;
        planned.known_full = planned.displaced.iter().map(|replica| replica.from).filter(|from| known(*from)).collect();
        Some(planned)
    }

    fn with_displaced(
        state: &State,
        pool: PoolId,
        targets: &ReplicaTargets,
        displaced: Vec<DisplacedReplica>,
        kind: proto::MoveKind,
    ) -> Option<Self> {
        let devices = state.all_devices().filter(|device| device.pool == Some(pool));
        let redundancy = |pg: &Pg| match pg.coding {
            None => pg.config.in_sync.len(),
            Some(_) => state.erasure().failures_survived(pg).unwrap_or(0),
        };
        Some(Self {
            pool,
            copies: state.pool(pool)?.width(),
            is_coded: state.pool(pool)?.erasure.is_some(),
            pgs: state.pgs_of(pool).map(|pg| (pg.id.index, pg.config.epoch, redundancy(pg))).collect(),
            replica_sets: state.pgs_of(pool).map(|pg| pg.replicas.clone()).collect(),
            domains: devices.filter_map(|d| Some((d.id, state.sds(d.sds)?.fault_domain()))).collect(),
            candidates: targets.with_space(),
            displaced,
            to_cancel: Vec::new(),
            known_full: BTreeSet::new(),
            kind,
        })
    }

    /// Returns whether the pool is erasure-coded.
    pub const fn is_coded(&self) -> bool {
        self.is_coded
    }

    /// Returns the pool's next rebuild command; `None` if there is no replica to retarget, cancel or report.
    pub fn command(&self) -> Option<Body> {
        let Self { pool, copies, replica_sets, candidates, domains, displaced, .. } = self;
        let mut moves = placement::choose_targets(*pool, replica_sets, *copies, candidates, domains, displaced);
        if self.kind == proto::MoveKind::NoRoom {
            let without_target =
                |replica: &DisplacedReplica| placement::Move { pg: replica.pg, from: replica.from, to: DeviceId(0) };
            let unplaced = |replica: &&DisplacedReplica| {
                // Skip a PG that already has a replica move in this Raft command, which will change its epoch.
                let has_move = moves.iter().any(|step| step.pg == replica.pg);
                !has_move && !self.known_full.contains(&replica.from)
            };
            let stay: Vec<_> = displaced.iter().filter(unplaced).chain(&self.to_cancel).map(without_target).collect();
            moves.extend(stay);
        }
        moves.sort_by_key(|step| (self.pgs[step.pg].2, *step));
        moves.truncate(MAX_MOVES);
        let index_and_epoch = |pg_index: usize| (self.pgs[pg_index].0, self.pgs[pg_index].1);
        (!moves.is_empty()).then(|| move_command(*pool, self.kind, &moves, index_and_epoch, 0))
    }
}

/// Returns the commands that list again the holders that have returned during their rebuild, one for each pool.
pub fn returned_holders(state: &State) -> Vec<Body> {
    let command = |pool: &Pool| {
        let pgs: Vec<&Pg> = state.pgs_of(pool.id).collect();
        let step = |(pg, row): (usize, &&Pg)| {
            state.erasure().returned_holder(row).map(|(from, to)| placement::Move { pg, from, to })
        };
        let moves: Vec<_> = pgs.iter().enumerate().filter_map(step).take(MAX_MOVES).collect();
        let index_and_epoch = |pg: usize| (pgs[pg].id.index, pgs[pg].config.epoch);
        (!moves.is_empty()).then(|| move_command(pool.id, proto::MoveKind::Return, &moves, index_and_epoch, 0))
    };
    let rebuilding = state
        .erasure()
        .coded_pools()
        .filter(|pool| state.rebuild().missing_in(pool.id).is_some() && !state.is_recovering());
    rebuilding.filter_map(command).collect()
}

/// Returns the commands that keep the sources of moves in place of lost replicas, one for each pool.
pub fn kept_sources(state: &State, now: LogTime) -> Vec<Body> {
    let command = |pool: &Pool| {
        let pgs = Vec::from_iter(state.pgs_of(pool.id).filter(|pg| pg.leaving.is_some() && !pg.is_fully_redundant()));
        let targets = (!pgs.is_empty()).then(|| state.rebuild().replica_targets(pool.id, now))?;
        let step = |(pg, row): (usize, &&Pg)| {
            state.rebuild().replacement_by_source(row, &targets).map(|(from, to)| placement::Move { pg, from, to })
        };
        let moves: Vec<_> = pgs.iter().enumerate().filter_map(step).take(MAX_MOVES).collect();
        let index_and_epoch = |pg: usize| (pgs[pg].id.index, pgs[pg].config.epoch);
        (!moves.is_empty()).then(|| move_command(pool.id, proto::MoveKind::KeepSource, &moves, index_and_epoch, 0))
    };
    state.all_pools().filter(|pool| state.rebuild().missing_in(pool.id).is_some()).filter_map(command).collect()
}

/// Builds a `MoveCopies` command. Each move carries its PG's index and the epoch that the planner saw.
pub(super) fn move_command(
    pool: PoolId,
    kind: proto::MoveKind,
    moves: &[placement::Move],
    index_and_epoch: impl Fn(usize) -> (PgIndex, Epoch),
    left: u32,
) -> Body {
    let step = |step: &placement::Move| {
        let (index, epoch) = index_and_epoch(step.pg);
        proto::CopyMove {
            index: index.get(),
            expected_epoch: epoch.get(),
            from_device_id: step.from.get(),
            to_device_id: step.to.get(),
        }
    };
    let moves = moves.iter().map(step).collect();
    Body::MoveCopies(proto::MoveCopies { pool_id: pool.get(), kind: kind.into(), moves, left })
}
