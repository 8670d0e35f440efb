//! However a pool came to its size, its rebalance ends, and many devices then rebuild each one.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{ByteCount, DeviceId, FaultSetId, PoolId, SdsId};
use rand::RngExt as _;

use super::{Candidate, FaultDomain, Move, ReplicaSet, Swap, place, rebalance, swaps};
use crate::{
    planner::pg_count::{FIRST_PG_COUNT, wanted},
    state::limits::{MAX_PGS_PER_CODED_POOL, MAX_PGS_PER_POOL},
    test_seeds::{Seeds, rng},
};

#[derive(Clone, Copy, Debug)]
struct Shape {
    width: usize,
    disks_per_server: u32,
    /// 0 makes each server a fault domain.
    racks: u32,
}

struct Pool {
    shape: Shape,
    disks: Vec<Candidate>,
    pgs: Vec<ReplicaSet>,
    swapped_replicas: usize,
}

impl Pool {
    fn new(shape: Shape, servers: u32) -> Self {
        let mut pool = Self { shape, disks: Vec::new(), pgs: Vec::new(), swapped_replicas: 0 };
        pool.set_servers(servers);
        pool.pgs = place(PoolId(1), FIRST_PG_COUNT, shape.width, &pool.disks).unwrap();
        pool
    }

    fn set_servers(&mut self, servers: u32) {
        let Shape { disks_per_server, racks, .. } = self.shape;
        let disk = |n: u32| {
            let server = n / disks_per_server;
            let rack = server.checked_rem(racks).map(|rack| FaultDomain::Set(FaultSetId(rack)));
            let domain = rack.unwrap_or(FaultDomain::Sds(SdsId(server)));
            Candidate { device: DeviceId(n), domain, capacity: ByteCount(7 << 40) }
        };
        self.disks = (0..disks_per_server * servers).map(disk).collect();
    }

    /// Splits the PGs and evens the loads, which is all that release 0.6.0 does.
    fn grow(&mut self, servers: u32) {
        self.set_servers(servers);
        let most = if self.shape.width > 3 { MAX_PGS_PER_CODED_POOL } else { MAX_PGS_PER_POOL };
        while self.pgs.len() < wanted(self.disks.len(), self.shape.width as u32).min(most) as usize {
            self.pgs.extend_from_within(..);
        }
        rebalance(&self.pgs, self.shape.width, &self.disks).unwrap().into_iter().for_each(|step| self.apply(step));
    }

    fn spread(&mut self, mut may_start: impl FnMut(&Swap) -> bool) {
        for _ in 0..10_000 {
            let found = swaps(&self.pgs, &self.disks, &mut may_start);
            if found.planned.is_empty() {
                assert_eq!(rebalance(&self.pgs, self.shape.width, &self.disks), Some(Vec::new()), "loads have changed");
                return;
            }
            self.swapped_replicas += 2 * found.started.len();
            found.started.into_iter().flatten().for_each(|step| self.apply(step));
        }
        panic!("the rebalance of {:?} does not end", self.shape);
    }

    fn apply(&mut self, step: Move) {
        *self.pgs[step.pg].iter_mut().find(|it| **it == step.from).unwrap() = step.to;
    }

    fn domain(&self, disk: DeviceId) -> FaultDomain {
        self.disks[disk.get() as usize].domain
    }

    /// Judges by the PGs alone. Returns the fewest partners of a disk.
    fn check(&self) -> Result<usize, String> {
        let mut partners: BTreeMap<DeviceId, BTreeMap<DeviceId, usize>> = BTreeMap::new();
        for pg in &self.pgs {
            assert_eq!(BTreeSet::from_iter(pg.iter().map(|disk| self.domain(*disk))).len(), self.shape.width);
            for (one, other) in pg.iter().flat_map(|one| pg.iter().map(move |other| (*one, *other))) {
                if one != other {
                    *partners.entry(one).or_default().entry(other).or_default() += 1;
                }
            }
        }
        for (disk, shared) in &partners {
            let possible = self.disks.iter().filter(|other| other.domain != self.domain(*disk)).count();
            let total: usize = shared.values().sum();
            let most = *shared.values().max().unwrap();
            if shared.len() < possible.min(total).min(24) || most > 2 * total.div_ceil(possible) {
                let Self { shape, disks, .. } = self;
                return Err(format!("{shape:?}, {} disks: {disk} has the partners {shared:?}", disks.len()));
            }
        }
        Ok(partners.values().map(BTreeMap::len).min().unwrap())
    }
}

