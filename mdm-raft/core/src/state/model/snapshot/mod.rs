//! Volume trees, snapshot barriers and snapshot schedules.

pub(super) mod barrier;
pub(super) mod schedule;
pub(super) mod schedule_calendar;
