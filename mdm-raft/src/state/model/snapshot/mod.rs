//! Volume trees, snapshot barriers and snapshot schedules.

pub(super) mod schedule;
pub(super) mod schedule_calendar;
pub(super) mod trees_and_barriers;