const fn shape(width: usize, disks_per_server: u32, racks: u32) -> Shape {
    Shape { width, disks_per_server, racks }
}

/// Grows a pool from `first` servers to `last`, `step` at a time, and checks it after each step.
fn grown(shape: Shape, first: u32, last: u32, step: usize) -> Pool {
    let mut pool = Pool::new(shape, first);
    for servers in (first..=last).step_by(step) {
        pool.grow(servers);
        pool.spread(|_| true);
        pool.check().unwrap();
    }
    pool
}

#[test]
fn splits_alone_leave_a_disk_with_a_few_partners() {
    let mut pool = Pool::new(shape(2, 8, 0), 8);
    pool.grow(8);
    assert!(pool.check().is_err());
}

#[test]
fn a_pool_that_has_all_its_disks_from_the_start_gets_enough_partners() {
    for (shape, servers) in [(shape(2, 8, 0), 4), (shape(2, 8, 0), 8), (shape(2, 12, 0), 3), (shape(3, 4, 3), 9)] {
        let pool = grown(shape, servers, servers, 1);
        assert!(pool.swapped_replicas <= pool.pgs.len() * shape.width * 2 / 3, "{}", pool.swapped_replicas);
    }
    grown(shape(6, 4, 0), 8, 8, 1);
}

#[test]
fn a_pool_that_grows_server_by_server_keeps_enough_partners() {
    grown(shape(2, 4, 0), 3, 9, 1);
    grown(shape(2, 2, 3), 3, 15, 3);
    grown(shape(3, 1, 0), 3, 12, 1);
    grown(shape(6, 2, 0), 6, 10, 1);
}

#[test]
fn a_pool_that_is_placed_with_its_final_count_on_single_disks_moves_nothing() {
    for (width, servers) in [(2, 2), (2, 3), (2, 4), (2, 8), (3, 3), (3, 5), (6, 6), (6, 7)] {
        assert_eq!(grown(shape(width, 1, 0), servers, servers, 1).swapped_replicas, 0, "{width} of {servers}");
    }
}

#[test]
fn a_rebalance_ends_whichever_swaps_are_held_back_and_whatever_the_sizes() {
    for seed in Seeds::half_fixed(12) {
        let mut random = rng(seed);
        let shape = shape(random.random_range(2..=3), random.random_range(1..=3), 0);
        let mut pool = Pool::new(shape, random.random_range(3..=6));
        pool.disks.iter_mut().for_each(|disk| disk.capacity = ByteCount(random.random_range(1..=4) << 40));
        pool.pgs = place(PoolId(1), 16, shape.width, &pool.disks).unwrap();
        pool.pgs = [&pool.pgs[..]; 8].concat();
        rebalance(&pool.pgs, shape.width, &pool.disks).unwrap().into_iter().for_each(|step| pool.apply(step));
        pool.spread(|_| random.random_bool(0.3));
    }
}

#[test]
#[ignore = "a measurement; run by `make bench-placement`"]
fn large_pools_have_enough_partners_however_they_grew() {
    for (shape, first, last, step) in [
        (shape(2, 8, 0), 100, 100, 1),
        (shape(2, 8, 0), 3, 40, 1),
        (shape(2, 8, 5), 5, 100, 95),
        (shape(3, 8, 4), 100, 100, 1),
        (shape(6, 8, 0), 90, 90, 1),
        (shape(2, 12, 0), 500, 500, 1),
    ] {
        let pool = grown(shape, first, last, step);
        let fewest = pool.check().unwrap();
        let replicas = pool.pgs.len() * shape.width;
        let swapped = pool.swapped_replicas;
        println!("{shape:?}, {first} to {last} servers: {fewest} or more partners, {swapped} of {replicas} swapped");
    }
}
