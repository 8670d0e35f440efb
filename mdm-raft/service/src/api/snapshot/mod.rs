//! Volume snapshots: the service, the snapshot barrier and snapshot schedules.

pub(super) mod barrier;
pub(super) mod schedules;
pub(super) mod service;
