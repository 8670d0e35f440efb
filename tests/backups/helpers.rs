//! Commands and queries that the backup tests share.

use std::{io::Write as _, time::Duration};

use pflex_common::{
    map,
    mdm::MdmClient,
    net::{Endpoint, TlsContext},
    shutdown::Shutdown,
};
use pflex_proto::{internal_volume, pb::ComponentKind};
use serde_json::Value;

use crate::kit::{
    Cluster,
    io::{TIMEOUT, eventually},
    stderr,
};

/// Runs a `pflex backup` command that starts a job, and returns the job once it has succeeded.
pub(crate) fn run_job(cluster: &Cluster, words: &str) -> Value {
    let job = cluster.json(&format!("backup {words} --wait --timeout {}s -o json", TIMEOUT.as_secs()));
    assert_eq!(job["state"], "succeeded", "{job}");
    job
}

/// Makes a backup, and returns it as `backup show` prints it.
pub(crate) fn back_up(cluster: &Cluster, sources: &str, target: &str) -> Value {
    let job = run_job(cluster, &format!("create {sources} --target {target}"));
    cluster.json(&format!("backup show {} --target {target} -o json", text(&job, "backup")))
}

/// Runs a command that must fail, and returns its message.
pub(crate) fn failure(cluster: &Cluster, words: &str) -> String {
    let output = cluster.run(&format!("{words} --timeout {}s", TIMEOUT.as_secs()), &[]);
    assert!(!matches!(output.status.code(), Some(0 | 7) | None), "pflex {words}: {output:?}");
    println!("pflex {words}: {}", stderr(&output));
    stderr(&output)
}

pub(crate) fn text<'a>(row: &'a Value, key: &str) -> &'a str {
    row[key].as_str().unwrap_or_default()
}

/// Writes a key file whose key is `byte` repeated, and returns its path.
pub(crate) fn key_file(cluster: &Cluster, byte: u8) -> String {
    let mut file = tempfile::NamedTempFile::new_in(cluster.dir().parent().unwrap()).unwrap();
    file.write_all(format!("{byte:02x}").repeat(32).as_bytes()).unwrap();
    file.keep().unwrap().1.display().to_string()
}

/// Restarts `sdc1` with a file of keys for encrypted volumes.
pub(crate) fn give_volume_key(cluster: &Cluster, key_file: &str) {
    let config = cluster.dir().join("sdc1/config.toml");
    let with_key = format!("volume_key_file = {key_file:?}\n{}", std::fs::read_to_string(&config).unwrap());
    std::fs::write(&config, with_key).unwrap();
    cluster.kill("sdc1");
    cluster.wait_until_dead("sdc1");
    cluster.up(0);
}

/// Returns the name of each internal volume, and whether it is mapped. Only the cluster map shows them.
pub(crate) fn internal_volumes(cluster: &Cluster) -> Vec<(String, bool)> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mdm = Endpoint::new("127.0.0.1", cluster.at(8001).port());
        let client = MdmClient::new("test", vec![mdm], &TlsContext::plaintext());
        let mut watcher = map::watch(client, ComponentKind::Unspecified, 0, Shutdown::new());
        let map = tokio::time::timeout(TIMEOUT, watcher.wait_for(Option::is_some)).await.unwrap().unwrap();
        let internal = map.iter().flat_map(|map| map.volumes.values());
        let internal = internal.filter(|volume| internal_volume::is_internal(&volume.name));
        internal.map(|volume| (volume.name.clone(), !volume.mappings.is_empty())).collect()
    })
}

/// Waits until only `count` internal volumes are left, none of them mapped: the bases of the next backups.
pub(crate) fn wait_for_cleanup(cluster: &Cluster, count: usize) {
    let mut last = Vec::new();
    eventually("internal volumes are cleaned up", || {
        let left = internal_volumes(cluster);
        if left.len() == count && left.iter().all(|(_, is_mapped)| !is_mapped) {
            return Some(());
        }
        if left != last {
            println!("internal volumes: {left:?}");
        }
        last = left;
        std::thread::sleep(Duration::from_millis(200));
        None
    });
}
