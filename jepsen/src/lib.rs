//! Jepsen-style fault injection: runs a workload against a cluster of real `pflex` daemons, injects faults, and checks
//! the results.
//!
//! This crate shares no code with the product and drives the cluster only through its command line and NBD port, so no
//! shared bug can mask itself. Reading order: [`history`] (the recorded events), [`workload`] with [`nbd`] (the
//! clients), [`nemesis`] with [`cluster`] and [`network`] (fault injection), [`checker`] (linearizability),
//! [`partitions`] (expected behaviour under network partitions), [`snapshots`] (a second workload with its own
//! checker), and [`run`], which combines them.
//!
//! The consistency checkers never use timestamps, only the order in which events were recorded.

pub mod chaos;
pub mod checker;
pub mod cluster;
pub mod command_line;
pub mod history;
pub mod nbd;
pub mod nemesis;
pub mod network;
pub mod partitions;
pub mod run;
pub mod snapshots;
pub mod workload;
