//! `damaged-blocks`: corrupts stored data on one server, and scrubs until the cluster has repaired it.
//!
//! The blocks are chosen from all data on the device. Some of them are garbage, or have a newer version in the journal,
//! so the nemesis also damages a volume of its own, the canary. A client must read the canary's even chunks correctly,
//! and the scrub must find the damage in the odd ones. In a coded pool the canary's blocks are in data shards.
//!
//! A scrub does not see stale replicas, and skips chunks that are written constantly. So after a clean scrub the
//! nemesis undoes the damage that is left, which could otherwise meet a later fault of the other replica.

use std::{fs, time::Duration};

use rand::{RngExt as _, SeedableRng as _, seq::SliceRandom as _};
use rand_chacha::ChaCha8Rng;

use super::{
    super::{Nemesis, NemesisKind, Round},
    canary::Canary,
    device_file::{self, Block, DeviceFile, UNIT_BYTES},
    failed, wait_until,
};
use crate::{
    chaos::liveness::scrub,
    cluster::{Cluster, ClusterError, Process, Role},
};

pub(super) const KIND: NemesisKind = NemesisKind {
    name: "damaged-blocks",
    description: "corrupts stored data on one server, until reads and scrubs have repaired it",
    needs_hosts: false,
    unavailable: || None,
    create,
};

const CANARY: &str = "damaged-blocks";
const CANARY_CHUNKS: u64 = 8;
/// Maximum damaged blocks per round besides the canary's, which bounds the time for which the server is paused.
const MAX_BLOCKS: usize = 64;
/// Maximum scrubs per round. Two are enough, unless one skips a busy chunk.
const MAX_SCRUBS: usize = 6;
/// The smallest shard of a whole chunk, that of 8+2. One block of each is a candidate for damage.
const SHARD_BYTES: u64 = UNIT_BYTES / 8;

struct DamagedBlocks;

fn create(cluster: &mut Cluster) -> Result<Box<dyn Nemesis>, ClusterError> {
    cluster.create_volume(CANARY, CANARY_CHUNKS * UNIT_BYTES)?;
    Ok(Box::new(DamagedBlocks))
}

impl Nemesis for DamagedBlocks {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        // The number of draws depends on the devices' content, and must not affect the seed's later choices.
        let mut random = ChaCha8Rng::seed_from_u64(round.random.random());
        let canary = Canary { volume: CANARY, chunks: CANARY_CHUNKS, key: random.random() };
        canary.write(round.cluster)?;

        let stride = if round.options.features.erasure.is_some() { SHARD_BYTES } else { UNIT_BYTES };
        let (server, device, blocks) = choose(round.cluster, canary, stride, &mut random)?;
        let damage: Vec<_> = blocks.into_iter().map(|block| (block.damaged(&mut random), block)).collect();
        let count = replace(round.cluster, server, &device, damage.iter().map(|(bad, good)| (good, bad)))?;
        round.journal.note(format!("damage {count} blocks on {server}"));

        canary.verify_chunks(round.cluster, (0..CANARY_CHUNKS).step_by(2))?;
        scrub_until_clean(round, canary).map_err(failed(format!("repair the damaged blocks of {server}")))?;
        canary.verify(round.cluster)?;
        replace(round.cluster, server, &device, damage.iter().map(|(bad, good)| (bad, good))).map(drop)
    }
}

/// Chooses a server that has an odd chunk of the canary, and the blocks to damage on its device.
fn choose(
    cluster: &Cluster,
    canary: Canary,
    stride: u64,
    random: &mut ChaCha8Rng,
) -> Result<(Process, DeviceFile, Vec<Block>), ClusterError> {
    let mut servers: Vec<_> = cluster.processes().into_iter().filter(|process| process.role == Role::Sds).collect();
    servers.shuffle(random);
    for server in servers {
        let what = format!("read the device of {server}");
        let device = DeviceFile::open(&device_file::path(cluster, server)?).map_err(failed(&what))?;
        let sample = device.sample(stride, random).map_err(failed(what))?;
        let (mut blocks, mut others): (Vec<_>, Vec<_>) =
            sample.into_iter().partition(|block| canary.chunk_of(&block.content).is_some());
        if blocks.iter().any(|block| canary.chunk_of(&block.content).is_some_and(|chunk| chunk % 2 == 1)) {
            others.shuffle(random);
            blocks.extend(others.into_iter().take(MAX_BLOCKS));
            return Ok((server, device, blocks));
        }
    }
    Err(failed("choose blocks to damage")("no device file holds the canary"))
}

/// Replaces each old block that is unchanged with the new one, while the server is paused. Returns their number.
fn replace<'a>(
    cluster: &Cluster,
    server: Process,
    device: &DeviceFile,
    mut changes: impl Iterator<Item = (&'a Block, &'a Block)>,
) -> Result<usize, ClusterError> {
    let what = format!("change the device of {server}");
    let pid = cluster.pid(server).ok_or(ClusterError::NotRunning(server))?;
    cluster.pause(server)?;
    let paused = wait_until(&format!("{server} is paused"), Duration::from_millis(1), || Ok(is_stopped(pid)));
    let count = paused.and_then(|()| {
        let count = changes.try_fold(0, |count, (old, new)| device.replace(old, new).map(|it| count + usize::from(it)));
        count.map_err(failed(&what))
    });
    cluster.resume(server)?;
    device.sync().map_err(failed(what))?;
    count
}

/// Whether all threads of a process have stopped. A thread first completes its disk IO.
fn is_stopped(pid: u32) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.all(|thread| fs::read_to_string(thread.path().join("status")).is_ok_and(|it| it.contains("State:\tT")))
}

/// Scrubs until nothing is found. The first scrub must find damage, and none may find any that it cannot repair.
pub(super) fn scrub_until_clean(round: &Round<'_>, canary: Canary) -> Result<(), String> {
    for pass in 0..MAX_SCRUBS {
        let pools = scrub::scrub_all(round.cluster, round.stop)?;
        if (round.stop)() {
            return Ok(());
        }
        scrub::judge_repairable(&pools)?;
        match pools.iter().filter_map(|pool| pool.scrub_bad_blocks).sum::<u64>() {
            0 if pass == 0 => return Err(format!("the scrub missed the damage in volume {}", canary.volume)),
            0 => return Ok(()),
            found => round.journal.note(format!("the scrub found {found} damaged blocks")),
        }
    }
    Err(format!("{MAX_SCRUBS} scrubs in a row found damaged blocks"))
}
