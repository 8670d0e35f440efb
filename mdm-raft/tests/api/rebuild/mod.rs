//! Rebuilds after a server failure.

pub(super) mod automatic_re_replication;
pub(super) mod progress;
