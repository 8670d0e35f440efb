//! Jepsen-style fault injection: runs a workload against a cluster of real `pflex` daemons, injects faults, and checks
//! the results.
//!
//! This crate shares no code with the product and drives the cluster only through its command line, its gRPC API and
//! its block protocols, so no shared bug can mask itself. It has two commands:
//!
//! - `chaos` runs all workloads under all kinds of fault; start at [`chaos`].
//! - `jepsen` runs the block workload under chosen faults or [`partitions`], optionally with [`snapshots`]; start at
//!   [`run`].
//!
//! Both use [`cluster`] and [`network`] (the system under test), [`nemesis`] (schedules of faults), and [`workload`]
//! with [`nbd`], [`history`] and [`checker`] (block registers and their linearizability).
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
pub mod nemesis;
pub mod network;
pub mod nvme;
pub mod partitions;
pub mod run;
pub mod snapshots;
pub mod workload;
