//! A volume that belongs to one nemesis, whose blocks can be recognised on a device.

use std::time::Duration;

use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{
    TIMEOUT,
    device_file::{BLOCK_BYTES, UNIT_BYTES},
    failed, wait_until,
};
use crate::{
    cluster::{Cluster, ClusterError},
    nbd::NbdClient,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The content of the volume in one round. Each block begins with a word that identifies the round and the chunk.
/// The rest is random, so that a pool that compresses stores it as it is.
#[derive(Clone, Copy)]
pub(super) struct Canary {
    pub(super) volume: &'static str,
    /// At most 256, so that the words differ only in their last byte.
    pub(super) chunks: u64,
    pub(super) key: u64,
}

/// Opens a volume on the first client, which may not export it yet if it has just restarted.
pub(super) fn open(cluster: &Cluster, volume: &str) -> Result<NbdClient, ClusterError> {
    let open = || NbdClient::open(cluster.nbd_address(0), volume, TIMEOUT);
    wait_until(&format!("the client exports volume {volume}"), POLL_INTERVAL, || Ok(open().is_ok()))?;
    open().map_err(failed(format!("open volume {volume}")))
}

impl Canary {
    /// A write of a whole chunk bypasses the journal, so it is in its place on the device when it is acknowledged.
    pub(super) fn write(self, cluster: &Cluster) -> Result<(), ClusterError> {
        let mut disk = open(cluster, self.volume)?;
        (0..self.chunks)
            .try_for_each(|chunk| disk.write(chunk * UNIT_BYTES, &self.content(chunk), true))
            .map_err(failed(format!("write volume {}", self.volume)))
    }

    pub(super) fn verify(self, cluster: &Cluster) -> Result<(), ClusterError> {
        self.verify_chunks(cluster, 0..self.chunks)
    }

    pub(super) fn verify_chunks(
        self,
        cluster: &Cluster,
        chunks: impl Iterator<Item = u64>,
    ) -> Result<(), ClusterError> {
        let mut disk = open(cluster, self.volume)?;
        let mut data = vec![0; UNIT_BYTES as usize];
        for chunk in chunks {
            let what = format!("read chunk {chunk} of volume {}", self.volume);
            disk.read(chunk * UNIT_BYTES, &mut data).map_err(failed(&what))?;
            if data != self.content(chunk) {
                return Err(failed(what)("the cluster returned damaged data"));
            }
        }
        Ok(())
    }

    pub(super) fn content(self, chunk: u64) -> Vec<u8> {
        let mut data = vec![0; UNIT_BYTES as usize];
        let word = self.word(chunk);
        ChaCha8Rng::seed_from_u64(self.key ^ chunk).fill_bytes(&mut data);
        data.chunks_mut(BLOCK_BYTES).for_each(|block| block[..word.len()].copy_from_slice(&word));
        data
    }

    /// Returns the bytes with which every block begins.
    pub(super) fn marker(self) -> Vec<u8> {
        self.word(0)[..7].to_vec()
    }

    pub(super) fn chunk_of(self, block: &[u8]) -> Option<u64> {
        (0..self.chunks).find(|chunk| block.starts_with(&self.word(*chunk)))
    }

    const fn word(self, chunk: u64) -> [u8; 8] {
        (self.key ^ chunk).to_be_bytes()
    }
}
