//! A local cluster from an older build, whose directories are numbered from 0, can be started, grown, stopped and wiped
//! without mixing up its processes.

use std::path::Path;

use crate::kit::{Cluster, stderr};

/// Writes `cluster.toml` as an older build's `pflex up` left it before creating any daemon.
fn prepare(dir: &Path, port_offset: u16) {
    std::fs::create_dir_all(dir).expect("a directory");
    let text = format!(
        "format = 1\ncluster_id = \"0b7c2ad0-0000-4000-8000-000000000001\"\ncomplete = false\nmdm = 1\nsds = 2\nsdc = 1\n\
         port_offset = {port_offset}\ndevice_size_bytes = 1073741824\ndevices = 1\n\
         stores = [\"0b7c2ad0-0000-4000-8000-000000000002\"]\nmade = []\n"
    );
    std::fs::write(dir.join("cluster.toml"), text).expect("a file");
}

fn entries(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir)
        .expect("the directory exists")
        .map(|entry| entry.expect("the entry is readable").file_name());
    let mut names: Vec<_> = entries.map(|name| name.to_string_lossy().into_owned()).collect();
    names.sort_unstable();
    names
}

#[test]
fn a_cluster_with_directories_numbered_from_zero_still_works() {
    let cluster = Cluster::start_prepared("", prepare);
    let dir = cluster.dir();
    assert_eq!(entries(&dir), ["cluster.toml", "lock", "mdm0", "sdc0", "sds0", "sds1"]);
    let warning = format!("{0}/sds0 holds server sds1, {0}/sds1 holds sds2", dir.display());
    assert!(cluster.expect(0, "status").contains(&warning));

    // Messages name the process together with its directory: directory `sds1` holds server sds2.
    cluster.kill("sds1");
    let screen = cluster.expect(8, "status --check");
    assert!(screen.contains(": sds2: "), "{screen}");
    let output = cluster.up(0);
    assert!(stderr(&output).contains("starting sds2 (in sds1/)\n"), "{}", stderr(&output));
    assert!(stderr(&output).contains(&warning), "{}", stderr(&output));

    // An MDM configuration with the old key spellings still works.
    let config = dir.join("mdm0/config.toml");
    let text = std::fs::read_to_string(&config).expect("the configuration exists");
    let older = text.replace("\ndata_dir = ", "\ndir = ").replace("\npid_file = ", "\npid-file = ");
    assert!(older.contains("\ndir = ") && older.contains("\npid-file = "), "{text}");
    std::fs::write(&config, older).expect("the configuration is writable");
    cluster.kill("mdm0");
    let output = cluster.up(0);
    assert!(stderr(&output).contains("starting mdm1 (in mdm0/)\n"), "{}", stderr(&output));

    // Servers added to an older build's local cluster get directories that continue its numbering from 0.
    let grown = cluster.run("up --sds 3 --dir", &[&dir.display().to_string()]);
    assert_eq!(grown.status.code(), Some(0), "{}", stderr(&grown));
    assert!(stderr(&grown).contains("starting sds3 (in sds2/)\n"), "{}", stderr(&grown));
    assert_eq!(cluster.expect(0, "sds list -o name"), "sds1\nsds2\nsds3\n");
    let cluster_file = std::fs::read_to_string(dir.join("cluster.toml")).expect("cluster.toml exists");
    assert!(cluster_file.starts_with("format = 1\n"), "the older build could not read this format: {cluster_file}");

    let output = cluster.run("down --wipe --yes --dir", &[&dir.display().to_string()]);
    assert!(stderr(&output).contains("sds2 (in sds1/) stopped\n"), "{}", stderr(&output));
    assert!(!dir.exists(), "the wipe leaves no files");
}
