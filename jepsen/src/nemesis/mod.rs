//! The nemesis: injects faults on a schedule derived from a seed, and heals them.
//!
//! [`schedule`] generates rounds of timed faults, without a clock or a cluster. [`driver`] executes them, and
//! [`links_to_break`] computes the links that a network fault breaks. The cluster becomes healthy between rounds, so no
//! round exceeds what the product promises to tolerate: one SDS and one MDM at a time, a crash of all processes with
//! all disks kept, or a network fault between live processes. A *rough* schedule does not wait, and overlaps faults of
//! storage servers: IO may then stall indefinitely, but no write may be lost and no read may be stale.

mod driver;
mod links_to_break;
mod schedule;

pub use driver::Nemesis;
pub use links_to_break::{Direction, Link, NetworkFault, Peers, Side};
pub use schedule::{Fault, Round, Schedule, Target};
