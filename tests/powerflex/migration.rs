//! VTree migration as Cinder and CloudStack use it: they poll the VTree id that they read before it began.

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{
    kit::io::{MIB, block, disk, eventually, expect_block, number, wait_for_json},
    powerflex::fixture::{Gateway, ok, refused, text},
};

#[test]
fn a_migration_is_followed_by_the_old_vtree_id() {
    let api = Gateway::start("--mdm 1 --sds 3 --sdc 1");
    api.cluster.expect(0, "pool create other --domain default --copies 1 --pgs 8");
    let demo = &api.ids("Volume")[0];
    let pools = api.ids("StoragePool");
    let migrate = |body: Value| api.post_action("Volume", demo, "migrateVTree", body);
    let back = json!({ "destSPId": pools[0] });
    let there = json!({ "destSPId": pools[1] });
    let tree = text(&api.object("Volume", demo)["vtreeId"]);
    let info = || api.object("VTree", &tree)["vtreeMigrationInfo"].take();
    let idle = json!({ "migrationStatus": "NotInMigration", "migrationPauseReason": null });
    refused(migrate(json!({ "destSPId": "f2000000000000ff" })), 1, "Could not find the StoragePool");
    refused(migrate(json!({ "destSPId": pools[1], "volTypeConversion": "ThinToThick" })), 1, "volTypeConversion");
    refused(migrate(there.clone()), 1, "other");
    ok(migrate(back.clone()));
    assert_eq!(info(), idle);

    let device = &api.cluster.json("device list --sds sds3 -o json")[0]["id"];
    api.cluster.expect(0, &format!("device drain {device} --wait"));
    api.cluster.expect(0, &format!("device add {device} --pool other"));
    wait_for_json(&api.cluster, "sds show sds3", |row| number(row, "pgs_primary") == 8);
    let mut disk = disk(&api.cluster);
    disk.write(0, &vec![7; MIB as usize], true).unwrap();
    disk.write(0, &block(1), true).unwrap();
    api.cluster.expect(0, "snapshot create demo@before");

    // The move cannot finish while the destination's only server is stopped.
    api.cluster.signal("sds3", Signal::STOP);
    wait_for_json(&api.cluster, "sds show sds3", |row| number(row, "pgs_primary") == 0);
    ok(migrate(there.clone()));
    ok(migrate(there.clone()));
    let running = info();
    let shown = ["migrationStatus", "sourceStoragePoolId", "destinationStoragePoolId"].map(|key| &running[key]);
    assert_eq!(json!(shown), json!(["MigrationNormal", pools[0], pools[1]]));
    assert_eq!(api.get("types/VTree/instances")[0]["vtreeMigrationInfo"], running);
    ok(migrate(back));
    assert_eq!(info(), idle);
    ok(migrate(there));
    api.cluster.expect(0, "volume move demo --cancel");
    assert_eq!(info()["migrationPauseReason"], "Aborted");

    api.cluster.signal("sds3", Signal::CONT);
    wait_for_json(&api.cluster, "sds show sds3", |row| number(row, "pgs_primary") == 8);
    let cinder = json!({ "destSPId": pools[1], "compressionMethod": "None", "allowDuringRebuild": "False" });
    eventually("no pool is being rebuilt", || (migrate(cinder.clone()).0 == 200).then_some(()));
    eventually("the migration ends", || (info() == idle).then_some(()));
    let moved = api.get(&format!("instances/VTree::{tree}/relationships/Volume"));
    assert_eq!(json!([moved[0]["storagePoolId"], moved[1]["storagePoolId"]]), json!([pools[1], pools[1]]));
    expect_block(&mut disk, 0, 1);
    eventually("the physical size is counted", || {
        let statistics = api.get(&format!("instances/VTree::{tree}/relationships/Statistics"));
        // The move copies the last write once more if the client could still retry it.
        matches!(statistics["netProvisionedAddressesInKb"].as_u64(), Some(1_024 | 1_028)).then_some(())
    });
}
