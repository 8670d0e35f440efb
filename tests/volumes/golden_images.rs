//! More clones of one image than the limits of a tree allow.

use serde_json::Value;

use super::attach;
use crate::kit::{
    Cluster,
    io::{MIB, block, expect_block, wait_for_json},
};

const CLONES: u64 = 130;
const CHUNKS: u64 = 8;

fn cluster_with_image() -> Cluster {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    cluster.expect(0, "volume create golden --size 8MiB");
    let mut disk = attach(&cluster, "golden");
    (0..CHUNKS).for_each(|chunk| disk.write(chunk * MIB, &block(1), true).unwrap());
    cluster
}

fn limit_finding(status: &Value) -> Option<&Value> {
    status["reasons"].as_array()?.iter().find(|it| it["code"] == "limit-near" || it["code"] == "limit-reached")
}

#[test]
fn clones_of_an_unchanged_volume_get_a_week_of_snapshots_each() {
    let cluster = cluster_with_image();
    cluster.expect(0, "settings set flatten.auto=0");
    let mut golden = attach(&cluster, "golden");
    for n in 0..CLONES {
        if n == CLONES - 2 {
            golden.write(0, &block(2), true).unwrap();
        }
        cluster.expect(0, &format!("volume clone golden vm{n}"));
    }
    assert_eq!(limit_finding(&cluster.json("status -o json")), None);

    let mut disks = [0, CLONES - 3, CLONES - 2, CLONES - 1].map(|n| (n, attach(&cluster, &format!("vm{n}"))));
    for day in 1..CHUNKS {
        disks.iter_mut().for_each(|(n, disk)| disk.write(day * MIB, &block(100 + *n), true).unwrap());
        let names: Vec<_> = (0..CLONES).map(|n| format!("vm{n}@day{day}")).collect();
        cluster.expect(0, &format!("snapshot create {} --timeout 2m", names.join(" ")));
        if day == 3 {
            let status = cluster.json("status -o json");
            assert!(limit_finding(&status).is_some_and(|it| it.to_string().contains("flatten.auto")), "{status}");
            cluster.expect(0, "settings set flatten.auto=1");
            wait_for_json(&cluster, "event list", |events| events.to_string().contains("is being flattened"));
        }
    }
    wait_for_json(&cluster, "status", |status| limit_finding(status).is_none());

    for (n, _) in disks {
        for day in 1..CHUNKS {
            let mut snapshot = attach(&cluster, &format!("vm{n}@day{day}"));
            expect_block(&mut snapshot, 0, if n < CLONES - 2 { 1 } else { 2 });
            (1..CHUNKS)
                .for_each(|chunk| expect_block(&mut snapshot, chunk * MIB, if chunk <= day { 100 + n } else { 1 }));
        }
    }
}

#[test]
fn a_volume_that_changes_between_its_clones_is_flattened_when_it_is_deep() {
    let cluster = cluster_with_image();
    cluster.expect(0, "settings set flatten.auto=0");
    let mut golden = attach(&cluster, "golden");
    for n in 0..CLONES {
        golden.write(MIB, &block(100 + n), true).unwrap();
        if n == 126 {
            cluster.expect(4, "volume clone golden refused");
            let status = cluster.json("status -o json");
            assert!(status["health"] == "degraded" && limit_finding(&status).is_some(), "{status}");
            cluster.expect(0, "settings set flatten.auto=1");
            wait_for_json(&cluster, "event list", |events| events.to_string().contains("is being flattened"));
        }
        cluster.expect(0, &format!("volume clone golden vm{n} --timeout 2m"));
    }
    wait_for_json(&cluster, "status", |status| limit_finding(status).is_none());
    for n in [0, 111, 120, 125, 126, CLONES - 1] {
        cluster.expect(0, &format!("snapshot create vm{n}@first"));
        let mut disk = attach(&cluster, &format!("vm{n}"));
        expect_block(&mut disk, 0, 1);
        expect_block(&mut disk, MIB, 100 + n);
    }
}
