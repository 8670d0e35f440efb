//! Resync: the primary copies differing chunks to a replica outside the in-sync set (safety rules S3, S10).

mod chunk_copy;
mod comparison;
pub(super) mod joiner;
mod losses;
pub(super) mod source;
