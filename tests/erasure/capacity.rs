//! The figures of a coded pool, compression, and a pool that is full.

use pflex_jepsen::nbd::NbdError;
use serde_json::Value;

use super::fixture::*;
use crate::kit::{
    Cluster,
    io::{BLOCK, MIB, eventually, has_finding, number},
    volume_model::{Model, noise},
};

const ENOSPC: u32 = 28;

/// Waits until a pool stores at most 5 % more than its scheme's ratio.
#[track_caller]
pub(super) fn wait_for_overhead(cluster: &Cluster, pool: &str, ratio: f64) -> Value {
    wait_for_pool(cluster, pool, &format!("the overhead is within 5 % of {ratio}"), |row| {
        row["overhead"].as_f64().is_some_and(|overhead| (ratio..=ratio * 1.05).contains(&overhead))
    })
}

/// Waits until pool `default` has these coded, unsealed and dead bytes.
#[track_caller]
fn wait_for_figures(cluster: &Cluster, figures: [u64; 3]) {
    wait_for_pool(cluster, "default", &format!("the coded, unsealed and dead bytes are {figures:?}"), |row| {
        ["coded_bytes", "unsealed_bytes", "dead_bytes"].map(|key| row[key].as_u64()) == figures.map(Some)
    });
}

/// Waits until the servers themselves report what 2+1 takes for this much data.
#[track_caller]
fn wait_for_devices(cluster: &Cluster, data: u64) {
    let expected = data * 3 / 2..=data * 3 / 2 * 105 / 100;
    wait(cluster, &format!("the devices use {expected:?} bytes"), "device stats", |devices| {
        expected.contains(&rows(devices).iter().map(|device| number(device, "used_bytes")).sum())
    });
}

#[test]
fn the_figures_follow_writes_seals_trims_and_deletions() {
    let mut cluster = Fixture::start("--erasure 2+1", ONLY_FOR_SPACE);
    assert_eq!(rows(&cluster.json("sds list -o json")).len(), 4, "`up` starts a server to heal on");
    let empty = wait_until_whole(&cluster, "default");
    assert!(empty["erasure"] == "2+1" && empty["can_heal"] == true, "{empty}");

    // Nothing is sealed in the background, so whatever is coded was never replicated. A chunk whose holder is slow is
    // replicated, and so is written again here.
    let mut db = Model::create(&cluster, "db", 16 * MIB, "");
    let data = noise(1, 8 * MIB);
    eventually("whole chunks are coded at once", || {
        db.write(&cluster, 0, &data);
        let is_counted = |row: &Value| number(row, "coded_bytes") + number(row, "unsealed_bytes") == 8 * MIB;
        (wait_for_pool(&cluster, "default", "the data is counted", is_counted)["unsealed_bytes"] == 0).then_some(())
    });
    wait_for_figures(&cluster, [8 * MIB, 0, 0]);
    wait_for_devices(&cluster, 8 * MIB);

    // Smaller writes are replicated, and what they overwrite is dead.
    write_in_parts(&cluster, &mut db, 8 * MIB, &noise(2, 8 * MIB));
    write_in_parts(&cluster, &mut db, MIB / 2, &noise(3, MIB));
    wait_for_figures(&cluster, [7 * MIB, 9 * MIB, MIB]);
    wait_for_overhead(&cluster, "default", (8.0 * 1.5 + 9.0 * 2.0) / 16.0);
    verify(&cluster, &db);

    cluster.restart_with(AT_ONCE);
    wait_for_figures(&cluster, [16 * MIB, 0, 0]);
    let idle = wait_for_overhead(&cluster, "default", 1.5);
    assert_eq!(idle["used_bytes"], 16 * MIB, "{idle}");
    wait_for_devices(&cluster, 16 * MIB);
    let status = cluster.expect(0, "status --check");
    assert!(status.contains("survives 1 more failure") && status.contains("16 MiB coded"), "{status}");
    verify(&cluster, &db);

    // Three whole stripes go at once, and two others are resealed.
    db.trim(&cluster, 4 * MIB + MIB / 2, 4 * MIB);
    wait_for_figures(&cluster, [12 * MIB, 0, 0]);
    wait_for_devices(&cluster, 12 * MIB);
    verify(&cluster, &db);

    cluster.expect(0, "volume unmap db sdc1 --yes --wait");
    cluster.expect(0, "volume delete db --yes");
    wait_for_figures(&cluster, [0, 0, 0]);
    wait_for_devices(&cluster, 0);
}

/// Returns numbered lines, which shrink to less than a quarter.
fn text(length: u64) -> Vec<u8> {
    (0..length / 64).map(|line| format!("{line:08} {:-<54}\n", "is a line of a log")).collect::<String>().into_bytes()
}

