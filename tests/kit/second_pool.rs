//! A second pool for a test cluster, to move volumes to.

use super::{
    Cluster, Daemon,
    io::{number, wait_for_json},
};

/// Creates the single-replica pool `other` on a new server `sds3`.
pub(crate) fn add_pool(cluster: &Cluster, policy: &str, device_bytes: u64) -> Daemon {
    cluster.expect(0, &format!("pool create other --domain default --copies 1 --pgs 16 --write-policy {policy}"));
    cluster.expect(0, "sds add sds3 --domain default");
    let dir = cluster.dir();
    let mut text = std::fs::read_to_string(dir.join("sds2/config.toml"))
        .expect("`up` wrote the configuration")
        .replace("sds2", "sds3");
    for port in [9_701, 9_101, 9_201] {
        text = text.replace(&cluster.at(port).to_string(), &cluster.at(port + 1).to_string());
    }
    let mut config: toml::Table = text.parse().expect("TOML");
    let device = config["device"][0].as_table_mut().expect("the configuration lists a device");
    device.insert("pool".into(), "other".into());
    device.insert("size_bytes".into(), i64::try_from(device_bytes).expect("small").into());
    std::fs::create_dir_all(dir.join("sds3")).expect("a directory");
    std::fs::write(dir.join("sds3/config.toml"), config.to_string()).expect("a file");
    let server = cluster.start_daemon("sds3");
    wait_for_json(cluster, "sds show sds3", |row| number(row, "pgs_primary") == 16);
    server
}
