//! A claim's data returns in another pool, and from a backup.

use tonic::Code;

use super::{driver::*, snapshots::open};
use crate::kit::{Cluster, io, second_pool::add_pool, stderr};

#[tokio::test]
async fn a_snapshot_is_restored_into_another_pool() {
    let cluster = Cluster::start();
    let (_server, driver) = (add_pool(&cluster, "sync", 256 * io::MIB), Driver::start(&cluster, 1));
    let id = driver.volume("origin").await;
    open(&cluster, &driver, &id, "origin").await.write(0, &io::block(1), true).unwrap();
    let snapshot = driver.snapshot("monday", &id).await.unwrap().snapshot_id;
    // An earlier call for the second claim was interrupted after the move.
    cluster.expect(0, "volume clone monday resumed");
    cluster.expect(0, "volume move resumed --pool other --wait");

    for name in ["new", "resumed"] {
        let restored = loop {
            match driver.create(with(&[("pool", "other")], restore(name, 16 * MIB, &snapshot))).await {
                Err(status) if status.code() == Code::Aborted => {}
                result => break result.unwrap(),
            }
        };
        assert!(show(&cluster, name)["pool"] == "other" && restored.capacity_bytes == 16 * MIB);
        io::expect_block(&mut open(&cluster, &driver, &restored.volume_id, name).await, 0, 1);
    }
}

#[tokio::test]
async fn a_deleted_claim_returns_from_a_backup_by_its_name() {
    let (cluster, target) = (Cluster::start(), tempfile::tempdir().unwrap());
    let driver = Driver::start(&cluster, 1);
    let claim = |volume, name| {
        let owner = [("csi.storage.k8s.io/pvc/namespace", "shop"), ("csi.storage.k8s.io/pvc/name", name)];
        with(&[owner[0], owner[1], ("backupSchedule", "daily")], request(volume, MIB))
    };
    cluster.expect(0, &format!("backup target add nas {}", target.path().display()));
    cluster.expect(0, "schedule create daily --every 1d --keep 1");
    cluster.expect(0, "schedule pause daily");
    refused(driver.create(claim("pvc-1", "orders")).await, Code::FailedPrecondition, "no backup schedule");
    cluster.expect(0, "backup schedule set daily");
    let id = driver.create(claim("pvc-1", "orders")).await.unwrap().volume_id;
    driver.create(claim("pvc-2", "stock")).await.unwrap();
    assert!(cluster.expect(0, "schedule show daily -o json").contains("pvc-1"));
    open(&cluster, &driver, &id, "pvc-1").await.write(0, &io::block(1), true).unwrap();
    cluster.expect(0, "backup create pvc-1 pvc-2 --wait");
    cluster.expect(0, "backup create pvc-2 --wait");
    driver.unpublish(&id, "sdc1").await.unwrap();
    driver.delete(&id).await.unwrap();

    let count = |flags| cluster.expect(0, &format!("backup list {flags} -o name")).lines().count();
    assert_eq!(["--claim shop/orders", "--namespace shop", "--claim other/orders"].map(count), [1, 2, 0]);
    assert!(stderr(&cluster.run("backup show latest --namespace shop", &[])).contains("shop/orders is not in this"));
    cluster.expect(3, "volume manifest --claim shop/orders");
    cluster.expect(0, "backup restore latest --claim shop/orders --wait");
    let objects = cluster.json("volume manifest --claim shop/orders -o json")["items"].take();
    assert_eq!(objects[0]["spec"]["claimRef"], objects[1]["metadata"]);
    assert_eq!(objects[1]["metadata"]["name"], "orders");
    let handle = objects[0]["spec"]["csi"]["volumeHandle"].as_str().unwrap();
    io::expect_block(&mut open(&cluster, &driver, handle, "pvc-1").await, 0, 1);

    cluster.expect(0, "backup restore latest --claim shop/orders --as pvc-1=again --wait");
    cluster.expect(4, "volume manifest --namespace shop");
}
