//! The pure parts of surviving a half-working network (safety rule S40). Times are durations since any fixed moment.
//!
//! Reading order: each process probes its peers by a [`Schedule`], which yields a [`Report`] for each link. The
//! leader's [`Table`] confirms the faults among them, [`plan`] decides who is cut off, and the [`Arbiter`] says when to
//! plan and which evictions must wait. [`better_leader`] moves the leadership off bad links. Below all that, [`Paths`]
//! chooses among the networks of a link.

mod arbiter;
mod leadership;
mod meter;
mod paths;
mod planner;
mod report;
mod schedule;
mod table;

pub use arbiter::Arbiter;
pub use leadership::better_leader;
pub use meter::{Outcome, PROBE_TIMEOUT};
pub use paths::{PathProbe, Paths, Placement, ROUND};
pub use planner::{Evidence, Layout, Penalty, PgShape, Plan, plan};
pub use report::{LinkEnd, MAX_REPORTS, Report, State};
pub use schedule::{Candidate, Probe, Schedule};
pub use table::{Fault, Pair, Table};
