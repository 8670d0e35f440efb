//! A data thread's state with many chunks that have a version but no data.

use std::sync::Arc;

use pflex_proto::ids::{ChunkId, ChunkIndex, Epoch, PgId, PgIndex, Sequence, Version};
use tokio::sync::mpsc;

use crate::worker::{Report, event_loop::Worker};

pub(in crate::worker) fn pg(index: u32) -> PgId {
    PgId { index: PgIndex(index), ..PgId::default() }
}

/// Returns a worker in whose store chunk `n` belongs to PG `n % pgs`. Each PG has the sequences `1..=per_pg`.
pub(in crate::worker) async fn worker_with_chunks(pgs: u32, per_pg: u64) -> (Worker, mpsc::Receiver<Report>) {
    worker_of(1, pgs, per_pg).await
}

/// Like [`worker_with_chunks`], for device `n` of SDS `n`.
pub(super) async fn worker_of(n: u8, pgs: u32, per_pg: u64) -> (Worker, mpsc::Receiver<Report>) {
    let (device, meta) = super::disk_of(n);
    let (config, reports) = super::config_of(n, device, &meta);
    let mut worker = Worker::new(config, Arc::default(), mpsc::channel(1).1);
    for nth in 0..per_pg {
        for index in 0..pgs {
            let chunk = ChunkId { index: ChunkIndex(nth * u64::from(pgs) + u64::from(index)), ..ChunkId::default() };
            let version = Version { epoch: Epoch(1), sequence: Sequence(nth + 1) };
            worker.store.set_version(pg(index), chunk, Some(version)).unwrap();
        }
    }
    while worker.store.stats().pending_changes > 0 {
        worker.store.durable().await.unwrap();
    }
    (worker, reports)
}
