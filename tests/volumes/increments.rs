//! Snapshot diffs, and exports of one cluster that another one imports.

use std::{fs, process::Command};

use serde_json::{Value, json};

use crate::{
    kit::{
        Cluster,
        io::{BLOCK, MIB, block},
    },
    volumes::{attach, refused},
};

/// Creates snapshots of volume `v`: `v@a`; `v@b` with one block written and one trimmed; and `v@c` after a shrink and a
/// resize to 6 MiB.
fn with_history() -> Cluster {
    let cluster = Cluster::start();
    cluster.expect(0, "volume create v --size 8MiB");
    let mut disk = attach(&cluster, "v");
    disk.write(0, &(1..=600).flat_map(block).collect::<Vec<_>>(), false).unwrap();
    disk.write(5 * MIB, &block(700), false).unwrap();
    cluster.expect(0, "snapshot create v@a");
    disk.write(BLOCK, &block(701), false).unwrap();
    disk.trim(MIB, BLOCK as u32).unwrap();
    for words in [
        "snapshot create v@b",
        "volume resize v --size 4MiB --discard-data --yes",
        "volume resize v --size 6MiB",
        "snapshot create v@c",
    ] {
        cluster.expect(0, words);
    }
    cluster
}

fn content(cluster: &Cluster, name: &str) -> Vec<u8> {
    let size = cluster.json(&format!("volume show {name} -o json"))["size_bytes"].as_u64().unwrap();
    let mut data = vec![0; size as usize];
    attach(cluster, name).read(0, &mut data).unwrap();
    data
}

#[test]
fn a_diff_covers_writes_trims_and_shrinks() {
    let cluster = with_history();
    let extent = |offset: u64| json!({"offset_bytes": offset, "length_bytes": BLOCK});
    assert_eq!(cluster.json("snapshot diff v@a v@b -o json"), json!([extent(BLOCK), extent(MIB)]));
    assert_eq!(cluster.json("snapshot diff v@b v@c -o json"), json!([extent(5 * MIB)]));
    assert_eq!(cluster.json("snapshot show v@b -o json")["mapped_to"], json!([]));
    cluster.expect(0, "snapshot create demo@a");
    refused(&cluster, 4, "snapshot diff demo@a v@b", "share no data");

    attach(&cluster, "v@b");
    let uri = format!("nbd://{}/v@b", cluster.at(8005));
    let map =
        |context: &str| Command::new("nbdinfo").args(["--json", &format!("--map={context}"), &uri]).output().unwrap();
    let extents: Vec<Value> = serde_json::from_slice(&map("pflex:since:a").stdout).unwrap();
    let changed: Vec<_> =
        extents.iter().filter(|extent| extent["type"] == 1).map(|extent| extent["offset"].clone()).collect();
    assert_eq!(changed, [BLOCK, MIB]);
    assert!(!map("pflex:since:demo@a").status.success());
}

#[test]
fn another_cluster_imports_a_chain_whole_or_not_at_all() {
    let from = with_history();
    let to = Cluster::start();
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c, truncated] = ["a", "b", "c", "cut"].map(|name| dir.path().join(name).display().to_string());
    from.expect(0, &format!("volume export v@a {a}"));
    from.expect(0, &format!("volume export v@b {b} --since a"));
    fs::write(&c, from.run("volume export v@c --since v@b", &[]).stdout).unwrap();
    refused(&from, 4, &format!("volume export v@b {a}"), "exists");
    let difference = fs::read(&b).unwrap();
    assert!(difference.len() < 2 * BLOCK as usize);
    fs::write(&truncated, &difference[..difference.len() - 1]).unwrap();

    refused(&to, 4, &format!("volume import w {b}"), "does not have");
    refused(&to, 4, &format!("volume import w {a} {c}"), "not an incremental export based on v@a");
    refused(&to, 1, &format!("volume import w {a} {truncated}"), "the export is truncated");
    assert_eq!(to.expect(0, "volume list -o name") + &to.expect(0, "snapshot list -o name"), "demo\n");

    to.expect(0, &format!("volume import w {a} {b}"));
    to.expect(0, &format!("volume import x {c}"));
    for (original, copy) in [("v@a", "w@a"), ("v@b", "w"), ("v@c", "x")] {
        assert!(content(&from, original) == content(&to, copy), "{copy} differs from {original}");
    }
}
