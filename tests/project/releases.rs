//! Data written by a released build opens intact in this one. `tests/released/` has a small stopped cluster for each
//! build with a different format, named after its commit.

use std::{
    fs,
    net::SocketAddr,
    path::Path,
    process::{Command, Output},
    time::Duration,
};

use pflex_jepsen::nbd::NbdClient;
use serde_json::{Value, json};

use crate::kit::io::{eventually, has_finding};

/// The directory in which `scripts/test/released-sample.sh` created the sample clusters of earlier releases.
const MADE_IN: &str = "/tmp/released";
const MIB: usize = 1 << 20;

fn unpack(sample: &str, into: &Path) {
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(sample);
    let unpacked = Command::new("tar").arg("-xzf").arg(sample).arg("-C").arg(into).status().unwrap();
    assert!(unpacked.success());
    // The sample cluster's configurations contain absolute paths, which must point to the new directory.
    for entry in fs::read_dir(into).unwrap() {
        let config = entry.unwrap().path().join("config.toml");
        if let Ok(text) = fs::read_to_string(&config) {
            fs::write(config, text.replace(MADE_IN, into.to_str().unwrap())).unwrap();
        }
    }
}

#[test]
fn upgrades_from_the_first_release() {
    check_upgrade("15f8ebe", 4_351, "", "0.1.0");
}

#[test]
fn upgrades_from_the_first_build_with_users() {
    check_upgrade("c8eaa07", 4_321, "ada\n", "0.1.0");
}

#[test]
fn upgrades_from_the_last_build_without_snapshots() {
    check_upgrade("5d8332d", 4_381, "ada\n", "0.1.0");
}

#[test]
fn upgrades_from_the_first_release_with_snapshots() {
    check_upgrade("bdfb0c3", 4_291, "ada\n", "0.2.0");
}

#[test]
fn upgrades_from_the_last_release_without_a_chunk_index() {
    check_upgrade("3dc1708", 4_261, "ada\n", "0.3.0");
}

#[test]
fn upgrades_from_the_last_release_without_self_contained_devices() {
    check_upgrade("b1f8cd7", 4_231, "ada\n", "0.4.0");
}

#[test]
fn upgrades_from_the_last_release_without_projects() {
    check_upgrade("506f2963", 4_171, "ada\n", "0.5.0");
}

#[test]
fn upgrades_from_the_last_release() {
    check_upgrade("c3f46c6a", 4_111, "ada\n", "0.6.0");
}

#[test]
fn opens_the_first_coded_pool() {
    check_coded_pool("2ac8a6f3", 4_201);
}

#[test]
fn opens_a_coded_pool_of_the_first_release_with_them() {
    check_coded_pool("506f2963", 4_141);
}

#[test]
fn opens_a_coded_pool_of_the_last_release() {
    check_coded_pool("c3f46c6a", 4_081);
}

/// Superblock 4, and the rows of coded blocks and of shards. `scripts/test/released-coded-sample.sh` wrote them.
fn check_coded_pool(commit: &str, port_offset: u16) {
    let sample = Sample { home: tempfile::tempdir().unwrap(), dir: tempfile::tempdir().unwrap() };
    unpack(&format!("{commit}-coded.tar.gz"), sample.dir.path());
    let mut in_snapshot = [0x41, 0x51, 0x42, 0x52, 0x43, 0x53, 0].map(|byte| vec![byte; MIB / 2]).concat();
    in_snapshot[2 * MIB..][..4096].fill(0x61);
    let mut written = in_snapshot.clone();
    written[MIB..2 * MIB].fill(0x62);
    written[..4096].fill(0x63);
    let compare = || {
        for (export, expected) in [("demo", &written), ("demo@released", &in_snapshot)] {
            let address = SocketAddr::from(([127, 0, 0, 1], 8_005 + port_offset));
            let mut read = vec![0; expected.len()];
            NbdClient::open(address, export, Duration::from_secs(60)).unwrap().read(0, &mut read).unwrap();
            assert!(read == *expected, "{export} does not read back");
        }
    };
    sample.expect(0, "up --no-mgmt --dir DIR");
    compare();
    // The scrub compares every shard, parity too, with its stored digest.
    let scrubbed = sample.expect(0, "pool scrub default --wait --timeout 2m -o json");
    let pool: serde_json::Value = serde_json::from_str(&scrubbed).unwrap();
    assert!(pool["erasure"] == "2+1" && pool["scrub_bad_blocks"] == 0 && pool["scrub_mismatches"] == 0, "{pool}");

    let pid = fs::read_to_string(sample.dir.path().join("sds1/pid")).unwrap().trim().parse().unwrap();
    rustix::process::kill_process(rustix::process::Pid::from_raw(pid).unwrap(), rustix::process::Signal::KILL).unwrap();
    compare();
}

