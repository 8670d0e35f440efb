//! NVMe hosts together with statistics, limits, per-io tokens, encryption, and faults of MDMs and servers.

use std::{fs, io::Write as _};

use pflex_jepsen::nvme::{Controller, Queue};
use rustix::process::Signal;
use serde_json::Value;

use crate::{
    kit::{
        Cluster,
        io::{MIB, block, eventually, has_finding, number, wait_for_json},
        second_pool::add_pool,
    },
    nvme::fabric::{Fabric, ana_state, namespaces, retrying, status},
};

#[test]
fn a_host_has_the_features_of_a_client_and_outlives_faults_of_the_cluster() {
    let fabric = Fabric::on(Cluster::start_with("--mdm 3 --sds 3 --sdc 2"));
    let cluster = &fabric.cluster;
    let mut paths = [fabric.connect(1), fabric.connect(2)];

    cluster.expect(0, "volume limits db web --iops 20");
    let stats = || cluster.json("sdc stats web -o json")[0].take();
    eventually("the limit delays IO", || {
        (0..30).for_each(|_| paths[0].io.write(1, 0, &block(1)).unwrap());
        (number(&stats(), "throttled") > 0).then_some(())
    });
    assert!(stats()["sdc"] == "web" && number(&stats(), "writes") >= 30, "{}", stats());
    cluster.expect(0, "volume limits db web --iops 0");

    cluster.expect(0, "volume create audited --size 4MiB --token-mode per-io");
    cluster.expect(0, "volume map audited web --wait");
    write_on_one_and_read_on_the_other(&mut paths, 2, 2);
    an_encrypted_volume_needs_its_key_at_every_gateway(&fabric, &mut paths);

    let leader = number(&cluster.json("cluster status -o json"), "leader");
    cluster.kill(&format!("mdm{leader}"));
    write_on_one_and_read_on_the_other(&mut paths, 1, 4);
    cluster.kill("sds1");
    write_on_one_and_read_on_the_other(&mut paths, 1, 5);
}

#[test]
fn a_new_leader_waits_for_the_gateways_and_only_the_active_path_works_without_a_quorum() {
    let fabric = Fabric::on(Cluster::start_with("--mdm 3 --sds 3 --sdc 2"));
    let cluster = &fabric.cluster;
    let mut paths = [fabric.connect(1), fabric.connect(2)];
    let kill_leader = || cluster.kill(&format!("mdm{}", number(&cluster.json("cluster status -o json"), "leader")));

    // A leader that answered at once would list the frozen gateway as healthy and without hosts.
    cluster.signal("sdc2", Signal::STOP);
    kill_leader();
    let gateways = cluster.json("gateway list --timeout 2m -o json");
    assert!(gateways[1]["problem"].as_str().is_some_and(|it| it.contains("does not report")), "{gateways}");
    cluster.signal("sdc2", Signal::CONT);

    retrying(|| paths[0].io.write(1, 0, &block(1)));
    kill_leader();
    assert_eq!(status(paths[1].io.write(1, 0, &block(2))), 0x302, "the standby cannot take over");
    paths[0].io.write(1, 4096, &block(3)).unwrap();
    assert!(paths[0].io.read(1, 0, 4096).unwrap() == block(1));
    eventually("a gateway without MDMs refuses new paths", || {
        let connected = Queue::connect_admin(fabric.address(2), &fabric.host, &fabric.subsystem_nqn);
        (status(connected) == 0x184).then_some(())
    });
    cluster.up(0);
    paths[1] = fabric.connect(2);
    assert!(retrying(|| paths[1].io.read(1, 4096, 4096)) == block(3));
}

#[test]
fn a_full_pool_fails_a_write_however_long_the_gateways_own_clients_wait() {
    let fabric = Fabric::on(Cluster::start_with("--mdm 1 --sds 2 --sdc 2"));
    let cluster = &fabric.cluster;
    let _server = add_pool(cluster, "sync", 256 * MIB);
    cluster.expect(0, "volume create large --size 512MiB --pool other");
    cluster.expect(0, "volume map large web");
    reconfigure(cluster, "sdc1", "full_wait_s = 3600\nio_deadline_s = 3600");
    cluster.up(0);

    let mut path = fabric.connect(1);
    let data = vec![1; MIB as usize];
    retrying(|| path.io.write(2, 0, &data));
    let mut statuses = (1..512).map(|chunk| status(path.io.write(2, chunk * MIB, &data)));
    assert_eq!(statuses.find(|status| *status != 0), Some(0x81));
    // The last 64 KiB of this write are alone in a new chunk.
    path.io.write(2, 500 * MIB, &block(1)).expect("a small write may use the reserve");
    assert_eq!(status(path.io.write(2, 500 * MIB + (64 << 10), &data)), 0x81);
    assert!(path.io.read(2, 0, data.len()).unwrap() == data);
}

/// Kills a client, and adds `settings` for its next start.
fn reconfigure(cluster: &Cluster, client: &str, settings: &str) {
    let config = cluster.dir().join(client).join("config.toml");
    fs::write(&config, format!("{settings}\n{}", fs::read_to_string(&config).unwrap())).unwrap();
    cluster.kill(client);
}

fn an_encrypted_volume_needs_its_key_at_every_gateway(fabric: &Fabric, paths: &mut [Controller; 2]) {
    let cluster = &fabric.cluster;
    let mut key = tempfile::NamedTempFile::new_in(cluster.dir()).unwrap();
    writeln!(key, "{}", "a".repeat(64)).unwrap();
    let key = key.keep().unwrap().1.display().to_string();
    cluster.expect(0, &format!("volume create payroll --size 4MiB --key-file {key}"));
    cluster.expect(0, "volume map payroll web");
    let is_named = |status: &Value| status.to_string().contains("cannot open volume payroll for its hosts");
    wait_for_json(cluster, "status", is_named);

    eventually("the path has the namespace", || namespaces(&paths[0]).contains(&3).then_some(()));
    retrying(|| paths[0].io.read(1, 0, 4096));
    wait_for_json(cluster, "status", |status| has_finding(status, "volume-key-missing"));
    for path in &mut *paths {
        assert_eq!(status(path.io.read(3, 0, 4096)), 0x302, "only this namespace is inaccessible");
    }
    assert_eq!(paths.each_ref().map(ana_state), [1, 2], "the host stays on its path");

    for gateway in ["sdc1", "sdc2"] {
        reconfigure(cluster, gateway, &format!("volume_key_file = {key:?}"));
    }
    cluster.up(0);
    wait_for_json(cluster, "status", |status| !is_named(status));
    *paths = [fabric.connect(1), fabric.connect(2)];
    write_on_one_and_read_on_the_other(paths, 3, 3);
}

fn write_on_one_and_read_on_the_other(paths: &mut [Controller; 2], namespace: u32, stamp: u64) {
    eventually("both paths have the namespace", || {
        paths.iter().all(|path| namespaces(path).contains(&namespace)).then_some(())
    });
    retrying(|| paths[0].io.write(namespace, 4096, &block(stamp)));
    assert!(retrying(|| paths[1].io.read(namespace, 4096, 4096)) == block(stamp));
}
