//! Two clusters on one host: each has its own context, and commands go to the one started last unless another is
//! selected. One of them also serves the checks of label selectors and of deleting several volumes.

use std::{
    io::Write as _,
    process::{Command, Stdio},
};

use pflex_testing::Ports;

use crate::kit::{Cluster, stderr};

const SMALL: &str = "--mdm 1 --sds 1 --sdc 0";

/// A second cluster of the same user, in the default directory of `pflex up`.
struct DefaultCluster<'a> {
    other: &'a Cluster,
    _ports: Ports,
}

impl Drop for DefaultCluster<'_> {
    fn drop(&mut self) {
        self.other.run("down --wipe --yes --timeout 1ms", &[]);
    }
}

impl<'a> DefaultCluster<'a> {
    fn start(other: &'a Cluster) -> Self {
        let ports = Ports::for_cluster();
        let output = other.run(&format!("up {SMALL} --device-size 1GiB --port-offset {}", ports.base()), &[]);
        assert_eq!(output.status.code(), Some(0), "up: {}", stderr(&output));
        assert!(stderr(&output).contains("the current context is now local (was /"), "{}", stderr(&output));
        Self { other, _ports: ports }
    }
}

#[test]
fn each_cluster_of_a_host_has_its_context_and_the_current_one_changes_only_on_request() {
    let other = Cluster::start_with(SMALL);
    let path = other.dir().canonicalize().expect("the cluster's directory exists").display().to_string();
    let volumes = |context: &str| other.expect(0, &format!("volume list -o name --context {context}"));
    let create_volume = |name: &str| other.expect(0, &format!("volume create {name} --size 4MiB"));

    // The only cluster on a host is also reachable as context `local`, the only name that older builds had.
    create_volume("of-other");
    assert_eq!((volumes(&path), volumes("local")), ("demo\nof-other\n".into(), "demo\nof-other\n".into()));

    let first = DefaultCluster::start(&other);
    create_volume("of-first");
    assert_eq!((volumes(&path), volumes("local")), ("demo\nof-other\n".into(), "demo\nof-first\n".into()));

    // The cluster is already running, so `pflex up` only makes it the default target of commands.
    let output = other.run("up -o json --dir", &[&path]);
    let row: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(row["context"], path.as_str(), "{}", stderr(&output));
    assert_eq!(other.expect(0, "volume list -o name"), "demo\nof-other\n");
    assert_eq!(volumes("local"), "demo\nof-first\n");

    other.expect(0, "context use local");
    assert_eq!(other.expect(0, "volume list -o name"), "demo\nof-first\n");
    other.expect(0, &format!("context use {path}"));
    check_label_selectors(&other);
    check_deletion_of_several_volumes(&other);

    // A stopped cluster stays the current context, so that commands meant for it never reach another cluster.
    let output = other.run("down --dir", &[&path]);
    assert!(stderr(&output).contains(&format!("restart it with `pflex up --dir {path}`")), "{}", stderr(&output));
    let output = other.run("volume list --timeout 1s", &[]);
    assert_eq!(output.status.code(), Some(6), "{}", stderr(&output));
    assert!(stderr(&output).contains(&format!("current context is {path}; others for --context: local")));

    // Wiping a cluster removes it from the context file, and the next command's error names the remaining cluster.
    other.expect(0, &format!("down --wipe --yes --dir {path}"));
    let output = other.run("volume list", &[]);
    assert_eq!(output.status.code(), Some(2));
    assert!(stderr(&output).contains("--context (one of local) or --mdm"), "{}", stderr(&output));
    assert_eq!(volumes("local"), "demo\nof-first\n");
    drop(first);
}

/// Leaves the volumes `a`, `b` and `c`, a snapshot of `c`, and the client `client`.
fn check_label_selectors(cluster: &Cluster) {
    for words in [
        "volume create a --size 4MiB",
        "volume create b --size 4MiB",
        "volume create c --size 4MiB",
        "snapshot create c@kept",
        "fault-set create rack --domain default",
        "schedule create hourly --every 1h --keep 2",
        "sdc add client",
        "label set volume a team=x tier=gold",
        "label set volume b team=x",
    ] {
        cluster.expect(0, words);
    }
    let list = |noun: &str, selector: &str| cluster.expect(0, &format!("{noun} ls -o name -l {selector}"));
    assert_eq!(list("volume", "team=x"), "a\nb\n");
    assert_eq!(list("volume", "team,tier!=gold"), "b\n");
    assert_eq!(list("volume", "team -l tier"), "a\n");
    for noun in ["domain", "pool", "fault-set", "sds", "device", "sdc", "schedule", "snapshot"] {
        assert_eq!(list(noun, "site"), "", "{noun}");
        let all = list(noun, "!site");
        let name = all.lines().next().unwrap_or_else(|| panic!("no {noun} is listed"));
        cluster.expect(0, &format!("label set {} {name} site=1", noun.replace("snapshot", "volume")));
        assert_eq!(list(noun, "site=1"), format!("{name}\n"), "{noun}");
    }
}

fn check_deletion_of_several_volumes(cluster: &Cluster) {
    let left = || cluster.expect(0, "volume ls -o name -l team");
    cluster.expect(3, "volume rm a nowhere b --yes");
    cluster.expect(2, "volume rm a b");
    cluster.expect(0, "volume rm a b --dry-run");
    assert_eq!(cluster.run("volume rm --yes a", &[""]).status.code(), Some(3));
    assert_eq!(left(), "a\nb\n");

    cluster.expect(0, "volume map c client");
    let output = cluster.run("volume rm a c b a --yes", &[]);
    assert_eq!(output.status.code(), Some(4), "{}", stderr(&output));
    assert!(stderr(&output).contains("mapped to client client"), "{}", stderr(&output));
    assert!(stderr(&output).ends_with("deletion failed for 1 of 3 volumes: c\n"), "{}", stderr(&output));
    assert_eq!(left(), "");
}

#[test]
fn the_first_change_in_a_new_cluster_on_the_same_ports_works() {
    let cluster = Cluster::start_with("--mdm 3 --sds 1 --sdc 0");
    // These commands make the command line cache the cluster's id, its MDM addresses and a login.
    cluster.expect(0, "status");
    for words in ["user create alice --role admin", "login alice"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pflex"));
        command.args(words.split(' ')).arg("--password-stdin").stdin(Stdio::piped()).stdout(Stdio::null());
        let mut child = command.env_clear().env("HOME", cluster.dir().join("..")).spawn().expect("the binary runs");
        writeln!(child.stdin.take().expect("stdin is piped"), "correct horse battery")
            .expect("the command reads the password");
        assert!(child.wait().expect("the command exits").success(), "{words}");
    }
    let dir = cluster.dir().display().to_string();
    let offset = cluster.at(0).port();
    cluster.expect(0, &format!("down --wipe --yes --dir {dir}"));
    cluster.expect(0, &format!("up --no-mgmt {SMALL} --device-size 1GiB --port-offset {offset} --dir {dir}"));
    cluster.expect(0, "pool create first --domain default");
}
