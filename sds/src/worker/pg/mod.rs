//! The placement groups that have a replica on this device.

pub(super) mod coding;
pub(super) mod journal_spans;
pub(super) mod replica;
pub(super) mod split;
pub(super) mod table;
pub(super) mod version_lister;
