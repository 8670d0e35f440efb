//! The leader's decisions about snapshot barriers and snapshot schedules.

pub mod barrier;
pub mod schedules;
