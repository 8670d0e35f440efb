//! The figures of erasure coding that the rest of the process reads.

use std::sync::{Mutex, MutexGuard, PoisonError, atomic::AtomicU64};

use pflex_proto::pb::CodedPgReport;

/// The counts are since the device was opened.
#[derive(Debug, Default)]
pub(crate) struct ErasureCounters {
    /// Layers that were sealed, and seals that ended without a coded write.
    pub(crate) seals: AtomicU64,
    pub(crate) abandoned_seals: AtomicU64,
    /// Reads that this device has served as a holder.
    pub(crate) shard_reads: AtomicU64,
    /// Reads of coded blocks that needed parity.
    pub(crate) degraded_reads: AtomicU64,
    pub(crate) rebuilt_shards: AtomicU64,
    /// Writes that had to wait for a limit or for credit.
    pub(crate) write_waits: AtomicU64,
    pgs: Mutex<Vec<CodedPgReport>>,
}

impl ErasureCounters {
    /// Locks the reports of the coded PGs whose serving primary is this device.
    pub(crate) fn pgs(&self) -> MutexGuard<'_, Vec<CodedPgReport>> {
        self.pgs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
