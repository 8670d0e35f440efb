//! What the leader should do next. Each planner turns the state and the leader's observations into commands; the
//! service calls it and proposes them.

pub mod barrier;
pub mod chores;
pub mod flatten;
pub mod links;
pub mod maintenance;
pub mod moves;
pub mod pg_count;
pub mod pool_alerts;
pub mod primary_balance;
pub mod reachability;
pub mod rebuild;
pub mod schedules;
pub mod scrub;
pub mod sessions;
pub mod standby_keys;
pub mod verification;
pub mod volume_backup;
#[allow(missing_docs, reason = "the names say it")]
pub mod voters;
