//! Reads the store for the replication cores, and converts between the types of the two.

pub(super) mod conversions;
pub(super) mod deltas;
pub(super) mod reader;
