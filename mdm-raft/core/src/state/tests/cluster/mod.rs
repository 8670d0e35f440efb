//! Tests of sessions, settings, audit events and labels.

mod alerts;
mod attributes;
pub(super) mod events;
pub(super) mod exactly_once;
pub(super) mod properties;
