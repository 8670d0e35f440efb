//! The capacity figures of a real cluster agree with a model: unequal servers with tiny devices, three pools, a fault
//! set, snapshots, trims and a lost server.
//!
//! `PFLEX_SEED` chooses other sizes and steps. `mdm-raft/core/src/state/tests/capacity/` runs many seeds without processes.

use std::{fmt::Write as _, fs};

use pflex_common::display::size::format_size;
use pflex_jepsen::nbd::NbdError;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;

use crate::{
    kit::{
        Cluster, Daemon,
        io::{BLOCK, MIB, TIMEOUT, eventually, number, wait_for_json},
        stderr,
    },
    volumes::{
        allocation_model::{BLOCKS_PER_CHUNK, Chain},
        attach,
        random_operations::used,
        refused,
    },
};

const SEED: u64 = 1;
/// The test's pools, each with one volume of the same name. Pool `default` stays empty on the same servers.
const POOLS: [&str; 2] = ["a", "b"];
const CHUNKS: u64 = 12;
/// A write size too large for the spare space that a full pool still grants to small writes.
const LARGE: usize = 260 << 10;
const ENOSPC: u32 = 28;

#[test]
fn the_note_on_over_commitment_counts_the_new_volume() {
    let cluster = Cluster::start_with("--mdm 3 --sds 2 --sdc 1");
    let before = number(&cluster.json("pool show default -o json"), "provisioned_bytes");
    for n in 1..=20 {
        let note = stderr(&cluster.run(&format!("volume create v{n} --size 128MiB"), &[]));
        assert!(note.contains(&format!("{} provisioned", format_size(before + n * 128 * MIB))), "v{n}: {note}");
    }
}

#[test]
fn capacity_figures_agree_with_the_model() {
    let seed = pflex_proto::test_seed::seed_from_env().unwrap_or(SEED);
    let mut random = StdRng::seed_from_u64(seed);
    let (cluster, mut rack) = start(&mut random);
    let chains = POOLS.map(|pool| run_random_operations(&cluster, pool, &mut random));
    figures_agree(&cluster, &chains, false);

    // To prove that the comparison can fail, give the model a block that the cluster never got.
    let mut wrong = chains.clone();
    wrong[0].change(CHUNKS * BLOCKS_PER_CHUNK..CHUNKS * BLOCKS_PER_CHUNK + 1, false);
    assert!(differences(&cluster, &wrong, false).iter().any(|difference| difference.starts_with("pool a: USED")));

    drop(rack.swap_remove(random.random_range(0..2)));
    wait_for_json(&cluster, "status", |status| status["health"] != "ok");
    figures_agree(&cluster, &chains, false);
    cluster.expect(0, "settings set rebuild.delay_ms=1000");
    wait_for_json(&cluster, "pool list", |pools| {
        rows(pools).next().is_some() && rows(pools).all(|pool| pool["pgs_degraded"] == 0)
    });
    figures_agree(&cluster, &chains, true);

    // After a pool goes from three copies to two, the third stays on disk for a minute but does not count as used.
    cluster.expect(0, "pool set-copies a 3 --wait --timeout 2m");
    cluster.expect(0, "pool set-copies a 2 --yes");
    figures_agree(&cluster, &chains, true);
    assert!(used(&cluster.json("device stats -o json")) > 2 * used(&cluster.json("pool list -o json")));

    check_writable_estimate(&cluster, seed);
    refused(&cluster, 4, "volume move a --pool b", "and pool b has 0 B left");
    refused(&cluster, 4, "pool set-copies b 3 --dry-run", "with 3 copies its capacity would be");
    refused(&cluster, 4, "pool set-copies b 3", "with 3 copies its capacity would be");
    refused(&cluster, 4, "rebuild policy --pool b --spare 50", "with 50 % spare its capacity would be");
}

