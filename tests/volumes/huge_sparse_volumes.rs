//! Operations on nearly empty volumes that are larger than a page of the ranged query.

use std::process::Command;

use serde_json::{Value, json};

use crate::{
    kit::{
        Cluster,
        io::{BLOCK, block},
    },
    volumes::attach,
};

const TIB: u64 = 1 << 40;

/// Returns the offsets and lengths of the data extents of a volume, by NBD block status.
pub(crate) fn data_extents(cluster: &Cluster, name: &str) -> Vec<(u64, u64)> {
    attach(cluster, name);
    let uri = format!("nbd://{}/{name}", cluster.at(8005));
    let map = Command::new("nbdinfo").args(["--json", "--map", &uri]).output().unwrap();
    let extents: Vec<Value> = serde_json::from_slice(&map.stdout).unwrap();
    let data = extents.iter().filter(|extent| extent["type"] == 0);
    data.map(|extent| (extent["offset"].as_u64().unwrap(), extent["length"].as_u64().unwrap())).collect()
}

#[test]
fn differences_exports_and_imports_cost_by_the_data_in_both_token_modes() {
    let cluster = Cluster::start_with("--device-size 2TiB");
    let dir = tempfile::tempdir().unwrap();
    for mode in ["lease", "per-io"] {
        cluster.expect(0, &format!("volume create {mode} --size 3TiB --token-mode {mode}"));
        let mut disk = attach(&cluster, mode);
        let last = 3 * TIB - BLOCK;
        for offset in [0, TIB, last] {
            disk.write(offset, &block(1), false).unwrap();
        }
        cluster.expect(0, &format!("snapshot create {mode}@a"));
        disk.trim(TIB, BLOCK as u32).unwrap();
        disk.write(2 * TIB, &block(2), false).unwrap();
        cluster.expect(0, &format!("snapshot create {mode}@b"));

        let changed = [TIB, 2 * TIB].map(|offset| json!({"offset_bytes": offset, "length_bytes": BLOCK}));
        assert_eq!(cluster.json(&format!("snapshot diff {mode}@a {mode}@b -o json")), json!(changed));
        let [a, b] = ["a", "b"].map(|name| dir.path().join(format!("{mode}-{name}")).display().to_string());
        cluster.expect(0, &format!("volume export {mode}@a {a}"));
        cluster.expect(0, &format!("volume export {mode}@b {b} --since a"));
        cluster.expect(0, &format!("volume import {mode}-copy {a} {b}"));
        let copy = format!("{mode}-copy");
        assert_eq!(data_extents(&cluster, &copy), [0, 2 * TIB, last].map(|offset| (offset, BLOCK)));
    }
}
