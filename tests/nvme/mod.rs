//! NVMe/TCP against a real cluster, with the initiator of `pflex_jepsen::nvme`. `make test-kernel` uses that of Linux.

mod bad_input;
mod commands;
mod connections;
pub(crate) mod fabric;
mod limits;
mod networks;
mod other_features;
mod paths;
mod restore;
