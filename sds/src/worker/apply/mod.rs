//! Applies to the local replicas what was decided: configurations, ordered changes and PG splits.

pub(super) mod changes;
pub(super) mod configs;
pub(super) mod split;
