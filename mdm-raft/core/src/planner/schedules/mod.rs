//! The leader's decisions about snapshot schedules. The state and two clocks come in, and commands go out, which
//! `api::snapshot::schedules` proposes. Nothing else is read but the time zone database.
//!
//! Reading order: `timetable` (when ticks are), `history` (what is remembered), `retention` (what stays),
//! `scheduler` (what to do next).
//!
//! **Invariant:** every command is one that release 0.3.0 applies, so running a schedule never prevents a downgrade.

mod history;
pub mod retention;
mod scheduler;
mod timetable;

pub use history::RunHistory;
pub use scheduler::{Failure, Scheduler, next_in_ms, prepare_change};
pub use timetable::{Clocks, time_zone};