/// `scripts/test/released-damaged-sample.sh` says how the replicas differ.
#[test]
fn replicas_that_the_last_release_left_different_are_kept_read_and_chosen() {
    let sample = Sample { home: tempfile::tempdir().unwrap(), dir: tempfile::tempdir().unwrap() };
    unpack("c3f46c6a-damaged.tar.gz", sample.dir.path());
    let json = |words: &str| serde_json::from_str::<Value>(&sample.expect(0, &format!("{words} -o json"))).unwrap();
    // The first byte of the block that differs, in each chunk.
    let image = |volume: &str, server: &str| {
        sample.expect(0, &format!("volume export {volume} DIR/image --replicas-of {server}"));
        let path = sample.dir.path().join("image");
        let image = fs::read(&path).unwrap();
        fs::remove_file(path).unwrap();
        Vec::from_iter(image.chunks(MIB).take(16).map(|chunk| chunk[4096]))
    };
    sample.expect(0, "up --no-mgmt --dir DIR");
    eventually("the replicas are compared", || {
        (!has_finding(&json("status"), "replicas-unverified") && has_finding(&json("status"), "replicas-differ"))
            .then_some(())
    });
    sample.expect(0, "down --dir DIR");
    sample.expect(0, "up --no-mgmt --dir DIR");
    let status = sample.expect(0, "status");
    assert!(status.contains("volume demo: its replicas on sds1, sds2 differ in 16 of its chunks"), "{status}");
    let differences = json("volume differences demo");
    assert_eq!(differences[1]["ranges"], json!([{"offset": MIB + 4096, "length": 4096}]));
    sample.expect(4, "pool set-copies default 1 --yes");
    assert_eq!(image("demo", "sds1"), [1; 16]);
    assert_eq!(image("demo@damaged", "sds2"), [2; 16]);

    // So the first choice is for the primaries, and the second for the secondaries.
    sample.expect(0, "sds maintenance enter sds1");
    eventually("sds2 has all primaries", || {
        let chunks = json("volume chunks demo --count 16");
        chunks.as_array().unwrap().iter().all(|chunk| chunk["primary"] == "sds2/2").then_some(())
    });
    sample.expect(2, "volume keep-replicas demo sds2");
    sample.expect(0, "volume keep-replicas demo sds2 --length 8MiB --yes --wait");
    assert_eq!(json("volume differences").as_array().unwrap().len(), 8);
    sample.expect(0, "volume keep-replicas demo sds1 --yes --wait");
    assert!(!has_finding(&json("status"), "replicas-differ"));
    for (volume, server) in [("demo", "sds1"), ("demo", "sds2"), ("demo@damaged", "sds1")] {
        assert_eq!(image(volume, server), [[2; 8], [1; 8]].concat(), "{volume} on {server}");
    }
    sample.expect(0, "snapshot create demo@repaired");
    sample.expect(4, "volume export demo@repaired DIR/changes --since damaged");
    assert!(sample.expect(0, "event list").contains("the replicas of server sds2 overwrite the others for 8"));
}

struct Sample {
    home: tempfile::TempDir,
    dir: tempfile::TempDir,
}

impl Sample {
    fn run(&self, words: &str) -> Output {
        let words = words.replace("DIR", self.dir.path().to_str().unwrap());
        let mut command = Command::new(env!("CARGO_BIN_EXE_pflex"));
        command.args(words.split(' ')).env_clear().env("HOME", self.home.path()).output().unwrap()
    }

