//! Rebuilds after a server failure.

pub(super) mod automatic;
pub(super) mod progress;
