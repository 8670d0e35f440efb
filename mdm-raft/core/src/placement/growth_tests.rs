//! Pools that grow to many servers of eight disks, with the leader's splits and rebalances.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use pflex_proto::{
    ids::{ByteCount, ChunkIndex, DeviceId, FaultSetId, PoolId, SdsId, VtreeId},
    sizes_and_chunk_to_pg::pg_of,
};

use super::{Candidate, DisplacedReplica, FaultDomain, ReplicaSet, choose_targets, place, plan};
use crate::planner::pg_count::{FIRST_PG_COUNT, wanted};

const POOL: PoolId = PoolId(1);
/// Little data, 2 GiB, makes the hash's own unevenness count for more than on a real disk.
const CHUNKS_PER_DISK: usize = 2_048;

struct Cluster {
    copies: usize,
    /// The number of fault sets; 0 makes each server its own.
    racks: u32,
    disks: Vec<Candidate>,
    pgs: Vec<ReplicaSet>,
    longest_plan: Duration,
}

impl Cluster {
    fn new(copies: usize, racks: u32) -> Self {
        let mut cluster = Self { copies, racks, disks: Vec::new(), pgs: Vec::new(), longest_plan: Duration::ZERO };
        cluster.set_servers(3);
        cluster.pgs = place(POOL, FIRST_PG_COUNT, copies, &cluster.disks).expect("three servers suffice");
        cluster
    }

    fn set_servers(&mut self, servers: u32) {
        let disk = |n: u32| {
            let rack = (n / 8).checked_rem(self.racks).map(|rack| FaultDomain::Set(FaultSetId(rack)));
            let domain = rack.unwrap_or(FaultDomain::Sds(SdsId(n / 8)));
            Candidate { device: DeviceId(n + 1), domain, capacity: ByteCount(7 << 40) }
        };
        self.disks = (0..8 * servers).map(disk).collect();
    }

    fn grow(&mut self, servers: u32) {
        self.set_servers(servers);
        while self.pgs.len() < wanted(self.disks.len(), self.copies as u32) as usize {
            self.pgs.extend_from_within(..);
        }
        self.rebalance();
    }

    #[expect(clippy::disallowed_methods, reason = "the time is only printed")]
    fn rebalance(&mut self) {
        let began = Instant::now();
        let plan = plan(&self.pgs, self.copies, &self.disks).expect("there are enough servers");
        self.longest_plan = self.longest_plan.max(began.elapsed());
        assert!(plan.moves.len() * 10 <= plan.min_moves as usize * 11, "{} for {}", plan.moves.len(), plan.min_moves);
        for step in plan.moves {
            *self.pgs[step.pg].iter_mut().find(|it| **it == step.from).expect("the source has it") = step.to;
        }
        for pg in &self.pgs {
            let domains: BTreeSet<_> = pg.iter().map(|it| self.disks[it.get() as usize - 1].domain).collect();
            assert_eq!(domains.len(), self.copies, "{pg:?}");
        }
    }

    /// Returns the chunks on the fullest disk, in percent of the mean.
    fn fullest(&self) -> usize {
        let mut in_pg = vec![0; self.pgs.len()];
        let mut on_disk = vec![0; self.disks.len() + 1];
        for chunk in 0..(self.disks.len() * CHUNKS_PER_DISK / self.copies) as u64 {
            in_pg[pg_of(VtreeId(1), ChunkIndex(chunk), self.pgs.len() as u32).get() as usize] += 1;
        }
        for (pg, chunks) in self.pgs.iter().zip(in_pg) {
            pg.iter().for_each(|disk| on_disk[disk.get() as usize] += chunks);
        }
        (on_disk.into_iter().max().unwrap_or(0_usize) * 100).div_ceil(CHUNKS_PER_DISK)
    }

    /// Returns the number of sources and targets in the rebuild of a disk.
    fn rebuilders(&self, lost: DeviceId) -> usize {
        let domains: BTreeMap<_, _> = self.disks.iter().map(|it| (it.device, it.domain)).collect();
        let others: Vec<_> = self.disks.iter().copied().filter(|it| it.device != lost).collect();
        let held = self.pgs.iter().enumerate().filter(|(_, pg)| pg.contains(&lost));
        let displaced: Vec<_> = held.map(|(pg, _)| DisplacedReplica { pg, from: lost }).collect();
        let moves = choose_targets(POOL, &self.pgs, self.copies, &others, &domains, &displaced);
        assert_eq!(moves.len(), displaced.len());
        let source = |pg: usize| *self.pgs[pg].iter().find(|it| **it != lost).expect("there is another copy");
        moves.iter().flat_map(|step| [source(step.pg), step.to]).collect::<BTreeSet<_>>().len()
    }

    /// Checks the balance, and the rebuilds of the `worst` disks with the fewest peers.
    fn meets_aims(&self, worst: usize) -> bool {
        let mut peers: BTreeMap<DeviceId, BTreeSet<DeviceId>> = BTreeMap::new();
        for pg in &self.pgs {
            pg.iter().for_each(|disk| peers.entry(*disk).or_default().extend(pg));
        }
        let mut disks: Vec<_> = peers.iter().map(|(disk, peers)| (peers.len(), *disk)).collect();
        disks.sort_unstable();
        let disks = disks.into_iter().take(worst);
        let fullest = self.fullest();
        let fewest = disks.map(|(_, disk)| self.rebuilders(disk)).min().unwrap_or(0);
        println!(
            "{} disks, {} racks, {} copies, {} PGs: fullest {fullest} %, {fewest} or more rebuild one, plan: {:.0?}",
            self.disks.len(),
            self.racks,
            self.copies,
            self.pgs.len(),
            self.longest_plan
        );
        fullest <= 110 && fewest >= 30
    }
}

#[test]
fn a_pool_that_grows_to_100_servers_is_even_and_many_disks_rebuild_one() {
    let mut cluster = Cluster::new(2, 0);
    [10, 30, 100].into_iter().for_each(|servers| cluster.grow(servers));
    assert_eq!(cluster.pgs.len(), 16_384);
    assert!(cluster.meets_aims(3));
}

#[test]
fn racks_keep_replicas_apart_in_a_large_pool() {
    for copies in [2, 3] {
        let mut cluster = Cluster::new(copies, 3);
        cluster.grow(12);
        assert!(cluster.meets_aims(3));
    }
}

#[test]
fn a_pool_that_is_not_split_misses_the_aims() {
    let mut cluster = Cluster::new(2, 0);
    cluster.set_servers(12);
    cluster.rebalance();
    assert!(!cluster.meets_aims(3));
}

#[test]
#[ignore = "a measurement; run by `make bench-placement`"]
fn a_pool_of_100_servers_meets_the_aims_however_it_grew() {
    for (copies, racks, step) in [(2, 0, 97), (2, 0, 1), (3, 0, 97), (2, 5, 97), (3, 4, 97)] {
        let mut cluster = Cluster::new(copies, racks);
        (3..=100).step_by(step).for_each(|servers| cluster.grow(servers));
        print!("{step} servers at a time: ");
        assert!(cluster.meets_aims(20));
    }
}
