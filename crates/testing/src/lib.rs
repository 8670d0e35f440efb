//! What the tests of all crates share. It has no dependencies, and no product code may use it.

pub mod blocks;
pub mod links;
mod ports;
mod skip;
pub mod tagged;

pub use ports::Ports;
pub use skip::{found_or_skip, skip_for, skip_if};
