//! PG splits under IO (safety rule S25), once while a server is down. No operation fails, all data stays intact, and
//! the returning server applies the split.

use serde_json::Value;

use crate::kit::{
    Cluster,
    io::{disk, expect_static_data, number, under_io, wait_for_json, write_static_data},
};

const STATIC_CHUNKS: u64 = 64;

fn all_pgs_active(rows: &Value) -> bool {
    let whole = |row: &Value| row["state"] == "active" && row["in_sync"].as_array().is_some_and(|on| on.len() == 2);
    rows.as_array().is_some_and(|rows| !rows.is_empty() && rows.iter().all(whole))
}

/// The PG count of a new pool.
const INITIAL_PGS: usize = 64;

#[test]
fn pgs_split_under_io_and_while_a_server_is_down() {
    let cluster = Cluster::start_with("--mdm 3 --sds 3 --sdc 1 --devices 2");
    // An automatic rebalance would be listed as soon as the devices have been up for long enough.
    cluster.expect(0, "settings set rebalance.auto=0");
    let mut reader = disk(&cluster);
    write_static_data(&mut reader, STATIC_CHUNKS);
    let _again = under_io(&cluster, || {
        cluster.expect(0, &format!("pool set-pgs default {}", 2 * INITIAL_PGS));
        let rows = cluster.json("pg list -o json");
        assert_eq!(rows.as_array().map(Vec::len), Some(2 * INITIAL_PGS));
        wait_for_json(&cluster, "pg list", all_pgs_active);
        // A PG split copies no data, so no rebuild is listed.
        assert_eq!(cluster.json("rebuild list -o json").as_array().map(Vec::len), Some(0));
        cluster.expect(0, "settings set rebalance.auto=1");
        // A server misses the next PG split, and returns with its chunks still in the old PGs.
        cluster.kill("sds2");
        wait_for_json(&cluster, "sds show sds2", |row| row["alive"] == false);
        cluster.expect(0, &format!("pool set-pgs default {}", 4 * INITIAL_PGS));
        let again = cluster.start_daemon("sds2");
        wait_for_json(&cluster, "pg list", all_pgs_active);
        // After a crash the server finds its chunks in the new PGs.
        drop(again);
        let again = cluster.start_daemon("sds2");
        wait_for_json(&cluster, "pg list", all_pgs_active);
        again
    });
    expect_static_data(&mut reader, STATIC_CHUNKS);
    // Rebalancing is automatic, and repeating the command is a no-op.
    wait_for_json(&cluster, "rebuild list --unfinished", |rows| rows.as_array().is_some_and(Vec::is_empty));
    cluster.expect(0, &format!("pool set-pgs default {}", 4 * INITIAL_PGS));
    let shown: Value = cluster.json("pool show default -o json");
    assert_eq!(number(&shown, "pgs"), 4 * INITIAL_PGS as u64);
    // A scrub compares all replicas, so it verifies that every chunk is in the right PG.
    cluster.expect(0, "pool scrub default --wait");
    // Several splits in one command: each waits until all devices have applied the previous one.
    cluster.expect(0, &format!("pool set-pgs default {}", 16 * INITIAL_PGS));
    wait_for_json(&cluster, "pool show default", |row| row["devices_to_follow"] == 0 && row["pgs"] == 16 * INITIAL_PGS);
    wait_for_json(&cluster, "pg list", all_pgs_active);
    expect_static_data(&mut reader, STATIC_CHUNKS);
    for refused in [4 * INITIAL_PGS as u64 - 1, 2 * INITIAL_PGS as u64, 1 << 20] {
        let output = cluster.run(&format!("pool set-pgs default {refused}"), &[]);
        assert_ne!(output.status.code(), Some(0), "{refused} PGs");
    }
}

#[test]
fn a_pool_with_many_devices_is_split_automatically_unless_its_count_is_fixed() {
    let cluster = Cluster::start_with("--mdm 1 --sds 3 --sdc 1 --devices 3");
    let mut reader = disk(&cluster);
    write_static_data(&mut reader, STATIC_CHUNKS);
    under_io(&cluster, || {
        wait_for_json(&cluster, "pool show default", |row| row["pgs"] == 256 && row["devices_to_follow"] == 0);
        wait_for_json(&cluster, "pg list", all_pgs_active);
    });
    expect_static_data(&mut reader, STATIC_CHUNKS);
    cluster.expect(0, "pool scrub default --wait");
    assert!(cluster.expect(0, "event list --limit 4096 -o json").contains("from 128 to 256 automatically"));

    assert_eq!(cluster.json("pool show default -o json")["pg_mode"], "automatic");
    assert_eq!(cluster.json("pool set-pgs default 256 -o json")["pg_mode"], "fixed");
    assert_eq!(cluster.json("pool set-pgs default auto -o json")["pg_mode"], "automatic");
    assert_eq!(cluster.json("pool create chosen --domain default --pgs 64 -o json")["pg_mode"], "fixed");
}
