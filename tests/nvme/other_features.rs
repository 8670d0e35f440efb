//! NVMe hosts together with statistics, limits, per-io tokens, encryption, and faults of MDMs and servers.

use std::{fs, io::Write as _};

use pflex_jepsen::nvme::Controller;
use serde_json::Value;

use crate::{
    fabric::{Fabric, namespaces, retrying},
    kit::{
        Cluster,
        io::{block, eventually, number, wait_for_json},
    },
};

#[test]
fn a_host_has_the_features_of_a_client_and_outlives_faults_of_the_cluster() {
    let fabric = Fabric::on(Cluster::start_with("--mdm 3 --sds 3 --sdc 2"));
    let (cluster, mut paths) = (&fabric.cluster, [fabric.connect(1), fabric.connect(2)]);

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

fn an_encrypted_volume_needs_its_key_at_every_gateway(fabric: &Fabric, paths: &mut [Controller; 2]) {
    let cluster = &fabric.cluster;
    let mut key = tempfile::NamedTempFile::new_in(cluster.dir()).unwrap();
    writeln!(key, "{}", "a".repeat(64)).unwrap();
    let key = key.keep().unwrap().1.display().to_string();
    cluster.expect(0, &format!("volume create payroll --size 4MiB --key-file {key}"));
    cluster.expect(0, "volume map payroll web");
    let is_named = |status: &Value| status.to_string().contains("cannot open volume payroll for its hosts");
    wait_for_json(cluster, "status", is_named);

    for gateway in ["sdc1", "sdc2"] {
        let config = cluster.dir().join(gateway).join("config.toml");
        fs::write(&config, format!("volume_key_file = {key:?}\n{}", fs::read_to_string(&config).unwrap())).unwrap();
        cluster.kill(gateway);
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
