//! Who is alive: what the leader has heard of everybody, and what follows from it (S23). Soft state: a new leader begins anew.
//!
//! Reading order: `tracker` (pure: what was heard, and what follows), `device` (the same of one device), `brake` (which
//! verdicts wait, S23), `handle` (the tracker behind its lock), `slow` (which disks are slower than others), `reports` (the
//! 10 s health heartbeat, apart from this), `clocks` (whose wall clock is off), `progress` and `stall` (what is stuck).
//!
//! Nothing is done about it here: `upkeep` turns what follows into commands.

pub(crate) mod brake;
mod clocks;
mod device;
mod handle;
pub(crate) mod progress;
pub(crate) mod reports;
pub(crate) mod slow;
mod stall;
pub(crate) mod tracker;

pub use handle::Liveness;
pub use reports::Reports;

pub(crate) use device::{HeardDevice, HeardScrub, Refused, Resync};
pub(crate) use handle::StreamId;
pub(crate) use reports::MAX_METRICS;
pub(crate) use stall::{Condition, Stall};
pub(crate) use tracker::{Heard, Lives};
