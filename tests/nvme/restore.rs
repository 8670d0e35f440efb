//! A connected host during a restore of the MDMs from an older backup.

use pflex_jepsen::nvme::{Command, Controller, Host};
use serde_json::json;

use crate::{
    kit::{
        io::{MIB, block, eventually, wait_for_json},
        mdm_restore::{back_up, end_recovery, restore},
    },
    nvme::fabric::{Fabric, create_host, namespaces, retrying, status},
};

#[test]
fn hosts_keep_their_namespaces_identifiers_and_networks() {
    let fabric = Fabric::start();
    let cluster = &fabric.cluster;
    create_host(cluster, "early", "--no-auth");
    let backup = back_up(cluster);
    cluster.expect(0, "host set early --network 127.0.45.1");
    let late = create_host(cluster, "late", "--no-auth --identifiers powerflex --network 127.0.45.1");
    cluster.expect(0, "volume map db late");
    let properties = |name: &str| {
        let host = cluster.json(&format!("host show {name} -o json"));
        json!(["nqn", "requires_authentication", "networks", "subsystem_nqn", "devices"].map(|key| &host[key]))
    };
    let before = ["early", "late"].map(properties);

    // The NSIDs get a gap, and another order than the volumes' ids.
    for name in ["older", "newer", "gone"] {
        cluster.expect(0, &format!("volume create {name} --size 4MiB"));
    }
    for words in ["map gone web", "map newer web", "map older web", "unmap gone web", "resize db --size 128MiB"] {
        cluster.expect(0, &format!("volume {words}"));
    }
    let mut path = fabric.connect(1);
    let size = |path: &Controller| path.admin(Command::identify(0, 1)).unwrap().data[..8].to_vec();
    eventually("the last change has arrived", || (size(&path) == (128 * MIB / 512).to_le_bytes()).then_some(()));
    assert_eq!(namespaces(&path), [1, 3, 4]);
    for namespace in [1, 3, 4] {
        retrying(|| path.io.write(namespace, 0, &block(namespace.into())));
    }
    path.admin(Command::get_log(0x04, 4096)).unwrap();

    let _mdm = restore(cluster, &backup);
    end_recovery(cluster);
    for namespace in [1, 3, 4] {
        assert!(retrying(|| path.io.read(namespace, 0, 4096)) == block(namespace.into()), "namespace {namespace}");
    }
    let changed = path.admin(Command::get_log(0x04, 4096)).unwrap().data;
    assert!(changed == [0; 4096], "the host saw a namespace change");

    assert_eq!(["early", "late"].map(properties), before);
    let connect = |host: &Host| Controller::connect(fabric.address(2), host, before[1][3].as_str().unwrap());
    let inside = Host { source: Some([127, 0, 45, 1].into()), ..late.clone() };
    let mut second = eventually("a host that is newer than the backup connects", || connect(&inside).ok());
    assert!(retrying(|| second.io.read(1, 0, 4096)) == block(1));
    assert_eq!(status(connect(&late)), 0x184);

    wait_for_json(cluster, "host show web", |host| host["problem"].as_str().is_some_and(|it| it.contains("secrets")));
    cluster.expect(0, "volume map gone web");
    eventually("a new mapping gets an unused NSID", || (namespaces(&path) == [1, 3, 4, 5]).then_some(()));
}
