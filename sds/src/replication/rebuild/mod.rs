//! Resync: the primary copies differing chunks to a replica outside the in-sync set (safety rules S3, S10).

mod list_comparison;
pub(super) mod resync_source;
pub(super) mod resync_target;
