//! Jepsen-style fault injection: runs a workload against a cluster of real `pflex` daemons, injects faults, and checks
//! the results.
//!
//! This crate shares no code with the product and drives the cluster only through its command line, its gRPC API and
//! its block protocols, so no shared bug can mask itself.
//!
//! Start at [`chaos`], the driver; the `jepsen` command and `make acceptance` are presets of it. [`cluster`] and
//! [`network`] are the system under test, [`nbd`] and [`nvme`] its clients, and [`checker`] checks a [`history`] of
//! block IO.
//!
//! The consistency checkers never use timestamps, only the order in which events were recorded.

// These macros panic on a closed terminal; see `command_line::print_note`.
#![cfg_attr(not(test), warn(clippy::print_stderr, clippy::print_stdout))]

pub mod chaos;
pub mod checker;
pub mod cluster;
pub mod command_line;
pub mod history;
pub mod nbd;
pub mod network;
pub mod nvme;
pub mod raw_disk;
pub mod stamp;
