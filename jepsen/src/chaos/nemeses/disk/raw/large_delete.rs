//! `large-delete`: deletes a large volume beside the load. Its space must return, and its discards must not stall IO.

use std::time::{Duration, Instant};

use serde::Deserialize;

use super::{
    super::{canary, wait_until},
    NemesisKind, POLL_INTERVAL, Round, UNIT_BYTES, create_volume, delete_volume, expect_steady_io, failed, query,
    steps::kind,
};
use crate::{
    cluster::{Cluster, ClusterError},
    raw_disk::{DISCARD_TIME, SECTOR},
};

pub(super) const KIND: NemesisKind =
    kind!("large-delete", round, needs_hosts: true, "deletes a large volume on disks that are slow to discard");

const VOLUME: &str = "large-delete";
/// In a replicated pool, one block allocates a whole chunk.
const REPLICATED_CHUNKS: u64 = 1_024;
/// A coded pool packs small writes, so its chunks are written in full.
const CODED_CHUNKS: u64 = 256;
/// The discards follow the release of the space.
const AFTERMATH: Duration = Duration::from_secs(10);
/// The product promises 0.5 %. Unlike a latency, this figure does not grow on a busy machine.
const MAX_DISCARD_PERCENT: f64 = 2.0;

fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let is_coded = round.options.features.erasure.is_some();
    let (chunks, bytes_each) = if is_coded { (CODED_CHUNKS, UNIT_BYTES) } else { (REPLICATED_CHUNKS, SECTOR) };
    create_volume(round, VOLUME, chunks, "default")?;
    // Random data, which no pool compresses.
    let data = canary::Canary { volume: VOLUME, chunks, key: round.options.seed }.content(0);
    let mut volume = canary::open(round.cluster, VOLUME)?;
    (0..chunks)
        .take_while(|_| !(round.stop)())
        .try_for_each(|chunk| volume.write(chunk * UNIT_BYTES, &data[..bytes_each as usize], false))
        .map_err(failed(format!("fill volume {VOLUME}")))?;
    drop(volume);
    let size = chunks * UNIT_BYTES;
    let cluster = &*round.cluster;
    wait_until("the pool counts the volume's space", POLL_INTERVAL, || Ok(used_bytes(cluster)? >= size))?;

    let full = used_bytes(cluster)?;
    let disks = cluster.raw_disks();
    let since = Instant::now();
    let before: Vec<_> = disks.iter().map(|(_, disk)| disk.drive.discards()).collect();
    let most_discards = || disks.iter().zip(&before).map(|((_, disk), before)| disk.drive.discards() - before).max();
    delete_volume(round, VOLUME)?;
    wait_until("the volume's space is free", POLL_INTERVAL, || Ok(used_bytes(cluster)? <= full - size * 3 / 4))?;
    wait_until("a disk gets a discard", POLL_INTERVAL, || Ok(most_discards() > Some(0)))?;
    round.hold(AFTERMATH);

    let percent = 100.0 * (DISCARD_TIME * most_discards().unwrap_or(0)).div_duration_f64(since.elapsed());
    let text = format!("discards took {percent:.1} % of a disk's time (limit {MAX_DISCARD_PERCENT} %)");
    round.expect(percent <= MAX_DISCARD_PERCENT, text);
    expect_steady_io(round, since)
}

fn used_bytes(cluster: &Cluster) -> Result<u64, ClusterError> {
    #[derive(Deserialize)]
    struct Pool {
        used_bytes: u64,
    }
    query(cluster, "pool show default").map(|pool: Pool| pool.used_bytes).map_err(ClusterError::Unexpected)
}
