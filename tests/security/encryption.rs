//! Encrypted volumes: clients with the key read what was written, and disks and servers never hold the plaintext.

use std::{
    fs,
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
};

use pflex_jepsen::nbd::{NbdClient, NbdError};

use crate::kit::{
    Cluster, byte_search,
    io::{BLOCK, TIMEOUT, disk_of, eventually, wait_for_json},
    stderr,
};

/// The plaintext to search for on the disks; long enough not to appear there by chance.
const SECRET: &[u8] = b"the salaries of everybody in the company, 2026";

fn text() -> Vec<u8> {
    SECRET.iter().copied().cycle().take(BLOCK as usize).collect()
}

#[test]
fn data_of_an_encrypted_volume_is_on_no_disk_and_only_clients_with_the_key_read_it() {
    let cluster = Cluster::start();
    let key = cluster.dir().join("volumes.key");
    let write_key = |digits: &str| {
        let mut file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&key).unwrap();
        std::io::Write::write_all(&mut file, digits.repeat(32).as_bytes()).unwrap();
    };
    write_key("5a");
    let create = format!("volume create payroll --size 64MiB --key-file {}", key.display());
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
    assert!(
        stderr(&cluster.run(&create, &[])).contains("chmod 600"),
        "a key file that other users can read is refused"
    );
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    cluster.expect(0, &create);
    assert_eq!(cluster.json("volume show payroll -o json")["encrypted"], true);
    cluster.expect(0, "volume map payroll sdc1");

    // Without the key, the storage client refuses the encrypted volume but still serves the others.
    let is_refused = || matches!(NbdClient::open(cluster.at(8005), "payroll", TIMEOUT), Err(NbdError::Refused { .. }));
    assert!(is_refused(), "the volume is refused without its key");
    drop(disk_of(&cluster, "demo"));

    let config = cluster.dir().join("sdc1/config.toml");
    let with_key = format!("volume_key_file = \"{}\"\n{}", key.display(), fs::read_to_string(&config).unwrap());
    fs::write(&config, with_key).unwrap();
    let restart = || {
        cluster.kill("sdc1");
        cluster.up(0);
    };
    restart();
    let mut disk = disk_of(&cluster, "payroll");
    disk.write(8 * BLOCK, &text(), true).unwrap();
    disk_of(&cluster, "demo")
        .write(0, &[b"plain as day, ".repeat(300)[..BLOCK as usize].to_vec()].concat(), true)
        .unwrap();
    drop(disk);
    restart();
    let mut read = vec![1; 2 * BLOCK as usize];
    disk_of(&cluster, "payroll").read(8 * BLOCK, &mut read).unwrap();
    assert!(read[..BLOCK as usize] == text(), "the data reads back after a client restart");
    assert!(read[BLOCK as usize..].iter().all(|byte| *byte == 0), "unwritten blocks read as zeros");

    let dir = cluster.dir();
    eventually("positive control: the search finds unencrypted data on the disks", || {
        ["sds1", "sds2"]
            .iter()
            .any(|sds| byte_search::in_files(&dir.join(sds), &[b"plain as day".to_vec()]))
            .then_some(())
    });
    // A stolen data disk has the catalog, and with it the volume's wrapped key, but not the key that opens that.
    eventually("the catalog", || byte_search::in_files(&dir.join("sds1"), &[b"payroll".to_vec()]).then_some(()));
    assert!(!byte_search::in_files(&dir.join("sds1"), &byte_search::encodings(&[0x5a; 32])));
    for process in ["mdm1", "sds1", "sds2", "sdc1"] {
        assert!(
            !byte_search::in_files(&dir.join(process), &[SECRET.to_vec()]),
            "the files of {process} contain the plaintext"
        );
    }

    write_key("a5");
    cluster.kill("sdc1");
    cluster.wait_until_dead("sdc1");
    // Not by `pflex up`, which waits for a healthy cluster.
    let _client = cluster.start_daemon("sdc1");
    eventually("a wrong key does not open the volume", || is_refused().then_some(()));
    drop(disk_of(&cluster, "demo"));
}

/// Writes a key file in the cluster's directory with one key for each digit, and returns its path.
fn key_file(cluster: &Cluster, name: &str, digits: &str) -> String {
    let mut file = tempfile::NamedTempFile::new_in(cluster.dir()).unwrap();
    for digit in digits.chars() {
        std::io::Write::write_all(&mut file, format!("{}\n", digit.to_string().repeat(64)).as_bytes()).unwrap();
    }
    let path = cluster.dir().join(name);
    file.persist(&path).unwrap();
    path.display().to_string()
}

