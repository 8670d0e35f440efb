//! Reads the store for the replication cores, and converts between the types of the two.

pub(super) mod comparisons;
pub(super) mod conversions;
pub(super) mod deltas;
mod page;
pub(super) mod reader;

#[cfg(test)]
mod tests;
