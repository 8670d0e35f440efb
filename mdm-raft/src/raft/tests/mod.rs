//! The Raft layer on real disks and sockets: openraft's own suite, crashes, failing disks, and whole groups.

mod catch_up;
mod cluster;
mod crash;
mod five_members;
mod formats;
pub(super) mod harness;
mod invalid_stores;
mod log_store;
mod membership;
mod openraft_suite;
mod random_faults;
mod readdress;
