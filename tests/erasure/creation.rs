//! Creating coded pools by the command line, the console and `pflex up`, in every scheme.

use serde_json::json;

use super::fixture::*;
use crate::{
    console::backups::Site,
    kit::{
        io::{MIB, eventually},
        stderr,
    },
};

#[test]
fn creation_says_what_a_pool_survives_and_refusals_say_what_to_do() {
    let site = Site::on(start_cluster("--sds 3", AT_ONCE));
    let cluster = &site.cluster;
    expect_refusal(cluster, 4, "pool create ec --erasure 4+2", &["needs 6 servers or fault sets", "add "]);
    expect_refusal(cluster, 2, "pool create ec --erasure 3+1", &["use 2+1, 2+2, 4+1, 4+2 or 8+2"]);
    expect_refusal(cluster, 2, "pool create ec --erasure 2+1 --copies 3", &["omit --copies"]);
    expect_refusal(cluster, 2, "pool create ec --compression lz4", &["add --erasure"]);
    cluster.expect(2, "pool set-compression default lz4");
    assert_eq!(cluster.expect(0, "pool list -o name"), "default\n", "a refusal creates nothing");
    assert!(cluster.json("pool show default -o json")["erasure"].is_null());

    // The servers of a fault set count once.
    (4..=6).for_each(|n| drop(cluster.expect(0, &format!("sds add sds{n} --domain default --fault-set rack"))));
    expect_refusal(cluster, 4, "pool create ec --erasure 4+1", &["needs 5 servers or fault sets"]);

    let said = stderr(&cluster.run("pool create ec --erasure 2+2 --compression zstd --pgs 4", &[]));
    for part in ["survives the loss of any 2 servers", "stores 2 bytes", "takes no data yet", "(5 to heal)"] {
        assert!(said.contains(part), "{part}: {said}");
    }
    let row = cluster.json("pool show ec -o json");
    let settings = ["erasure", "compression", "copies", "min_in_sync", "can_heal"].map(|key| row[key].clone());
    assert_eq!(json!(settings), json!(["2+2", "zstd", 3, 2, false]));
    cluster.expect(0, "pool create ec --erasure 2+2 --compression zstd --pgs 4 --if-not-exists");
    expect_refusal(cluster, 4, "pool create ec --erasure 2+1 --if-not-exists", &["scheme cannot change"]);
    assert!(!cluster.run("pool set-copies ec 2 --yes", &[]).status.success());

    // The console's pool takes the devices of the deleted one.
    for words in ["volume unmap demo sdc1 --wait", "volume delete demo", "pool delete ec", "pool delete default"] {
        cluster.expect(0, &format!("{words} --yes"));
    }
    let form = |scheme| [("name", "web"), ("domain", "default"), ("erasure", scheme), ("placement_groups", "8")];
    let refused = site.submit("pools/create", &form("8+2"));
    assert!(refused.contains("needs 10 servers or fault sets"), "{refused}");
    let created = site.submit("pools/create", &form("2+1"));
    assert!(created.contains("Pool web was created. It is erasure-coded 2+1"), "{created}");
    site.post("pools/set-compression", json!({"pool": "web", "compression": "lz4"}));
    wait_until_whole(cluster, "web");
    let db = dense_volume(cluster, "db", 4, "--pool web");
    assert_eq!(wait_until_sealed(cluster, "web", 4 * MIB..=4 * MIB)["compression"], "lz4");
    verify(cluster, &db);
    let shown = eventually("the console shows the coded bytes", || {
        Some(site.get("pools/web")).filter(|row| row["coded_bytes"] == 4 * MIB)
    });
    assert!(shown["erasure"] == "2+1" && shown["can_heal"] == "no" && shown["failures_survived"] == 1, "{shown}");
    assert!(site.page("/pools/web").contains("2+1"));
    wait_for_finding(cluster, "cannot-heal");
}

#[test]
fn the_other_schemes_take_their_share_of_space_and_survive_their_failures() {
    let cluster = Fixture::start("--erasure 8+2 --sds 10", AT_ONCE);
    add_coded_pool(&cluster, "four", "4+1", 2..=6);
    add_coded_pool(&cluster, "two", "2+2", 1..=4);
    let pools = [("default", 1.25), ("four", 1.25), ("two", 2.0)];
    let models = pools.map(|(pool, _)| dense_volume(&cluster, pool, 4, &format!("--pool {pool}")));
    for (pool, overhead) in pools {
        wait_until_sealed(&cluster, pool, 4 * MIB..=4 * MIB);
        super::capacity::wait_for_overhead(&cluster, pool, overhead);
    }
    // Each pool loses m holders.
    lose(&cluster, "default", &["sds1", "sds2"], Some(0));
    for ((pool, _), model) in pools.iter().zip(&models) {
        wait_for_pool(&cluster, pool, "it survives no more", |row| row["failures_survived"] == 0);
        verify(&cluster, model);
    }
}
