//! Cluster-wide commands: bootstrap, sessions, settings, and the names and labels of objects.

pub(super) mod bootstrap;
pub(super) mod exactly_once;
pub(super) mod labels_and_access_limits;
pub(super) mod rename;
pub(super) mod settings;
