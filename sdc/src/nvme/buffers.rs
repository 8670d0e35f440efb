//! The memory for a controller's commands that are too large for a capsule. Smaller ones are bounded by its queues.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

use pflex_proto::ids::VolumeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const TOTAL_BYTES: usize = 64 << 20;
/// The share of one volume's reads, or of its writes. Commands that wait for a server or for space in a full pool must
/// leave memory for the others.
const SHARE_BYTES: usize = 16 << 20;

pub(super) struct Buffers {
    total: Arc<Semaphore>,
    /// By volume, and by whether the commands write.
    shares: Mutex<HashMap<(VolumeId, bool), Arc<Semaphore>>>,
}

/// Frees its memory when it is dropped.
pub(super) struct Reservation {
    _permits: [OwnedSemaphorePermit; 2],
}

impl Buffers {
    pub(super) fn new() -> Self {
        Self { total: Arc::new(Semaphore::new(TOTAL_BYTES)), shares: Mutex::default() }
    }

    /// Waits for memory. `bytes` must not exceed a share.
    pub(super) async fn reserve(&self, volume: VolumeId, writes: bool, bytes: u32) -> Reservation {
        let acquire =
            async |semaphore: Arc<Semaphore>| semaphore.acquire_many_owned(bytes).await.expect("never closed");
        let share = acquire(self.share((volume, writes))).await;
        Reservation { _permits: [share, acquire(Arc::clone(&self.total)).await] }
    }

    fn share(&self, key: (VolumeId, bool)) -> Arc<Semaphore> {
        let mut shares = self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        if !shares.contains_key(&key) {
            shares.retain(|_, share| Arc::strong_count(share) > 1);
        }
        Arc::clone(shares.entry(key).or_insert_with(|| Arc::new(Semaphore::new(SHARE_BYTES))))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn stalled_writes_leave_memory_for_reads_and_other_volumes_up_to_the_total() {
        let buffers = Buffers::new();
        let take_all = |volume, writes| -> Vec<Reservation> {
            std::iter::from_fn(|| buffers.reserve(VolumeId(volume), writes, 1 << 20).now_or_never()).collect()
        };
        let held = [(1, true), (1, false), (2, true), (3, true), (4, true)].map(|(id, writes)| take_all(id, writes));
        assert_eq!(held.each_ref().map(Vec::len), [16, 16, 16, 16, 0]);
        drop(held);
        assert_eq!(take_all(5, true).len(), 16);
        assert_eq!(buffers.shares.lock().unwrap().len(), 1, "unused shares are forgotten");
    }
}
