//! `make chaos`: runs several workloads on one cluster while nemeses inject faults, then checks safety and liveness.
//!
//! Reading order: [`journal`] (what is recorded), [`workloads`], [`nemeses`], [`liveness`], [`report`], and [`run`],
//! which combines them.

pub mod command;
mod faults;
mod grpc;
pub mod journal;
mod leader_watch;
pub mod liveness;
mod metadata_gate;
pub mod nemeses;
mod options;
pub mod report;
mod run;
mod stability;
mod truth;
mod verdict;
pub mod workloads;

pub use faults::Faults;
pub use metadata_gate::MetadataGate;
pub use options::{Options, Parameters};
pub use run::{RunError, run};
pub use verdict::Verdict;
