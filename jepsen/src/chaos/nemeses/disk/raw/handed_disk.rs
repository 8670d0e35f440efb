//! `handed-disk`: hands a disk from a second pool to the default pool and back, and each time splits the PGs of the
//! pool that it has left, while it still has their stale replicas. Neither pool's IO may notice.
//!
//! The second pool is then deleted and created again, coded and replicated in turn, because a split cannot be undone.

use std::time::Instant;

use rand::RngExt as _;
use serde::Deserialize;

use super::{
    super::super::Nemesis,
    CANARY_CHUNKS, Canary, NemesisKind, Role, Round, TIMEOUT, canary, create_volume, delete_volume, device,
    expect_steady_io, query, run,
    steps::{self, RESET_DELAYS, SHORTEN_DELAYS},
};
use crate::{
    chaos::nemeses::hosts_unavailable,
    cluster::{Cluster, ClusterError},
};

pub(super) const KIND: NemesisKind = NemesisKind {
    name: "handed-disk",
    description: "hands a disk to another pool and back, and splits the PGs of both",
    needs_hosts: true,
    unavailable: hosts_unavailable,
    create,
};

/// The name of the second pool, of its volume, and of its disk on each server.
const SECOND: &str = "second";
/// Its disks: 2+1 needs three while one is away.
const DISKS: usize = 4;
const PROTECTIONS: [&str; 2] = ["--erasure 2+1", "--copies 2"];
const SECOND_PGS: u64 = 16;
/// The default pool is split until it has this many PGs. More would only make the drains longer.
const MAX_PGS: u64 = 256;
/// A disk is in use once it is in sync in one of this many PGs.
const SHARE_IN_USE: usize = 8;

struct HandedDisk {
    rounds: usize,
}

fn create(cluster: &mut Cluster) -> Result<Box<dyn Nemesis>, ClusterError> {
    cluster.expect(&create_pool(0), &[])?;
    for server in cluster.processes_of(Role::Sds).into_iter().take(DISKS) {
        cluster.add_raw_disk(server, SECOND, SECOND)?;
        cluster.reload(server)?;
    }
    cluster.raw_disks().iter().try_for_each(|(_, disk)| device(cluster, disk).map(drop))?;
    Ok(Box::new(HandedDisk { rounds: 0 }))
}

fn create_pool(round: usize) -> String {
    format!("pool create {SECOND} --domain default --pgs {SECOND_PGS} {}", PROTECTIONS[round % PROTECTIONS.len()])
}

impl Nemesis for HandedDisk {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        let server = steps::server(round.random.random_range(0..DISKS as u32));
        let (_, disk) = round.cluster.raw_disks().into_iter().rfind(|it| it.0 == server).expect("it has two disks");
        let id = device(round.cluster, &disk)?.id;
        let since = Instant::now();
        run(round, SHORTEN_DELAYS)?;
        create_volume(round, SECOND, CANARY_CHUNKS, SECOND)?;
        let mut canaries = [canary(round)?, Canary { volume: SECOND, chunks: CANARY_CHUNKS, key: 0 }];
        rewrite(round, &mut canaries)?;

        for (from, to) in [(SECOND, "default"), ("default", SECOND)] {
            run(round, &format!("device drain {id} --wait"))?;
            run(round, &format!("device add {id} --pool {to}"))?;
            wait_until_used(round.cluster, &format!("{server}/{id}"), to)?;
            let count = pgs(round.cluster, from)?.len() as u64;
            if count < MAX_PGS {
                run(round, &format!("pool set-pgs {from} {}", 2 * count))?;
            }
            // The hazard is a PG that no later epoch wakes up, so the data is checked when the moves have ended too.
            canaries.iter().try_for_each(|canary| canary.verify(round.cluster))?;
            run(round, &format!("pool rebalance {to} --wait"))?;
            rewrite(round, &mut canaries)?;
            round.cluster.wait_until_healthy(TIMEOUT, round.stop)?;
            canaries.iter().try_for_each(|canary| canary.verify(round.cluster))?;
        }

        self.rounds += 1;
        delete_volume(round, SECOND)?;
        run(round, &format!("pool delete {SECOND} --yes"))?;
        run(round, &create_pool(self.rounds))?;
        run(round, "pool rebalance default --wait")?;
        run(round, RESET_DELAYS)?;
        expect_steady_io(round, since)
    }
}

fn rewrite(round: &mut Round<'_>, canaries: &mut [Canary]) -> Result<(), ClusterError> {
    canaries.iter_mut().try_for_each(|canary| {
        canary.key = round.random.random();
        canary.write(round.cluster)
    })
}

/// A row of `pg list`. Devices are listed as SERVER/DEVICE.
#[derive(Deserialize)]
struct Pg {
    in_sync: Vec<String>,
}

fn pgs(cluster: &Cluster, pool: &str) -> Result<Vec<Pg>, ClusterError> {
    query(cluster, &format!("pg list --pool {pool}")).map_err(ClusterError::Unexpected)
}

/// Waits for as long as PGs arrive: the pool's other moves take their turns, and all are slow on a slow disk.
fn wait_until_used(cluster: &Cluster, device: &str, pool: &str) -> Result<(), ClusterError> {
    let mut received = 0;
    loop {
        let (count, total) = cluster.wait_while_running(TIMEOUT, || {
            let pgs = pgs(cluster, pool)?;
            match pgs.iter().filter(|pg| pg.in_sync.iter().any(|replica| replica == device)).count() {
                count if count > received => Ok((count, pgs.len())),
                count => {
                    Err(ClusterError::Unexpected(format!("{device} has received only {count} PGs of pool {pool}")))
                }
            }
        })?;
        if count * SHARE_IN_USE >= total {
            return Ok(());
        }
        received = count;
    }
}
