//! `--dry-run` changes nothing, and ends with the same exit status as the real command.

use crate::{
    kit::{
        Cluster,
        io::{MIB, block},
        stderr,
    },
    volumes::attach,
};

/// Runs a command with `--dry-run`, and then with the flags in `real`. Both must exit with `status`.
#[track_caller]
fn run_dry_then_real(cluster: &Cluster, status: i32, words: &str, real: &str) {
    // Other objects need no check: the real command would fail if the dry run had removed them.
    let objects =
        || (cluster.expect(0, "snapshot list -o name"), cluster.json("volume show v -o json")["size_bytes"].take());
    let before = (status == 0).then(objects);
    let dry = cluster.run(words, &["--dry-run"]);
    assert!(dry.status.code() == Some(status) && !stderr(&dry).contains("warning"), "{words} --dry-run: {dry:?}");
    assert_eq!((status == 0).then(objects), before, "{words} --dry-run");
    cluster.expect(status, &format!("{words} {real}"));
}

#[test]
fn a_dry_run_ends_as_the_real_command_does() {
    let cluster = Cluster::start();
    for words in [
        "volume create v --size 8MiB",
        "volume create spare --size 8MiB",
        "snapshot create demo@safe --protect 1h",
        "snapshot create spare@old",
        "snapshot create spare@kept",
        "schedule create hourly --every 1h --keep 2",
        "domain create empty",
        "fault-set create rack --domain empty",
        "sdc add idle",
        "key create script --role monitor",
    ] {
        cluster.expect(0, words);
    }
    attach(&cluster, "v").write(6 * MIB, &block(1), false).unwrap();
    let config = cluster.dir().join("mdm1/config.toml").display().to_string();
    for (status, words) in [
        (4, "snapshot delete demo@safe"),
        (4, "snapshot restore demo@safe"),
        (4, "volume delete demo"),
        (4, "volume resize demo@safe --size 2GiB"),
        (4, "volume resize v --size 4MiB"),
        (4, "pool set-copies default 3"),
        (4, "pool delete default"),
        (4, "domain delete default"),
        (4, "sds remove sds1"),
        (4, "sdc remove sdc1"),
        (4, "device remove 1"),
        (4, "pg force-promote default.0 --copy sds1"),
        (4, "cluster remove-node 1"),
        (3, "cluster join-token delete 99"),
        (3, "cluster authority drop 99"),
        (4, &format!("cluster restore --from-servers --config {config}")),
        (0, "volume resize v --size 7MiB"),
        (0, "volume resize v --size 8MiB"),
        (0, "volume resize v --size 4MiB --discard-data"),
        (0, "snapshot restore spare@old"),
        (0, "snapshot delete spare@old"),
        (0, "volume delete spare"),
        (0, "snapshot restore spare@kept"),
        (0, "schedule set hourly --keep 3"),
        (0, "schedule delete hourly"),
        (0, "fault-set delete rack"),
        (0, "domain delete empty"),
        (0, "sdc remove idle"),
        (0, "key delete script"),
    ] {
        run_dry_then_real(&cluster, status, words, "--yes");
    }
    run_dry_then_real(&cluster, 4, "cluster end-recovery", "");
    // Adding MDM 2 must be refused: this address belongs to the existing MDM, which has another id.
    run_dry_then_real(&cluster, 4, &format!("cluster add-node 2 {}", cluster.at(8001)), "");
    run_dry_then_real(&cluster, 3, &format!("cluster replace-node 7 2 {}", cluster.at(8001)), "");
    run_dry_then_real(&cluster, 0, "pool rebalance default", "");

    // Even without a leader, an MDM's existing Raft store blocks a restore from a metadata backup.
    let backup = cluster.dir().join("backup").display().to_string();
    cluster.expect(0, &format!("cluster backup {backup}"));
    cluster.kill("mdm1");
    cluster.wait_until_dead("mdm1");
    for source in [backup.as_str(), "--from-servers"] {
        run_dry_then_real(&cluster, 4, &format!("cluster restore {source} --config {config}"), "--yes");
    }
}
