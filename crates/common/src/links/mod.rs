//! Measures this process's links to its peers, for the leader to decide who is cut off (safety rule S40).
//!
//! [`Prober`] sends the probes of a [`pflex_links::Schedule`], and [`follow_map`] gives it the servers as targets.

mod probe;
mod prober;
mod targets;

pub(crate) use probe::{LARGE_HEADER, Path, Silence};
pub(crate) use prober::TABLE;
pub use prober::{Prober, Target};
pub use targets::follow_map;