/// Starts a test cluster whose storage client has the volume encryption key `a` in the file `client.key`.
fn with_client_key() -> Cluster {
    let cluster = Cluster::start();
    let key = key_file(&cluster, "client.key", "a");
    let config = cluster.dir().join("sdc1/config.toml");
    fs::write(&config, format!("volume_key_file = {key:?}\n{}", fs::read_to_string(&config).unwrap())).unwrap();
    cluster.kill("sdc1");
    cluster.up(0);
    cluster
}

#[track_caller]
fn refused(cluster: &Cluster, words: &str, why: &str) {
    let output = cluster.run(words, &[]);
    assert!(output.status.code() == Some(4) && stderr(&output).contains(why), "pflex {words}: {output:?}");
}

#[test]
fn a_wrong_key_is_named_until_the_client_gets_the_right_one() {
    let cluster = with_client_key();
    let create = |key: String| format!("volume create payroll --size 4MiB --if-not-exists --key-file {key}");
    cluster.expect(0, &create(key_file(&cluster, "b.key", "b")));
    refused(&cluster, &create(key_file(&cluster, "c.key", "c")), "another key");
    refused(&cluster, "volume map payroll sdc1 --wait --timeout 2m", "another key");
    let is_named = |json: &serde_json::Value| json.to_string().contains("cannot open volume payroll: the volume's key");
    wait_for_json(&cluster, "status", is_named);
    cluster.expect(8, "status --check");
    wait_for_json(&cluster, "why volume payroll", is_named);
    wait_for_json(&cluster, "why sdc sdc1", is_named);

    key_file(&cluster, "client.key", "ab");
    cluster.expect(0, "volume map payroll sdc1 --wait --timeout 2m");
    wait_for_json(&cluster, "status", |json| !is_named(json));
}

#[test]
fn after_a_rotation_the_new_key_alone_opens_volumes_snapshots_and_clones() {
    let cluster = with_client_key();
    let old = key_file(&cluster, "a.key", "a");
    let new = key_file(&cluster, "b.key", "b");
    for name in ["payroll", "other"] {
        cluster.expect(0, &format!("volume create {name} --size 4MiB --key-file {old}"));
    }
    cluster.expect(0, "volume map payroll sdc1 --wait --timeout 2m");
    let mut open = disk_of(&cluster, "payroll");
    open.write(0, &text(), true).unwrap();
    for words in [
        "snapshot create payroll@a",
        "volume clone payroll@a copy",
        "volume flatten copy --wait",
        "snapshot create other@kept --protect 1h",
    ] {
        cluster.expect(0, words);
    }
    let rotate = |which: &str| format!("volume rotate-key {which} --key-file {new} --old-key-file {old}");
    refused(&cluster, &format!("volume rotate-key payroll --key-file {new}"), "none of the given keys");
    refused(&cluster, &rotate("demo"), "not encrypted");
    refused(&cluster, &rotate("payroll"), "not reported by client sdc1");

    key_file(&cluster, "client.key", "ba");
    let dry_run = rotate("payroll --dry-run");
    wait_for_json(&cluster, &dry_run, |rows| {
        rows.as_array().is_some_and(|rows| !rows.is_empty() && rows.iter().all(|row| row["key"] == "old"))
    });
    let rotated = cluster.json(&rotate("payroll -o json"));
    let rotated: Vec<_> = rotated.as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap()).collect();
    assert_eq!(rotated, ["new"; 3]);
    open.write(BLOCK, &text(), true).unwrap();
    // Rotate the keys of the remaining volumes, as after an interrupted rotation.
    refused(&cluster, &rotate("--all"), "the old key still wraps other@kept");

    key_file(&cluster, "client.key", "b");
    for process in ["mdm1", "sdc1"] {
        cluster.kill(process);
    }
    cluster.up(0);
    for (name, offset) in [("payroll", 0), ("payroll", BLOCK), ("payroll@a", 0), ("copy", 0)] {
        cluster.expect(0, &format!("volume map {name} sdc1 --wait --timeout 2m"));
        let mut read = vec![0; BLOCK as usize];
        disk_of(&cluster, name).read(offset, &mut read).unwrap();
        assert!(read == text(), "{name}");
    }
    cluster.expect(0, "volume map other sdc1 --wait --timeout 2m");
    refused(&cluster, "volume map other@kept sdc1 --wait --timeout 2m", "another key");
}
