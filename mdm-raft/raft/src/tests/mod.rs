//! The Raft layer on real disks and sockets: openraft's own suite, crashes, failing disks, and whole groups.

mod catch_up;
mod crash;
mod early_election;
mod failover;
mod five_members;
mod format_compatibility;
pub(super) mod harness;
mod invalid_stores;
mod log_store;
mod membership;
mod offline;
mod openraft_suite;
mod random_faults;
