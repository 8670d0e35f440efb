//! The data thread of one device: a single event loop that owns the device's sockets, placement groups (PGs) and store.
//!
//! [`DeviceHandle`] is the interface for the rest of the process. `Worker` is the event loop: it takes the inputs
//! that are ready, passes each to a component, and then settles: it runs the replication cores (pure state machines)
//! and dispatches their effects.
//!
//! Each concern is a component with private state. The folders are layers, listed from the bottom. A folder imports
//! only from those before it, which `testing::layers` checks:
//! 1. `pacing`, `context`: the limits on background work, `Env`, and the interface to the process;
//! 2. `recovery`, `pg`: the persisted configurations, and the `PgTable` with the cores;
//! 3. `network`, `peers`: sockets, and the links and leases between devices;
//! 4. `io`, `disk`: client requests, and reads of the store;
//! 5. `snapshot`, `volume_move`, `scrub`, `erasure`, `gc`, `stats`: the features that work in the background;
//! 6. `apply`, `event_loop`: changes that involve several components, and `Worker`.
//!
//! `StoreWriter`, `DiskReader` and `ConfigStager` only borrow. A method's parameters name everything else that it may
//! touch: most often `Env` (always read-only), one of the store's `views`, and the `PgTable`. No component sees
//! `Worker` or runs the cores; it queues events in the `PgTable`. If the cores must run between two steps, the
//! component returns and `Worker` continues.
//!
//! **Invariant:** the state of the IO path belongs to this thread alone, so no lock guards it, and no lock is held
//! across IO. The path is not lock-free: channels, the queue of the disk threads, the disk's latency meter and reads
//! that span several layers take short locks, as do the status fields of [`DeviceCounters`] once per tick. The loop
//! itself awaits the disk only to split PGs, to stop, and for a chunk row that nothing has prefetched.

mod apply;
mod context;
mod disk;
mod erasure;
mod event_loop;
mod gc;
mod io;
mod network;
mod pacing;
mod peers;
mod pg;
mod recovery;
mod scrub;
mod snapshot;
mod stats;
#[cfg(test)]
pub(crate) mod testing;
mod volume_move;

pub(crate) use context::{
    commands::{Accepted, Command, Report, ScrubOrder},
    handle::{DeviceCounters, DeviceHandle},
};
pub(crate) use erasure::SEAL_AGE;
pub(crate) use event_loop::thread::{WorkerConfig, spawn};
pub(crate) use gc::{RESTORE_GRACE, stale_replicas::GRACE as STALE_REPLICA_GRACE};

/// Returns whether the bytes decode as a replication message. For `crates/fuzz/`.
pub fn decodes_replication(body: &[u8], payload: bytes::Bytes) -> bool {
    network::wire::decode(body, payload, &mut network::wire::LastTrees::default()).is_ok()
}
