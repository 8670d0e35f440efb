//! Rebalancing and draining under IO: one server is added and another is removed. No operation fails, all data stays
//! intact, and no PG is ever degraded.

use serde_json::Value;

use crate::kit::{
    Cluster, Daemon,
    io::{disk, expect_static_data, number, under_io, wait_for_json, write_static_data},
};

const STATIC_CHUNKS: u64 = 64;
/// Counts the PGs whose primary was on device `from`, and whose replica has moved from there to `to`.
fn count_moved_primaries(before: &Value, after: &Value, from: &str, to: &str) -> usize {
    let has = |row: &Value, device: &str| row["in_sync"].as_array().is_some_and(|on| on.iter().any(|on| on == device));
    let before = before.as_array().expect("a list");
    let after = after.as_array().expect("a list");
    let moved = before.iter().filter(|row| row["primary_device"] == from && !has(row, to));
    moved.filter(|row| after.iter().any(|now| now["id"] == row["id"] && has(now, to) && !has(now, from))).count()
}

fn all_pgs_active(rows: &Value) -> bool {
    let whole = |row: &Value| row["state"] == "active" && row["in_sync"].as_array().is_some_and(|on| on.len() == 2);
    rows.as_array().is_some_and(|rows| !rows.is_empty() && rows.iter().all(whole))
}

/// Starts a fourth server, with the configuration of the third under the next name and ports.
fn add_server(cluster: &Cluster) -> Daemon {
    cluster.expect(0, "sds add sds4 --domain default");
    let dir = cluster.dir();
    let mut config = std::fs::read_to_string(dir.join("sds3/config.toml")).expect("`up` wrote the configuration");
    config = config.replace("sds3", "sds4");
    for port in [9_702, 9_102, 9_202] {
        config = config.replace(&cluster.at(port).to_string(), &cluster.at(port + 1).to_string());
    }
    std::fs::create_dir_all(dir.join("sds4")).expect("a directory");
    std::fs::write(dir.join("sds4/config.toml"), config).expect("a file");
    cluster.start_daemon("sds4")
}

#[test]
fn adding_and_draining_servers_never_degrades_a_pg() {
    let cluster = Cluster::start_with("--mdm 1 --sds 3 --sdc 1 --devices 2");
    cluster.expect(0, "settings set lead.return_ms=1000");
    let mut reader = disk(&cluster);
    write_static_data(&mut reader, STATIC_CHUNKS);
    let _fourth = under_io(&cluster, || {
        let fourth = add_server(&cluster);
        // Four servers share 128 replicas and 64 primaries.
        let has_its_share = |row: &Value| number(row, "pgs_in_sync") >= 30 && number(row, "pgs_primary") >= 12;
        wait_for_json(&cluster, "sds show sds4", has_its_share);
        wait_for_json(&cluster, "rebuild list --unfinished", |rows| rows.as_array().is_some_and(Vec::is_empty));
        cluster.expect(0, "sds drain sds1 --wait --timeout 120s");
        wait_for_json(&cluster, "sds show sds1", |row| number(row, "pgs_in_sync") == 0 && row["draining"] == true);
        cluster.expect(0, "sds remove sds1 --yes");
        // With only two servers left, a drained device's replicas must all go to the other device of its server.
        cluster.expect(0, "sds drain sds3 --wait --timeout 120s");
        let rows = cluster.json("device list --sds sds2 -o json");
        let device = number(&rows[0], "id");
        let sibling = number(&rows[1], "id");
        let before = cluster.json("pg list -o json");
        cluster.expect(0, &format!("device drain {device} --wait --timeout 120s"));
        let after = cluster.json("pg list -o json");
        let within = count_moved_primaries(&before, &after, &format!("sds2/{device}"), &format!("sds2/{sibling}"));
        // A replica that moves between two devices of one server is copied over a connection to that server's own
        // address.
        assert!(within > 0, "no primary replica moved to the other device of its server");
        cluster.expect(0, &format!("device remove {device} --yes"));
        fourth
    });
    expect_static_data(&mut reader, STATIC_CHUNKS);
    wait_for_json(&cluster, "pg list", all_pgs_active);
    for event in cluster.json("event list --limit 4096 -o json").as_array().expect("a list") {
        println!("{} {} {}: {}", event["at"], event["kind"], event["object"], event["what"]);
    }
    let jobs = cluster.json("rebuild list -o json");
    let kinds: Vec<&str> = jobs.as_array().expect("a list").iter().filter_map(|job| job["kind"].as_str()).collect();
    assert!(kinds.contains(&"rebalance") && kinds.contains(&"drain"), "{kinds:?}");
    assert!(!kinds.contains(&"rebuild"), "a PG was degraded: {jobs}");
}

#[test]
fn protected_maintenance_never_degrades_a_pg() {
    let cluster = Cluster::start_with("--mdm 1 --sds 3 --sdc 1");
    cluster.expect(0, "settings set lead.return_ms=1000");
    let mut reader = disk(&cluster);
    write_static_data(&mut reader, STATIC_CHUNKS);
    let _again = under_io(&cluster, || {
        cluster.expect(0, "sds maintenance enter sds1 --protected --wait --timeout 120s");
        wait_for_json(&cluster, "sds show sds1", |row| row["maintenance"] == true && number(row, "pgs_in_sync") == 0);
        assert!(all_pgs_active(&cluster.json("pg list -o json")));
        cluster.kill("sds1");
        wait_for_json(&cluster, "sds show sds1", |row| row["alive"] == false);
        assert!(all_pgs_active(&cluster.json("pg list -o json")), "all replicas are on other servers");
        let again = cluster.start_daemon("sds1");
        cluster.expect(0, "sds maintenance exit sds1 --wait --timeout 120s");
        // Three servers share 128 replicas.
        wait_for_json(&cluster, "sds show sds1", |row| number(row, "pgs_in_sync") >= 40 && row["draining"] == false);
        wait_for_json(&cluster, "rebuild list --unfinished", |rows| rows.as_array().is_some_and(Vec::is_empty));
        again
    });
    expect_static_data(&mut reader, STATIC_CHUNKS);
    wait_for_json(&cluster, "pg list", all_pgs_active);
    let jobs = cluster.json("rebuild list -o json");
    let kinds: Vec<&str> = jobs.as_array().expect("a list").iter().filter_map(|job| job["kind"].as_str()).collect();
    assert!(!kinds.contains(&"rebuild"), "a PG was degraded: {jobs}");
    // With sds2 in maintenance, sds3 alone cannot hold both replicas of a PG.
    cluster.expect(0, "sds maintenance enter sds2");
    cluster.expect(4, "sds maintenance enter sds1 --protected");
}