#[test]
fn compression_shrinks_text_and_costs_nothing_for_noise() {
    let cluster = Fixture::start("--erasure 2+1 --sds 3", AT_ONCE);
    let mut models = Vec::new();
    let mut coded = 0;
    let mut stored = 0;
    // Waits until another 2 MiB are sealed, and the pool has grown within these bounds.
    let mut expect_growth = |what: &str, bounds: std::ops::RangeInclusive<u64>| {
        coded += 2 * MIB;
        let row = wait_for_pool(&cluster, "default", &format!("{what} takes {bounds:?} bytes"), |row| {
            let growth = number(row, "stored_bytes").saturating_sub(stored);
            row["unsealed_bytes"] == 0 && row["coded_bytes"] == coded && bounds.contains(&growth)
        });
        stored = number(&row, "stored_bytes");
    };
    let set_compression = |compression: &str| {
        let changed = cluster.json(&format!("pool set-compression default {compression} -o json"));
        assert_eq!(changed["compression"], compression);
    };
    // Noise comes first. Its size is exact, whereas the figure for text may still lack the report of a server.
    for (compression, name) in [("lz4", "noise-l"), ("zstd", "noise-z")] {
        set_compression(compression);
        models.push(volume_with(&cluster, name, &noise(1, 2 * MIB), ""));
        expect_growth(name, 3 * MIB..=3 * MIB);
    }
    for (compression, name) in [("lz4", "text-l"), ("zstd", "text-z")] {
        set_compression(compression);
        models.push(volume_with(&cluster, name, &text(2 * MIB), ""));
        expect_growth(name, 1..=MIB);
    }

    // Stripes stay readable under another setting. These writes read their edges from compressed frames.
    cluster.expect(0, "pool set-compression default none");
    for model in &mut models {
        model.write(&cluster, 9 * BLOCK - 5, b"across two blocks");
        verify(&cluster, model);
    }
    lose(&cluster, "default", &["sds2"], Some(0));
    for model in &models {
        verify(&cluster, model);
        let mut disk = open(&cluster, model.name);
        let mut read = vec![0; BLOCK as usize];
        for block in [0, 7, 8, 127, 128, 255, 300, 511] {
            disk.read(block * BLOCK, &mut read).unwrap();
            assert!(read == model.content[(block * BLOCK) as usize..][..read.len()], "block {block} of {}", model.name);
        }
    }
}

#[test]
fn a_full_pool_overwrites_seals_trims_and_deletes() {
    let mut cluster = Fixture::start("--sds 3", ONLY_FOR_SPACE);
    add_coded_pool(&cluster, "small", "2+1", 1..=3);
    let empty = wait_for_pool(&cluster, "small", "its devices have reported", |row| row["writable_bytes"].is_u64());
    let [capacity, left] = ["capacity_bytes", "writable_bytes"].map(|key| number(&empty, key) / MIB);
    let mut filler = Model::create(&cluster, "filler", (capacity + 16) * MIB, "--pool small");
    let guest = dense_volume(&cluster, "guest", 16, "");
    // Cheaper than new noise, and different for each chunk and pass.
    let source = noise(1, 2 * MIB);
    let data = |pass: u64, chunk: u64, length: u64| &source[(chunk * 1_001 + pass) as usize..][..length as usize];

    cluster.configure_client(Some("full_wait_s = 0"));
    let mut disk = open(&cluster, "filler");
    let mut stored = 0;
    eventually("a write is refused, and status says that the pool is full", || {
        loop {
            assert!(stored < capacity + 16, "the pool takes more than its capacity of {capacity} MiB");
            match disk.write(stored * MIB, data(0, stored, MIB), false) {
                Ok(()) => {
                    filler.content[(stored * MIB) as usize..][..MIB as usize].copy_from_slice(data(0, stored, MIB))
                }
                Err(NbdError::Request(ENOSPC)) => break,
                Err(error) => panic!("write of chunk {stored}: {error}"),
            }
            stored += 1;
        }
        has_finding(&cluster.json("status -o json"), "pool-full").then_some(())
    });
    assert!(stored <= capacity && stored.abs_diff(left) <= left / 20, "{stored} MiB fitted into {empty}");
    cluster.configure_client(None);
    expect_refusal(&cluster, 4, "volume move guest --pool small", &["pool small has", "left"]);

    // The replicas of these writes need more than the working space, so they end only if the pool seals.
    let mut disk = open(&cluster, "filler");
    let length = MIB - PIECE;
    for chunk in 0..stored {
        let new = data(1, chunk, length);
        disk.write(chunk * MIB, new, false).unwrap_or_else(|error| panic!("overwrite of chunk {chunk}: {error}"));
        filler.content[(chunk * MIB) as usize..][..new.len()].copy_from_slice(new);
    }
    wait_for_pool(&cluster, "small", "a part of the overwrites is sealed", |row| {
        let coded = number(row, "coded_bytes");
        let unsealed = number(row, "unsealed_bytes");
        coded + unsealed == stored * MIB && coded > stored * MIB / 4
    });

    filler.trim(&cluster, 0, 32 * MIB);
    wait(&cluster, "the pool is no longer full", "status", |status| !has_finding(status, "pool-full"));
    filler.write(&cluster, stored * MIB, &source);
    verify(&cluster, &filler);

    cluster.expect(0, "volume unmap filler sdc1 --yes --wait");
    cluster.expect(0, "volume delete filler --yes");
    wait_for_pool(&cluster, "small", "all space is back", |row| row["stored_bytes"] == 0 && row["used_bytes"] == 0);
    cluster.expect(0, "volume move guest --pool small --wait --timeout 2m");
    verify(&cluster, &guest);
}