    fn expect(&self, status: i32, words: &str) -> String {
        let output = self.run(words);
        assert_eq!(output.status.code(), Some(status), "{words}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }
}

impl Drop for Sample {
    fn drop(&mut self) {
        self.run("down --timeout 1ms --dir DIR");
    }
}

/// Starts a cluster written by an earlier release, and checks that it has all its data, upgrades to the current
/// formats, survives a restart, and needs no `sds_local.db` once its devices are converted. Its port offset is below
/// those of the other tests.
fn check_upgrade(commit: &str, port_offset: u16, users: &str, release: &str) {
    let sample = Sample { home: tempfile::tempdir().unwrap(), dir: tempfile::tempdir().unwrap() };
    unpack(&format!("{commit}.tar.gz"), sample.dir.path());
    let start_and_compare = |export: &str, written: &[u8]| {
        sample.expect(0, "up --no-mgmt --dir DIR");
        let address = SocketAddr::from(([127, 0, 0, 1], 8_005 + port_offset));
        let mut disk = NbdClient::open(address, export, Duration::from_secs(60)).unwrap();
        let mut read = vec![0; written.len()];
        disk.read(0, &mut read).unwrap();
        assert!(read == written, "the sample's data does not read back");
        assert_eq!(sample.expect(0, "user list -o name"), users);
        disk
    };
    let mut written = vec![0; 5 * MIB];
    written[MIB..4 * MIB].fill(0x42);
    written[2 * MIB..2 * MIB + 4096].fill(0x43);
    if release != "0.1.0" {
        start_and_compare("demo@released", &written);
        written[3 * MIB..3 * MIB + 4096].fill(0x45);
    }
    let mut disk = start_and_compare("demo", &written);
    eventually("content checks begin, which rules out a downgrade", || {
        let checks = sample.run(&format!("cluster upgrade-check --to {release}")).stdout;
        String::from_utf8_lossy(&checks).contains("block checksums that it cannot read").then_some(())
    });
    sample.expect(0, "cluster upgrade-check --wait");

    sample.expect(0, "snapshot create demo@upgraded");
    sample.expect(0, "volume map demo@upgraded sdc1");
    let in_snapshot = written.clone();
    written[MIB..MIB + 4096].fill(0x44);
    disk.write(MIB as u64, &[0x44; 4096], true).unwrap();
    sample.expect(0, "down --dir DIR");
    start_and_compare("demo", &written);
    start_and_compare("demo@upgraded", &in_snapshot);
    assert!(sample.expect(4, "cluster upgrade-check --to 0.1.0").contains("features of format 12"));
    assert!(sample.dir.path().join("sds1/data/catalog").exists(), "the upgrade writes the catalog");
    for store in ["mdm1/data/raft.db", "mdm1/data/state-0000000001", "sds1/data/sds_local.db"] {
        // The first release numbered the daemons' directories from 0, so try both names.
        let candidates = [store.to_owned(), store.replacen('1', "0", 1)].map(|store| sample.dir.path().join(store));
        assert_uncompressed(candidates.iter().find(|store| store.exists()).unwrap());
    }

    // A device is refused until its server has reported to the restarted MDM.
    eventually("the devices can be converted", || {
        sample.run("device convert --all --dry-run").status.success().then_some(())
    });
    sample.expect(0, "device convert --all --yes --wait");
    assert!(sample.expect(4, "cluster upgrade-check --to 0.4.0").contains("cannot open self-contained devices"));
    sample.expect(0, "down --dir DIR");
    let databases =
        fs::read_dir(sample.dir.path()).unwrap().map(|entry| entry.unwrap().path().join("data/sds_local.db"));
    assert!(databases.filter(|database| fs::remove_dir_all(database).is_ok()).count() > 0);
    start_and_compare("demo", &written);
    start_and_compare("demo@upgraded", &in_snapshot);
    assert!(!sample.expect(0, "event list").contains("refused"), "every device opens with its data");
}

/// Asserts that an MDM store is not compressed: some builds of 0.1.0 could not read it, which would prevent a
/// downgrade.
fn assert_uncompressed(store: &Path) {
    let names = fs::read_dir(store).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let options = fs::read_to_string(store.join(names.filter(|name| name.starts_with("OPTIONS-")).max().unwrap()));
    let options = options.unwrap();
    let tables: Vec<_> =
        options.split("[CFOptions ").skip(1).filter(|table| !table.starts_with("\"default\"")).collect();
    assert!(!tables.is_empty(), "{} has no column family", store.display());
    for table in tables {
        assert!(table.contains(" compression=kNoCompression"), "{} compresses", store.display());
    }
}
