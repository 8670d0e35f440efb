//! The write-ahead journal: its ring and records, checkpoints, replay at open, and rollback detection (safety rule
//! S13).

pub(super) mod checkpoint;
pub(super) mod device_row;
pub(super) mod key;
mod pace;
pub(super) mod record;
pub(super) mod replay;
pub(super) mod ring;
pub(super) mod rollback_detection;
