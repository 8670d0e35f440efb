//! The leader's reconciler: compares heartbeats and health reports (`liveness`) with the replicated state, and proposes
//! the resulting commands.
//!
//! `main_loop` polls, probes and proposes. What to propose comes from `verdicts`, `reports`, `links`,
//! `leadership_mark` and `pflex_mdm_core::planner`.
//!
//! Only the leader decides. Each verdict takes effect as a logged command that names the process concerned, so a late
//! verdict cannot affect that process's successor.

mod isolation;
mod leadership_mark;
mod links;
mod main_loop;
mod reports;
mod verdicts;

pub use main_loop::run;
