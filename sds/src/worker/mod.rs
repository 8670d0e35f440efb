//! The data thread of one device: a single event loop that owns the device's sockets, placement groups (PGs) and store.
//!
//! [`DeviceHandle`] is the interface for the rest of the process. Connection tasks only carry frames. `Worker` is the
//! event loop: it takes one event at a time, passes it to a component, runs the replication cores (pure state machines)
//! and dispatches their effects.
//!
//! Each concern is a component with private state:
//! - client IO: `ClientIo` (sessions) and `Requests`;
//! - peers: `Links`, `LeaseRenewal` and `DeadPeerDetector`;
//! - snapshots: `HeadLayers`, `Barriers` and `Merging`;
//! - garbage collection: `DeletedVolumeGc` and `Departed`;
//! - `Memory`, `Resync`, `Scrub`, `PgSplit`, `Moves` and `Census`.
//!
//! `StoreWriter`, `DiskReader` and `Placement` only borrow. A method's parameters name everything else that it may
//! touch: most often `Env` (always read-only), the store and the `PgTable`. No component sees `Worker` or runs the
//! cores; it queues events in the `PgTable`. If the cores must run between two steps, the component returns and
//! `Worker` continues.
//!
//! **Invariant:** the state of the IO path belongs to this thread alone, so no lock guards it, and no lock is held
//! across IO. The path is not lock-free: channels, the queue of the disk threads, the disk's latency meter and reads
//! that span several layers take short locks, as do the status fields of [`DeviceCounters`] once per tick. The loop
//! itself awaits the disk only to split PGs and to stop.

mod accounts;
mod census;
mod changes;
mod clients;
mod command;
mod connection;
mod connections;
mod convert;
mod coordination;
mod cuts;
mod deaths;
mod departed;
mod effects;
mod env;
mod gate;
mod gathering;
mod handle;
mod handshake;
mod heads;
mod known_trees;
mod layers;
mod links;
mod memory;
mod merging;
mod moves;
mod orphans;
#[cfg(test)]
mod pair;
mod pending;
mod pg_table;
mod placement;
mod polling;
mod publish;
mod rates;
mod reads;
mod renewal;
mod requests;
mod resync;
mod scrub;
#[cfg(test)]
mod sim;
mod slot;
mod sorting;
mod spans;
mod sweep;
#[cfg(test)]
pub(crate) mod testing;
mod thread;
mod wire;
#[expect(clippy::module_inception, reason = "the worker of this folder, as the house style has it")]
mod worker;
mod zeros;

pub(crate) use command::{Accepted, Command, Report};
pub(crate) use departed::GRACE as STALE_REPLICA_GRACE;
pub(crate) use handle::{DeviceCounters, DeviceHandle};
pub(crate) use scrub::ScrubOrder;
pub(crate) use thread::{WorkerConfig, spawn};

/// Returns whether the bytes decode as a replication message. For `fuzz/`.
pub fn decodes_replication(body: &[u8], payload: bytes::Bytes) -> bool {
    wire::decode(body, payload, &mut wire::LastTrees::default()).is_ok()
}
