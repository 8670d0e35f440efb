//! The console's actions. One table defines each action's form, HTTP API route and OpenAPI entry; [`run`] executes an
//! action as the logged-in user.

mod definitions;
mod execute;
mod mappings;
mod notification_channels;
mod params;
mod render_forms;
mod risk_warnings;
mod schedules;
mod snapshots;
mod users_and_keys;

pub(crate) use definitions::{ACTIONS, Action, Field, FieldKind, FormLocation};
pub(crate) use notification_channels::{FormValues, form_values};
pub(crate) use params::{ActionError, ActionParams};
pub(crate) use render_forms::{forms, refused_form};
pub(crate) use risk_warnings::{risk, run};
