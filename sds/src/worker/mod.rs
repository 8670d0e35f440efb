//! The data thread of one device: a single event loop that owns the device's sockets, placement groups (PGs) and store.
//!
//! [`DeviceHandle`] is the interface for the rest of the process. Connection tasks only carry frames. `Worker` is the
//! event loop: it takes one event at a time, passes it to a component, runs the replication cores (pure state machines)
//! and dispatches their effects.
//!
//! Each concern is a component with private state:
//! - client IO: `ClientIo` (sessions) and `Requests`;
//! - peers: `Links`, `LeaseRenewal`, `ProgressReports` and `DeadPeerDetector`;
//! - snapshots: `HeadLayers`, `Barriers` and `LayerMerger`;
//! - coded pools: those in `Erasure`;
//! - garbage collection: `DeletedVolumeGc` and `StaleReplicaGc`;
//! - `PersistedConfigs`, `VersionLister`, `ResyncThrottle`, `ScrubScheduler`, `PgSplit`, `VolumeMoves` and
//!   `UsageAccounting`.
//!
//! `StoreWriter`, `DiskReader` and `ConfigStager` only borrow. A method's parameters name everything else that it may
//! touch: most often `Env` (always read-only), the store and the `PgTable`. No component sees `Worker` or runs the
//! cores; it queues events in the `PgTable`. If the cores must run between two steps, the component returns and
//! `Worker` continues.
//!
//! **Invariant:** the state of the IO path belongs to this thread alone, so no lock guards it, and no lock is held
//! across IO. The path is not lock-free: channels, the queue of the disk threads, the disk's latency meter and reads
//! that span several layers take short locks, as do the status fields of [`DeviceCounters`] once per tick. The loop
//! itself awaits the disk only to split PGs, to stop, and for a chunk row that nothing has prefetched.

mod commands_and_reports;
mod data_thread_context;
mod device_handle_and_counters;
mod erasure;
mod event_loop;
mod gc;
mod io;
mod mdm_recovery_records;
mod metadata_status;
mod network;
mod pacer;
mod peers;
mod pg;
mod pg_split;
mod resync_throttle;
mod row_queue;
mod scan_budget;
mod scrub_cursor;
mod scrub_scheduler;
mod snapshot;
mod spawn_thread;
mod stats;
#[cfg(test)]
pub(crate) mod testing;
mod volume_move;

pub(crate) use commands_and_reports::{Accepted, Command, Report};
pub(crate) use device_handle_and_counters::{DeviceCounters, DeviceHandle};
pub(crate) use erasure::SEAL_AGE;
pub(crate) use gc::{RESTORE_GRACE, stale_replicas::GRACE as STALE_REPLICA_GRACE};
pub(crate) use scrub_scheduler::ScrubOrder;
pub(crate) use spawn_thread::{WorkerConfig, spawn};

/// Returns whether the bytes decode as a replication message. For `crates/fuzz/`.
pub fn decodes_replication(body: &[u8], payload: bytes::Bytes) -> bool {
    peers::wire::decode(body, payload, &mut peers::wire::LastTrees::default()).is_ok()
}
