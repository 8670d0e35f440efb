//! Replication and resync: one replica of a placement group (PG), as a state machine without I/O.
//!
//! This is the primary/secondary protocol of PacificA (Lin et al., 2008), with the MDM as its configuration manager. It
//! implements rules S1-S7 and S10 of `docs/dev/data-safety.md`, and L8-L11 and L14 of `docs/dev/snapshot-design.md`;
//! comments cite each rule at its code. [`Pg::handle`] takes the time and one [`Event`] and appends [`Effect`]s. The
//! caller, called the driver, owns sockets, timers and the store. `testing::sim` runs whole clusters from a seed.
//!
//! Reading order: [`types`], [`event`], [`effect`], [`message`], then [`replica`] and the roles it
//! dispatches to. `invariants` asserts what holds after every event. [`erasure`] has what coded pools add.
//!
//! **Invariant:** this crate uses no socket, file, clock or randomness.
//!
//! **Invariant:** this crate keeps no chunk table; the state of a PG is its in-flight window, its operation table
//! and the part of a chunk list that it is comparing.

/// The seam for the simulator's planted bugs (`testing::bugs`): runs a statement, or shadows a variable, while that bug
/// is planted. It is compiled only for tests, so the product is the code without these lines.
macro_rules! planted {
    ($bug:ident => let $name:ident = $wrong:expr) => {
        #[cfg(any(test, feature = "testing"))]
        let $name = if $crate::testing::bugs::Bug::$bug.is_planted() { $wrong } else { $name };
    };
    ($bug:ident => $wrong:expr) => {
        #[cfg(any(test, feature = "testing"))]
        if $crate::testing::bugs::Bug::$bug.is_planted() {
            $wrong;
        }
    };
}

mod backoff;
pub mod capacity;
mod damage;
pub mod digests;
pub mod effect;
pub mod erasure;
pub mod event;
mod invariants;
pub mod layers;
pub mod leases;
pub mod limits;
pub mod message;
mod operations;
mod peer_progress;
mod pg_split;
mod primary;
mod rebuild;
mod replica;
mod role;
mod scrub;
mod secondary;
mod send_gate;
mod state;
mod status;
pub mod types;
mod version_lists;

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use effect::Effect;
pub use event::{ClientFlush, ClientRead, ClientWrite, Event};
pub use leases::{LeaseGrant, LeaseRequest, Leases};
pub use message::{Body, Message};
pub use peer_progress::{LinkProgress, PeerProgress};
pub use rebuild::source::ResyncDemand;
pub use replica::Pg;
pub use status::{PgStatus, RoleName};
pub use types::*;
