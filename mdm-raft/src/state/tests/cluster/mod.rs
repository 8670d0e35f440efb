//! Tests of sessions, settings, audit events and labels.

pub(super) mod events_and_settings;
pub(super) mod exactly_once;
pub(super) mod labels_and_read_only_limit;
