//! Limits on background work, so that it leaves the device to clients.

pub(super) mod pacer;
pub(super) mod resync_throttle;
pub(super) mod row_queue;
pub(super) mod scan_budget;
