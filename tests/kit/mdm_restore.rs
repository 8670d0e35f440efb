//! The backup and restore of a test cluster's only MDM.

use super::{Cluster, Daemon, io::wait_for_json};

pub(crate) fn back_up(cluster: &Cluster) -> String {
    let backup = cluster.dir().join("backup").display().to_string();
    cluster.expect(0, &format!("cluster backup {backup}"));
    backup
}

/// Removes the only MDM's Raft store, and restores it from a metadata backup.
pub(crate) fn restore(cluster: &Cluster, backup: &str) -> Daemon {
    restore_by(cluster, backup, |words| drop(cluster.expect(0, words)))
}

/// Like [`restore`], but `run` executes the command, for example with another release.
pub(crate) fn restore_by(cluster: &Cluster, backup: &str, run: impl FnOnce(&str)) -> Daemon {
    cluster.kill("mdm1");
    cluster.wait_until_dead("mdm1");
    std::fs::rename(cluster.dir().join("mdm1/data"), cluster.dir().join("mdm1/lost")).expect("the store is not in use");
    let config = cluster.dir().join("mdm1/config.toml").display().to_string();
    run(&format!("cluster restore {backup} --config {config} --yes"));
    let mdm = cluster.start_daemon("mdm1");
    wait_for_json(cluster, "cluster status", |status| status["recovering"] == true);
    mdm
}

pub(crate) fn end_recovery(cluster: &Cluster) {
    wait_for_json(cluster, "cluster status", |status| status["awaited_sds"].as_array().is_some_and(Vec::is_empty));
    cluster.expect(0, "cluster end-recovery");
}
