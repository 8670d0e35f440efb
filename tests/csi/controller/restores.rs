//! A claim's data returns in another pool, and from a backup.

use pflex_csi::pb::{CreateVolumeRequest, GetCapacityRequest};
use serde_json::json;
use tonic::Code;

use super::{driver::*, snapshots::open};
use crate::kit::{Cluster, io, second_pool::add_pool, stderr};

#[tokio::test]
async fn a_snapshot_is_restored_into_another_pool() {
    let cluster = Cluster::start();
    let _server = add_pool(&cluster, "sync", 256 * io::MIB);
    let driver = Driver::start(&cluster, 1);
    let id = driver.volume("origin").await;
    open(&cluster, &driver, &id, "origin").await.write(0, &io::block(1), true).unwrap();
    let snapshot = driver.snapshot("monday", &id).await.unwrap().snapshot_id;
    // An earlier call for the second claim was interrupted after the move.
    cluster.expect(0, "volume clone monday resumed");
    cluster.expect(0, "volume move resumed --pool other --wait");
    // The source's pool has room for a clone, but not for its final size.
    let room = call!(driver.get_capacity(GetCapacityRequest {})).unwrap().maximum_volume_size.unwrap();
    driver.create(request("filler", room - 64 * MIB)).await.unwrap();
    let huge = driver.create(with(&[("pool", "other")], restore("huge", 4 * GIB, &snapshot))).await;
    refused(huge, Code::ResourceExhausted, "the volume needs 4");

    for name in ["new", "resumed"] {
        let restored = loop {
            match driver.create(with(&[("pool", "other")], restore(name, 128 * MIB, &snapshot))).await {
                Err(status) if status.code() == Code::Aborted => {}
                result => break result.unwrap(),
            }
        };
        assert!(show(&cluster, name)["pool"] == "other" && restored.capacity_bytes == 128 * MIB);
        io::expect_block(&mut open(&cluster, &driver, &restored.volume_id, name).await, 0, 1);
    }
}

#[tokio::test]
async fn a_deleted_claim_returns_from_a_backup_by_its_name() {
    let cluster = Cluster::start();
    let target = tempfile::tempdir().unwrap();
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
    // Like a scheduled snapshot, it outlives the volume and reserves its name.
    cluster.expect(0, "snapshot create pvc-1@monday");
    driver.unpublish(&id, "sdc1").await.unwrap();
    driver.delete(&id).await.unwrap();

    let count = |flags| cluster.expect(0, &format!("backup list {flags} -o name")).lines().count();
    assert_eq!(["--claim shop/orders", "--namespace shop", "--claim other/orders"].map(count), [1, 2, 0]);
    assert!(stderr(&cluster.run("backup show latest --namespace shop", &[])).contains("shop/orders is not in this"));
    cluster.expect(3, "volume manifest --claim shop/orders");
    cluster.expect(0, "backup restore latest --claim shop/orders --wait");
    cluster.expect(4, "backup restore latest --claim shop/orders --wait");
    let objects = cluster.json("volume manifest --claim shop/orders -o json")["items"].take();
    assert_eq!(cluster.json("volume manifest --namespace shop -o json")["items"], objects);
    assert!(stderr(&cluster.run("volume manifest --namespace shop", &[])).contains("skipping volume pvc-2 "));
    assert_eq!(objects[0]["spec"]["claimRef"], objects[1]["metadata"]);
    assert_eq!(objects[1]["metadata"]["name"], "orders");
    let handle = objects[0]["spec"]["csi"]["volumeHandle"].as_str().unwrap();
    io::expect_block(&mut open(&cluster, &driver, handle, "pvc-1-2").await, 0, 1);

    cluster.expect(0, "backup restore latest --claim shop/orders --as pvc-1=again --wait");
    cluster.expect(4, "volume manifest --namespace shop");
    let warning = || stderr(&cluster.run("volume manifest again --claim test/orders", &[]));
    let relabel = "label set volume again namespace=test claim=orders";
    assert!(warning().contains(&format!("`pflex {relabel}`")), "{}", warning());
    cluster.expect(0, relabel);
    assert_eq!(warning(), "");

    // A StatefulSet has replaced the claim with an empty one.
    let original = cluster.expect(0, "backup list --claim shop/orders -o name");
    driver.create(claim("pvc-3", "orders")).await.unwrap();
    cluster.expect(0, "backup create pvc-3 --wait");
    let refusal = cluster.run("backup show latest --claim shop/orders", &[]);
    assert_eq!(refusal.status.code(), Some(4));
    assert!(stderr(&refusal).contains(&format!("pvc-1 (backup {})", original.trim())), "{}", stderr(&refusal));
    cluster.expect(0, &format!("backup show {} --claim shop/orders", original.trim()));
}

#[tokio::test]
async fn a_manifest_has_the_volume_mode_and_the_secret_of_an_encrypted_volume() {
    let cluster = Cluster::start();
    let driver = Driver::start(&cluster, 1);
    let keyed = CreateVolumeRequest { secrets: map(&[("key", &"a".repeat(64))]), ..request("secret", MIB) };
    driver.create(with(&[("encrypted", "true")], keyed)).await.unwrap();

    let command = "volume manifest secret --claim shop/orders -o json";
    cluster.expect(2, command);
    for (flags, mode, namespace) in [("key", "Filesystem", "shop"), ("vault/key --block", "Block", "vault")] {
        let objects = cluster.json(&format!("{command} --key-secret {flags}"))["items"].take();
        assert_eq!([&objects[0]["spec"]["volumeMode"], &objects[1]["spec"]["volumeMode"]], [mode, mode]);
        assert_eq!(objects[0]["spec"]["csi"]["nodeStageSecretRef"], json!({"namespace": namespace, "name": "key"}));
    }
}
