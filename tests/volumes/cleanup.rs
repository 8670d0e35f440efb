//! Commands that leave nothing behind: no mapping, no snapshot, no safety snapshot.

use rustix::process::Signal;
use serde_json::json;

use crate::{
    kit::{
        Cluster,
        io::{block, disk_of, eventually, expect_block},
    },
    volumes::{attach, refused},
};

#[test]
fn a_volume_is_unmapped_restored_and_deleted_with_its_snapshots_or_not_at_all() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 2");
    let snapshots = || cluster.expect(0, "snapshot list -o name");
    let clients = |name: &str| cluster.json(&format!("volume show {name} -o json"))["mapped_to"].take();
    // The client may still count a connection that has just been closed.
    let unmap = |words: &str| {
        eventually(words, || cluster.run(&format!("volume unmap {words}"), &[]).status.success().then_some(()));
    };
    cluster.expect(0, "volume create v --size 8MiB");
    let mut disk = attach(&cluster, "v");
    disk.write(0, &block(1), true).unwrap();
    for words in ["v@a", "v@try --writable", "v@try@first"] {
        cluster.expect(0, &format!("snapshot create {words}"));
    }
    cluster.expect(0, "volume clone v@a clone");
    disk.write(0, &block(2), true).unwrap();
    let all = snapshots();

    refused(&cluster, 3, "volume unmap nothing --unused", "nothing");
    refused(&cluster, 2, "volume unmap v", "required");
    refused(&cluster, 2, "volume unmap v sdc1 --with-snapshots", "cannot be used");
    refused(&cluster, 4, "volume unmap v --unused --include-silent", "sdc1 has v open");
    refused(&cluster, 4, "volume delete v --with-snapshots --yes", "mapped");
    refused(&cluster, 4, "volume delete v --with-snapshots --dry-run", "mapped");
    drop(disk);
    cluster.expect(0, "volume map v@try@first sdc2");
    cluster.signal("sdc2", Signal::KILL);
    refused(&cluster, 4, "volume unmap v --unused --with-snapshots", "sdc2, which does not answer");
    assert_eq!(clients("v"), json!(["sdc1"]));
    unmap("v --unused");
    assert_eq!((clients("v"), clients("v@try@first")), (json!([]), json!(["sdc2"])));

    let restored = cluster.json("snapshot restore v@a --no-safety-snapshot --yes -o json");
    assert!(restored["safety_snapshot"].is_null(), "{restored}");
    refused(&cluster, 4, "volume delete v --with-snapshots --dry-run", "v@try@first");
    refused(&cluster, 4, "volume delete v --with-snapshots --yes", "v@try@first");
    cluster.expect(0, "volume map v sdc1 --wait");
    expect_block(&mut disk_of(&cluster, "v"), 0, 1);
    unmap("v --unused --with-snapshots --include-silent");
    refused(&cluster, 0, "volume delete v --with-snapshots --dry-run", "its 3 snapshots");
    assert_eq!(snapshots(), all);

    cluster.expect(0, "volume delete v --with-snapshots --yes");
    assert_eq!((snapshots().as_str(), cluster.expect(0, "volume list -o name").lines().count()), ("", 2));
    expect_block(&mut attach(&cluster, "clone"), 0, 1);
}
