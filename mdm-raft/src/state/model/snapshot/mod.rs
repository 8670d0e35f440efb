//! Volume trees, snapshot barriers and snapshot schedules.

pub(super) mod barrier;
pub(super) mod calendar;
pub(super) mod schedule;
