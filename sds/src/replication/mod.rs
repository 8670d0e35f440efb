//! Replication and resync: one replica of a placement group (PG), as a state machine without I/O.
//!
//! This is the primary/secondary protocol of PacificA (Lin et al., 2008), with the MDM as its configuration manager. It
//! implements rules S1-S7 and S10 of `docs/dev/data-safety.md`, and L8-L11 and L14 of `docs/dev/snapshot-design.md`;
//! comments cite each rule at its code. [`Pg::handle`] takes the time and one [`Event`] and appends [`Effect`]s. The
//! caller, called the driver, owns sockets, timers and the store. `testing::sim` runs whole clusters from a seed.
//!
//! Reading order: [`types`], [`input_events`], [`output_effects`], [`message`], then [`pg_replica`] and the roles it
//! dispatches to.
//!
//! **Invariant:** this module uses no socket, file, clock or randomness.
//!
//! **Invariant:** this module keeps no chunk table; the state of a PG is its in-flight window, its operation table
//! and the part of a chunk list that it is comparing.

mod backoff;
pub mod capacity;
pub mod input_events;
pub mod limits_and_timeouts;
pub mod message;
pub mod output_effects;
mod peer_progress;
mod persist_before_send;
mod pg_replica;
mod pg_split;
mod pg_status;
mod primary;
pub mod read_leases;
mod rebuild;
mod scrub;
mod secondary;
mod shared_role_state;
pub mod snapshot_layer_types;
mod testing;
pub mod types;
mod version_lists;
mod write_deduplication;

#[cfg(test)]
mod tests;

pub use input_events::{ClientFlush, ClientRead, ClientWrite, Event};
pub use message::{Body, Message};
pub use output_effects::Effect;
pub use peer_progress::{LinkProgress, PeerProgress};
pub use pg_replica::Pg;
pub use pg_status::{PgStatus, RoleName};
pub use read_leases::{LeaseGrant, LeaseRequest, Leases};
pub use rebuild::resync_source::ResyncDemand;
pub use types::*;
