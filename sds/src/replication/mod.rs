//! Replication and resync: one replica of a placement group (PG), as a state machine without I/O.
//!
//! This is the primary/secondary protocol of PacificA (Lin et al., 2008), with the MDM as its configuration manager. It
//! implements rules S1-S7 and S10 of `docs/DATA-SAFETY.md`, and L8-L11 and L14 of `docs/snapshots-design.md`; comments
//! cite each rule at its code. [`Pg::handle`] takes the time and one [`Event`] and appends [`Effect`]s. The caller,
//! called the driver, owns sockets, timers and the store. `sim` runs whole clusters from a seed.
//!
//! Reading order: [`types`], [`event`], [`effect`], [`message`], then [`pg`] and the roles it dispatches to.
//!
//! **Invariant:** this module uses no socket, file, clock or randomness.
//!
//! **Invariant:** this module keeps no chunk table; the state of a PG is its in-flight window and its operation table.

mod backoff;
mod backup;
mod base;
mod comparison;
mod durability;
pub mod effect;
pub mod event;
mod flight;
mod gate;
mod holds;
mod join;
mod joiner;
pub mod layering;
pub mod lease;
pub mod limits;
mod membership;
pub mod message;
mod operations;
mod ordering;
mod pg;
mod planted;
mod primary;
mod reads;
mod reconcile;
mod repairs;
mod reservations;
pub mod rooms;
mod scrub;
mod split;
mod stream;
pub mod types;
mod waits;

#[cfg(test)]
mod conversations;
#[cfg(test)]
mod sim;

pub use effect::Effect;
pub use event::{ClientFlush, ClientRead, ClientWrite, Event};
pub use join::ResyncDemand;
pub use lease::{LeaseGrant, LeaseRequest, Leases};
pub use message::{Body, Message};
pub use pg::{Pg, PgStatus, RoleName};
pub use types::*;
