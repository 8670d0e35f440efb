//! The content that a volume should have, kept beside the real one.

use pflex_jepsen::nbd::NbdClient;
use pflex_testing::blocks;

use super::{
    Cluster,
    io::{MIB, disk_of, eventually},
};

/// A volume that is mapped to `sdc1`, and its expected content. A clone is the expectation for a backup or a snapshot.
#[derive(Clone)]
pub(crate) struct Model {
    pub(crate) name: &'static str,
    pub(crate) content: Vec<u8>,
}

impl Model {
    pub(crate) fn create(cluster: &Cluster, name: &'static str, size: u64, flags: &str) -> Self {
        cluster.expect(0, &format!("volume create {name} --size {size}B {flags}"));
        cluster.expect(0, &format!("volume map {name} sdc1 --wait"));
        Self { name, content: vec![0; size as usize] }
    }

    pub(crate) fn write(&mut self, cluster: &Cluster, offset: u64, data: &[u8]) {
        let mut disk = disk_of(cluster, self.name);
        for (at, piece) in (offset..).step_by(4 * MIB as usize).zip(data.chunks(4 * MIB as usize)) {
            disk.write(at, piece, false).unwrap();
        }
        disk.flush().unwrap();
        self.content[offset as usize..][..data.len()].copy_from_slice(data);
    }

    pub(crate) fn trim(&mut self, cluster: &Cluster, offset: u64, length: u64) {
        disk_of(cluster, self.name).trim(offset, length as u32).unwrap();
        self.content[offset as usize..][..length as usize].fill(0);
    }

    pub(crate) fn resize(&mut self, cluster: &Cluster, size: u64) {
        cluster.expect(0, &format!("volume resize {} --size {size}B --discard-data --yes", self.name));
        eventually("the client has the new size", || (disk_of(cluster, self.name).size() == size).then_some(()));
        self.content.resize(size as usize, 0);
    }

    /// Maps `volume`, and asserts that it has this content.
    pub(crate) fn assert_is(&self, cluster: &Cluster, volume: &str) {
        cluster.expect(0, &format!("volume map {volume} sdc1 --wait"));
        assert_eq!(self.difference(&read_all(disk_of(cluster, volume))), None, "volume {volume}");
    }

    /// Describes the first difference from `actual`.
    pub(crate) fn difference(&self, actual: &[u8]) -> Option<String> {
        if actual.len() != self.content.len() {
            return Some(format!("{} bytes instead of {}", actual.len(), self.content.len()));
        }
        let block = actual.chunks(4096).zip(self.content.chunks(4096)).position(|(ours, theirs)| ours != theirs)?;
        Some(format!("block {block} differs"))
    }
}

/// Returns data as applications write it.
pub(crate) fn sample(seed: u64, length: u64) -> Vec<u8> {
    blocks::data(seed, length as usize)
}

/// Returns incompressible data.
pub(crate) fn noise(seed: u64, length: u64) -> Vec<u8> {
    blocks::noise(seed, length as usize)
}

fn read_all(mut disk: NbdClient) -> Vec<u8> {
    let mut data = vec![0; disk.size() as usize];
    for (at, piece) in (0..).step_by(4 * MIB as usize).zip(data.chunks_mut(4 * MIB as usize)) {
        disk.read(at, piece).unwrap();
    }
    data
}
