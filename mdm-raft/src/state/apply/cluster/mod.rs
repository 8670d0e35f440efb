//! Cluster-wide commands: bootstrap, sessions, settings, and the names and labels of objects.

pub(super) mod bootstrap_and_mdm_members;
pub(super) mod exactly_once;
pub(super) mod labels_limits_conditional_maps;
pub(super) mod rename;
pub(super) mod settings_and_mass_failure_hold;
