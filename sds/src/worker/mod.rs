//! The data thread of one device: a single event loop that owns the device's sockets, placement groups (PGs) and store.
//!
//! `handle` is the interface for the rest of the process. `connection` tasks only carry frames. [`worker::Worker`]
//! processes them one at a time, lets the pure state machines (the "cores": `admission`, `replication`) decide, and
//! executes their effects.
//!
//! **Invariant:** nothing on the IO path takes a lock or waits for another thread.

mod accounts;
mod census;
mod clients;
mod command;
mod connection;
mod connections;
mod convert;
mod cuts;
mod deaths;
mod departed;
mod effects;
mod gate;
mod gathering;
mod handle;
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
mod placement;
mod polling;
mod publish;
mod rates;
mod renewal;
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
pub(crate) use departed::GRACE as DEPARTED_GRACE;
pub(crate) use handle::{DeviceCounters, DeviceHandle};
pub(crate) use scrub::ScrubOrder;
pub(crate) use thread::{WorkerConfig, spawn};

/// Returns whether the bytes decode as a replication message. For `fuzz/`.
pub fn decodes_replication(body: &[u8], payload: bytes::Bytes) -> bool {
    wire::decode(body, payload, &mut wire::LastTrees::default()).is_ok()
}
