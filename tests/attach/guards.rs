//! Commands that must leave a device alone.

use std::process::Command;

use rustix::process::Signal;

use crate::{
    attach::host::{Host, sh},
    kit::{io::eventually, stderr},
};

const SMALL: &str = "--mdm 1 --sds 2 --sdc 1";

#[test]
fn a_device_under_a_loop_device_is_not_detached() {
    let Some(host) = Host::start(SMALL) else { return };
    host.expect(0, "volume create db --size 4MiB");
    let device = host.attach("db").display().to_string();
    // Through a node that only another mount namespace has, as in a container.
    let stack = format!("mount -t tmpfs dev /mnt && cp -RL {device} /mnt/db && losetup -f --show -o 4096 /mnt/db");
    let stacked = sh(&format!("unshare --mount sh -c '{stack}'"));
    let output = host.run("volume detach db", &[]);
    sh(&format!("losetup --detach {stacked}"));
    assert!(output.status.code() == Some(4) && stderr(&output).contains(&stacked), "{}", stderr(&output));
    eventually("the kernel frees the loop device", || host.run("volume detach db", &[]).status.success().then_some(()));
}

#[test]
fn a_volume_is_not_restored_under_a_silent_reader() {
    let Some(host) = Host::start(SMALL) else { return };
    host.expect(0, "volume create db --size 4MiB");
    host.expect(0, "snapshot create db@a");
    host.refuses(0, "volume attach db@a --driver fuse", "pflex volume clone db@a");
    host.attach("db --read-only");
    host.signal("sdc1", Signal::STOP);
    let output = host.run("snapshot restore db@a --yes", &[]);
    host.signal("sdc1", Signal::CONT);
    assert!(output.status.code() == Some(4) && stderr(&output).contains("unreachable sdc1"), "{}", stderr(&output));
}

#[test]
fn a_volume_of_another_cluster_is_not_detached() {
    let (Some(host), Some(other)) = (Host::start(SMALL), Host::start(SMALL)) else { return };
    host.expect(0, "volume create db --size 4MiB");
    let device = host.attach("db");
    let ours = host.at(8001);
    let theirs = other.at(8001);
    let id = format!("id:{}", host.json("volume show db -o json")["id"]);
    for name in ["db", &id] {
        host.refuses(0, &format!("volume detach {name} --force --mdm {theirs}"), "not attached");
    }
    other.kill("mdm1");
    host.refuses(6, &format!("volume detach db --mdm {theirs}"), "omit --context");
    assert!(device.exists());
    host.refuses(0, &format!("volume detach db --mdm {ours}"), "is detached");
}

#[test]
fn during_an_outage_a_variable_detaches_only_its_own_clusters_volume() {
    let (Some(host), Some(other)) = (Host::start(SMALL), Host::start(SMALL)) else { return };
    let device = host.attach("demo");
    let detaches = |variable: &str, value: String| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pflex"));
        command.args(["volume", "detach", "demo", "--force"]).env_clear().env(variable, value);
        command.env("HOME", host.dir().parent().unwrap()).env("PFLEX_ATTACH_ROOT", host.attach_root());
        let output = command.output().unwrap();
        assert_eq!(output.status.success(), !device.exists(), "{variable}: {}", stderr(&output));
        output.status.success()
    };
    other.kill("mdm1");
    assert!(!detaches("PFLEX_CONTEXT", "mistyped".to_owned()));
    assert!(!detaches("PFLEX_MDM", other.at(8001).to_string()));
    ["mdm1", "sdc1"].into_iter().for_each(|process| host.kill(process));
    assert!(detaches("PFLEX_MDM", host.at(8001).to_string()));
}

#[test]
fn no_activation_alone_changes_a_persistent_attachment() {
    let Some(host) = Host::start(SMALL) else { return };
    host.attach("demo --persistent");
    host.attach("demo --no-activation");
    let record = std::fs::read(host.attach_root().join("state/demo.json")).unwrap();
    let record: serde_json::Value = serde_json::from_slice(&record).unwrap();
    assert!(record["persistent"] == true && record["no_activation"] == true, "{record}");
}
