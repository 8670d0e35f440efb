//! `damaged-metadata`: corrupts the metadata on one stopped server's device. It must return, and get the chunks that it
//! has lost from the other replicas.
//!
//! A damaged row is only found when it is read. So the round scrubs until no replica leaves for one any more; otherwise
//! it could meet a later fault of the other replica.

use pflex_testing::blocks;
use rand::{RngExt as _, SeedableRng as _, seq::SliceRandom as _};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;

use super::{
    super::{Nemesis, NemesisKind, Round, steps},
    TIMEOUT,
    device_file::{self, BLOCK_BYTES, DeviceFile, UNIT_BYTES},
    failed, victims,
};
use crate::{
    chaos::liveness::scrub,
    cluster::{Cluster, ClusterError},
    nbd::{Address, NbdClient},
};

pub(super) const KIND: NemesisKind = NemesisKind {
    name: "damaged-metadata",
    description: "corrupts the metadata on a server's device, until its chunks have returned from other replicas",
    needs_hosts: false,
    unavailable: || None,
    create,
};

/// A volume of the nemesis, so that every device has rows whatever the workloads are. Each chunk has one block.
const CANARY: &str = "damaged-metadata";
const CANARY_CHUNKS: u64 = 64;
/// Maximum damaged blocks per round. A device with thousands of damaged chunks is out of service.
const MAX_BLOCKS: usize = 128;
/// Maximum scrubs per round. A scrub skips a replica while that is away for another chunk.
const MAX_SCRUBS: usize = 12;

struct DamagedMetadata {
    client: Address,
}

fn create(cluster: &mut Cluster) -> Result<Box<dyn Nemesis>, ClusterError> {
    let client = cluster.create_volume(CANARY, CANARY_CHUNKS * UNIT_BYTES)?.into_iter().next();
    Ok(Box::new(DamagedMetadata { client: client.ok_or_else(|| failed("map the canary")("there is no client"))? }))
}

impl Nemesis for DamagedMetadata {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        let open = || NbdClient::open(self.client.clone(), CANARY, TIMEOUT).map_err(failed("open the canary"));
        let mut disk = round.cluster.wait_while_running(TIMEOUT, open)?;
        let stamp = round.random.random::<u64>();
        let content = |chunk: u64| blocks::data(stamp ^ chunk, BLOCK_BYTES);
        for chunk in 0..CANARY_CHUNKS {
            disk.write(chunk * UNIT_BYTES, &content(chunk), true).map_err(failed("write the canary"))?;
        }
        damage_and_repair(round)?;
        for chunk in 0..CANARY_CHUNKS {
            let what = format!("read chunk {chunk} of volume {CANARY}");
            let mut block = vec![0; BLOCK_BYTES];
            disk.read(chunk * UNIT_BYTES, &mut block).map_err(failed(&what))?;
            if block != content(chunk) {
                return Err(failed(what)("the cluster returned other data than was written"));
            }
        }
        Ok(())
    }
}

fn damage_and_repair(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let server = steps::pick(round, &victims::self_contained_servers(round));
    // The number of draws depends on the device's content, and must not affect the seed's later choices.
    let mut random = ChaCha8Rng::seed_from_u64(round.random.random());
    steps::restarting(round, &[server], |round| {
        // After a kill, the journal has changes to chunks whose rows are damaged.
        if random.random() { round.cluster.kill(server) } else { round.cluster.terminate(server) }?;
        let path = device_file::path(round.cluster, server)?;
        let count = DeviceFile::open(&path).and_then(|device| damage(&device, &mut random));
        let count = count.map_err(failed(format!("damage the device of {server}")))?;
        round.journal.note(format!("stop {server}, and damage {count} blocks of its metadata"));
        steps::start(round, server)
    })?;
    for _ in 0..MAX_SCRUBS {
        let before = epochs_when_healthy(round)?;
        let pools = scrub::scrub_all(round.cluster, round.stop).map_err(failed("scrub"))?;
        if (round.stop)() {
            return Ok(());
        }
        scrub::judge_repairable(&pools).map_err(failed(format!("repair the metadata of {server}")))?;
        if epochs_when_healthy(round)? == before {
            return Ok(());
        }
        round.journal.note("replicas have changed during the scrub");
    }
    Err(ClusterError::Unexpected(format!("replicas have changed during {MAX_SCRUBS} scrubs in a row")))
}

/// Damages the roots and half of the other blocks, many of which are obsolete. Returns their number.
fn damage(device: &DeviceFile, random: &mut ChaCha8Rng) -> std::io::Result<usize> {
    let (roots, mut blocks) = device.metadata()?;
    if blocks.is_empty() {
        return Err(std::io::Error::other("it has no metadata"));
    }
    blocks.shuffle(random);
    blocks.truncate(MAX_BLOCKS.min(blocks.len().div_ceil(2)));
    blocks.extend(roots);
    blocks.iter().try_for_each(|block| device.replace(block, &block.damaged(random)).map(drop))?;
    device.sync().map(|()| blocks.len())
}

fn epochs_when_healthy(round: &Round<'_>) -> Result<Vec<Value>, ClusterError> {
    round.cluster.wait_until_healthy(TIMEOUT, round.stop)?;
    let pgs = round.cluster.wait_while_running(TIMEOUT, || round.cluster.rows("pg list -o json --timeout 5s", &[]))?;
    Ok(pgs.iter().map(|pg| pg["epoch"].clone()).collect())
}