/// Starts two servers without a fault set and two that share one. Returns the latter two with the cluster.
fn start(random: &mut StdRng) -> (Cluster, Vec<Daemon>) {
    let cluster = Cluster::start();
    let client = cluster.dir().join("sdc1/config.toml");
    fs::write(&client, format!("full_wait_s = 2\n{}", fs::read_to_string(&client).unwrap())).unwrap();
    cluster.kill("sdc1");
    cluster.wait_until_dead("sdc1");
    cluster.up(0);
    cluster.expect(0, "settings set rebalance.auto=0");
    POOLS.iter().for_each(|pool| drop(cluster.expect(0, &format!("pool create {pool} --domain default --pgs 16"))));
    let mut rack = Vec::new();
    for n in 1..=4 {
        let name = format!("sds{n}");
        let dir = cluster.dir().join(format!("sds{n}"));
        let mut config = fs::read_to_string(dir.join("config.toml")).unwrap_or_else(|_| new_server(&cluster, n));
        for pool in POOLS {
            let path = dir.join(pool);
            let mib = random.random_range(256..400) * if n == 2 { 3 } else { 1 };
            let device = format!("path = {path:?}\nsize_bytes = \"{mib}MiB\"\nsparse = true\npool = \"{pool}\"");
            writeln!(config, "\n[[device]]\n{device}").unwrap();
        }
        fs::write(dir.join("config.toml"), config).unwrap();
        if n <= 2 {
            cluster.signal(&name, rustix::process::Signal::HUP);
        } else {
            rack.push(cluster.start_daemon(&name));
        }
        wait_for_json(&cluster, &format!("device list --sds {name}"), |devices| {
            rows(devices).filter(|device| device["pool"] != "default" && device["in_service"] == true).count()
                == POOLS.len()
        });
    }
    (cluster, rack)
}

/// Adds a server to the fault set, and returns its configuration without devices.
fn new_server(cluster: &Cluster, n: u16) -> String {
    cluster.expect(0, &format!("sds add sds{n} --domain default --fault-set rack"));
    let data_dir = cluster.dir().join(format!("sds{n}/data"));
    fs::create_dir_all(&data_dir).unwrap();
    let [data, control, management] = [9700, 9100, 9200].map(|port| cluster.at(port + n));
    format!(
        "name = \"sds{n}\"\nmdm = [\"{}\"]\ndata_dir = {data_dir:?}\n\
         data = \"{data}\"\ncontrol = \"{control}\"\nmanagement = \"{management}\"\n",
        cluster.at(8001)
    )
}

fn run_random_operations(cluster: &Cluster, name: &str, random: &mut StdRng) -> Chain {
    cluster.expect(0, &format!("volume create {name} --size 64MiB --pool {name}"));
    let mut disk = attach(cluster, name);
    let mut chain = Chain::new();
    for step in 0..40 {
        let first = random.random_range(0..(CHUNKS - 2) * BLOCKS_PER_CHUNK);
        let count = random.random_range(1..=[4, 2 * BLOCKS_PER_CHUNK][step % 2]);
        match random.random_range(0..if step < 15 { 7 } else { 11 }) {
            0..5 => {
                disk.write(first * BLOCK, &vec![1; (count * BLOCK) as usize], false).unwrap();
                chain.change(first..first + count, false);
            }
            5..7 => {
                disk.trim(first * BLOCK, (count * BLOCK) as u32).unwrap();
                chain.change(first..first + count, true);
            }
            7 if !chain.snapshots.is_empty() => {
                let snapshot = chain.delete(random.random_range(0..chain.snapshots.len()));
                cluster.expect(0, &format!("snapshot delete {snapshot} --yes"));
                // Wait until the deleted snapshot's blocks are merged: a trim before that may allocate differently than
                // the model.
                wait_for_json(cluster, &format!("volume show {name}"), |row| {
                    row["space_counted"] == true && row["chunks_to_merge"] == 0
                });
            }
            _ => {
                cluster.expect(0, &format!("snapshot create {name}@s{step} --timeout 2m"));
                chain.take_snapshot(format!("{name}@s{step}"));
            }
        }
    }
    chain
}

