//! Servers whose devices are not self-contained start without their data directory, as when it is not mounted yet. No
//! data is lost, the problem is reported, and the devices return to service when the directory is back.

use serde_json::Value;

use crate::kit::{
    Cluster, OLD_LAYOUT,
    io::{disk, expect_static_data, wait_for_json, write_static_data},
};

const STATIC_CHUNKS: u64 = 8;
const SERVERS: [&str; 2] = ["sds1", "sds2"];

fn is_refused(devices: &Value) -> bool {
    let has_remedy = |row: &Value| {
        row["refused"].as_str().is_some_and(|why| why.contains("check that the data directory is mounted"))
    };
    devices
        .as_array()
        .is_some_and(|rows| rows.len() == 1 && rows.iter().all(|row| has_remedy(row) && row["in_service"] == false))
}

fn is_in_service(devices: &Value) -> bool {
    let serves = |row: &Value| row["refused"].is_null() && row["in_service"] == true;
    devices.as_array().is_some_and(|rows| rows.len() == 1 && rows.iter().all(serves))
}

#[test]
fn servers_without_their_data_directories_lose_nothing_and_serve_when_these_are_back() {
    let cluster = Cluster::start_with(OLD_LAYOUT);
    let mut reader = disk(&cluster);
    write_static_data(&mut reader, STATIC_CHUNKS);
    let data = |name: &str| cluster.dir().join(name).join("data");
    let aside = |name: &str| cluster.dir().join(name).join("on-its-own-disk");
    for name in SERVERS {
        cluster.kill(name);
        cluster.wait_until_dead(name);
        std::fs::rename(data(name), aside(name)).expect("the data directory is not in use");
        // An empty data directory stands in for a file system that is not mounted.
        std::fs::create_dir(data(name)).expect("the mount point is created");
    }
    let _running = SERVERS.map(|name| cluster.start_daemon(name));
    for name in SERVERS {
        wait_for_json(&cluster, &format!("device list --sds {name}"), is_refused);
        assert!(cluster.expect(0, &format!("why sds {name}")).contains("check that the data directory is mounted"));
        assert!(cluster.expect(0, &format!("sds show {name}")).contains("check that the data directory is mounted"));
        let entry_count = std::fs::read_dir(data(name)).expect("the mount point exists").count();
        assert_eq!(entry_count, 0, "the server creates nothing in the empty mount point");
    }
    assert!(cluster.expect(0, "status").contains("check that the data directory is mounted"));
    assert!(cluster.expect(0, "event list -o json").contains("device.refused"));
    // Servers without an open device must still confirm new cluster maps. Otherwise the unmap below would wait for the
    // client's IO tokens to expire, and time out.
    cluster.expect(0, "volume create other --size 1MiB");
    cluster.expect(0, "volume map other sdc1 --wait");
    let unmapped = cluster.run("volume unmap other sdc1 --yes", &[]);
    assert!(unmapped.status.success(), "{}", crate::kit::stderr(&unmapped));
    for name in SERVERS {
        std::fs::remove_dir(data(name)).expect("the mount point is empty");
        std::fs::rename(aside(name), data(name)).expect("mounted");
        wait_for_json(&cluster, &format!("device list --sds {name}"), is_in_service);
    }
    expect_static_data(&mut reader, STATIC_CHUNKS);
    wait_for_json(&cluster, "cluster status", |status| status["health"] == "ok");
}
