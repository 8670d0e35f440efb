//! Calls that are interrupted by the death of the driver or of the MDM leader.

use std::collections::BTreeSet;

use futures::{StreamExt as _, stream::FuturesUnordered};
use pflex_csi::pb::{CreateVolumeRequest, Volume};
use tonic::Code;

use super::driver::*;
use crate::kit::{Cluster, io};

/// Uses the CLI to recreate the state that a killed controller leaves after each step.
pub(super) async fn unfinished_volumes_are_completed(cluster: &Cluster, driver: &Driver) {
    let source = driver.volume("seed").await;
    let unrelated = driver.volume("other-seed").await;
    for command in [
        "volume create created --size 16MiB --pool default",
        "volume clone seed cloned",
        "volume clone seed grown",
        "volume resize grown --size 16MiB",
        "volume clone seed orphaned",
    ] {
        cluster.expect(0, command);
    }
    for other in [clone("created", 16 * MIB, &source), request("cloned", MIB), clone("cloned", MIB, &unrelated)] {
        refused(driver.create(other).await, Code::AlreadyExists, "another data source");
    }
    let complete = async |request: CreateVolumeRequest| {
        let name = request.name.clone();
        let volume = driver.create(with(&[("csi.storage.k8s.io/pvc/name", "data")], request)).await.unwrap();
        assert_eq!(volume.capacity_bytes, 16 * MIB);
        assert_eq!(show(cluster, &name)["size_bytes"], 16 * MIB);
        assert_eq!(label(cluster, &name, "claim").unwrap(), "data");
    };
    complete(request("created", 16 * MIB)).await;
    complete(clone("cloned", 16 * MIB, &source)).await;
    complete(clone("grown", 16 * MIB, &source)).await;
    driver.delete(&source).await.unwrap();
    complete(clone("orphaned", 16 * MIB, &source)).await;
}

/// Repeats a creation as the provisioner does, after each error that leaves its outcome unknown.
async fn provision(driver: &Driver, request: CreateVolumeRequest) -> Volume {
    let attempts = async {
        loop {
            match driver.create(request.clone()).await {
                Err(status) if matches!(status.code(), Code::Unavailable | Code::Aborted) => println!("{status}"),
                result => return result.unwrap(),
            }
        }
    };
    tokio::time::timeout(io::TIMEOUT, attempts).await.unwrap()
}

#[tokio::test]
async fn each_volume_is_created_once_although_the_leader_and_the_driver_are_killed() {
    const CLAIMS: usize = 24;
    let cluster = Cluster::start_with("--mdm 3 --sds 1 --sdc 1");
    let first = Driver::start(&cluster, 3);
    let source = first.volume("source").await;
    let snapshot = first.snapshot("snapshot", &source).await.unwrap().snapshot_id;
    let claim = |n: usize| {
        let name = format!("pvc-{n}");
        let bytes = 16 * MIB;
        let request = match n % 6 {
            0 => clone(&name, bytes, &source),
            1..=3 => restore(&name, bytes, &snapshot),
            _ => request(&name, bytes),
        };
        with(&[("csi.storage.k8s.io/pvc/name", &name)], request)
    };
    let leader = format!("mdm{}", cluster.json("cluster status -o json")["leader"]);

    let mut running: FuturesUnordered<_> = (0..CLAIMS).map(|n| provision(&first, claim(n))).collect();
    let mut answered = vec![running.next().await.unwrap()];
    cluster.kill(&leader);
    answered.extend(running.take(CLAIMS / 2).collect::<Vec<_>>().await);
    drop(first);

    // Two drivers share no locks, as when a new pod starts before the old one has ended.
    let drivers = [Driver::start(&cluster, 3), Driver::start(&cluster, 3)];
    let repeated = (0..2 * CLAIMS).map(|n| provision(&drivers[n / CLAIMS], claim(n % CLAIMS)));
    let repeated = futures::future::join_all(repeated).await;
    assert_eq!(repeated[..CLAIMS], repeated[CLAIMS..]);
    assert!(answered.iter().all(|volume| repeated.contains(volume)));
    assert_eq!(repeated.iter().map(|volume| &volume.volume_id).collect::<BTreeSet<_>>().len(), CLAIMS);
    let count = |words: &str, wanted: fn(&serde_json::Value) -> bool| {
        cluster.json(words).as_array().unwrap().iter().filter(|row| wanted(row)).count()
    };
    assert_eq!(count("volume list -o json", |row| row["size_bytes"] == 16 * MIB), CLAIMS);
    assert_eq!(count("label list volume -o json", |row| row["key"] == "claim" && row["value"] == row["name"]), CLAIMS);
}