fn figures_agree(cluster: &Cluster, chains: &[Chain; 2], is_rebuilt: bool) {
    let deadline = std::time::Instant::now() + TIMEOUT / 2;
    eventually("the figures agree", || {
        let differences = differences(cluster, chains, is_rebuilt);
        assert!(std::time::Instant::now() < deadline, "{differences:#?}");
        differences.is_empty().then_some(())
    });
}

fn differences(cluster: &Cluster, chains: &[Chain; 2], is_rebuilt: bool) -> Vec<String> {
    let [pools, volumes, snapshots] =
        ["pool", "volume", "snapshot"].map(|noun| cluster.json(&format!("{noun} list -o json")));
    let figure =
        |list: &Value, name: &str, key: &str| rows(list).find(|row| row["name"] == name).unwrap()[key].as_u64();
    let mut differences = Vec::new();
    let empty = Chain::new();
    for (pool, volume, chain) in [("a", "a", &chains[0]), ("b", "b", &chains[1]), ("default", "demo", &empty)] {
        let least = if is_rebuilt { chain.allocated_if_backfilled() } else { chain.allocated() };
        let expected = least..=chain.allocated();
        let used = figure(&pools, pool, "used_bytes");
        let allocated = figure(&volumes, volume, "allocated_bytes");
        if !used.is_some_and(|used| expected.contains(&used)) {
            differences.push(format!("pool {pool}: USED is {used:?}, not {expected:?}"));
        }
        if allocated != used {
            differences.push(format!("pool {pool}: its volume has {allocated:?} of {used:?}"));
        }
        // After a rebuild, skip the oldest snapshot: only it stores whole chunks, which a resync may have shrunk to
        // their written blocks.
        for (at, snapshot) in chain.snapshots.iter().enumerate().skip(is_rebuilt.into()) {
            let found = figure(&snapshots, snapshot, "reclaimable_bytes");
            let expected = chain.freed_by_deleting(at);
            if found != Some(expected) {
                differences.push(format!("deleting {snapshot} frees {found:?}, not {expected}"));
            }
        }
    }
    differences
}

/// Fills pool `b` and compares what fitted with the pool's estimate of writable space. Placement depends on the seed
/// alone.
fn check_writable_estimate(cluster: &Cluster, seed: u64) {
    let pool = cluster.json("pool show b -o json");
    let left = number(&pool, "writable_bytes") / MIB;
    let capacity = number(&pool, "capacity_bytes") / MIB;
    assert!(left + number(&pool, "used_bytes") / MIB <= capacity + CHUNKS, "{pool}");
    cluster.expect(0, "volume create filler --size 1GiB --pool b");
    let mut disk = attach(cluster, "filler");
    let refusal = |chunk| Some((chunk, disk.write(chunk * MIB, &vec![1; LARGE], false).err()?));
    let (stored, error) = (0..1_024).find_map(refusal).expect("the pool is smaller than the volume");
    assert!(matches!(error, NbdError::Request(ENOSPC)), "{error}");
    println!("CAPACITY {capacity} MiB, LEFT {left} MiB, stored {stored} MiB");
    // On devices this small, hashed placement alone can make the estimate miss by more than 5 %, so other seeds may be
    // three standard deviations off.
    let tolerance = if seed == SEED { left / 20 } else { (left / 20).max(3 * (2 * left).isqrt()) };
    assert!(stored.abs_diff(left) <= tolerance);
    wait_for_json(cluster, "pool show b", |pool| pool["writable_bytes"] == 0 && pool["full_percent"] == 100);
    wait_for_json(cluster, "volume show filler", |volume| volume["allocated_bytes"] == stored * MIB);
}

fn rows(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
