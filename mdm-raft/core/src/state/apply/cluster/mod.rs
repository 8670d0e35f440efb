//! Cluster-wide commands: bootstrap, sessions, settings, and the names and labels of objects.

mod alerts;
mod bootstrap;
pub(super) mod exactly_once;
pub(super) mod members;
pub(super) mod properties;
pub(super) mod rename;
pub(super) mod settings;
