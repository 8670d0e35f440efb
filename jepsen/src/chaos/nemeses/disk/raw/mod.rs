//! The nemeses of a cluster on [simulated raw disks](crate::raw_disk).

mod bad_journal;
mod bad_sectors;
mod handed_disk;
mod large_delete;
mod pulled_disk;
mod sick_disk;
mod torn_writes;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde::Deserialize;

use super::{
    super::{NemesisKind, Round, scenarios, steps},
    TIMEOUT,
    canary::Canary,
    device_file::UNIT_BYTES,
    failed,
};
use crate::{
    chaos::liveness::query,
    cluster::{Cluster, ClusterError, Process, Role},
    raw_disk::RawDisk,
};

pub(in crate::chaos::nemeses) const KINDS: &[NemesisKind] = &[
    bad_sectors::KIND,
    bad_journal::KIND,
    torn_writes::KIND,
    pulled_disk::KIND,
    sick_disk::KIND,
    large_delete::KIND,
    handed_disk::KIND,
];

const CANARY: &str = "raw-disks";
/// Enough that every disk has some.
const CANARY_CHUNKS: u64 = 32;
/// The longest request beside housekeeping. A disk that makes no progress for so long is declared down.
const STALL_LIMIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A row of `device list`.
#[derive(Deserialize)]
struct Device {
    id: u64,
    path: std::path::PathBuf,
    in_service: bool,
    refused: Option<String>,
}

fn device(cluster: &Cluster, disk: &RawDisk) -> Result<Device, ClusterError> {
    cluster.wait_while_running(TIMEOUT, || {
        let devices: Vec<Device> = query(cluster, "device list").map_err(ClusterError::Unexpected)?;
        let device = devices.into_iter().find(|device| device.path == disk.path());
        device.ok_or_else(|| ClusterError::Unexpected(format!("{} is not among the devices", disk.path().display())))
    })
}

/// Returns a random server, and its disk in the default pool.
fn any_disk(round: &mut Round<'_>) -> (Process, Arc<RawDisk>) {
    let server = steps::any(round, Role::Sds);
    round.cluster.raw_disks().into_iter().find(|(owner, _)| *owner == server).expect("every server has a disk")
}

/// Returns new content for the volume that these nemeses share, which the first call creates.
fn canary(round: &mut Round<'_>) -> Result<Canary, ClusterError> {
    if !round.cluster.expect("volume list -o name", &[])?.lines().any(|name| name == CANARY) {
        create_volume(round, CANARY, CANARY_CHUNKS, "default")?;
    }
    Ok(Canary { volume: CANARY, chunks: CANARY_CHUNKS, key: round.random.random() })
}

fn create_volume(round: &Round<'_>, name: &str, chunks: u64, pool: &str) -> Result<(), ClusterError> {
    run(round, &format!("volume create {name} --size {} --pool {pool}", chunks * UNIT_BYTES))?;
    run(round, &format!("volume map {name} {}", steps::FIRST_CLIENT))
}

fn delete_volume(round: &Round<'_>, name: &str) -> Result<(), ClusterError> {
    run(round, &format!("volume unmap {name} {}", steps::FIRST_CLIENT))?;
    run(round, &format!("volume delete {name} --yes"))
}

/// Runs a command once: no fault excuses its failure.
fn run(round: &Round<'_>, command: &str) -> Result<(), ClusterError> {
    round.journal.note(command);
    round.cluster.expect(command, &["--timeout", "10m"]).map(drop)
}

/// Returns a generator for draws whose number depends on timing, and must not affect the seed's later choices.
fn own_random(round: &mut Round<'_>) -> ChaCha8Rng {
    ChaCha8Rng::seed_from_u64(round.random.random())
}

fn drop_page_cache(disk: &RawDisk) -> Result<(), ClusterError> {
    disk.drop_page_cache().map_err(failed(format!("drop the page cache of {}", disk.path().display())))
}

/// Expects that no request of `registers` has failed since then, or has taken longer than [`STALL_LIMIT`].
fn expect_steady_io(round: &mut Round<'_>, since: Instant) -> Result<(), ClusterError> {
    scenarios::expect_io(round, since, Some(STALL_LIMIT))
}
