//! The console's actions. One table defines each action's form, HTTP API route and OpenAPI entry; [`run`] executes an
//! action as the logged-in user.

mod form;
mod given;
mod guarded;
mod mappings;
mod people;
mod perform;
mod schedules;
mod snapshots;
mod table;
mod telling;

pub(crate) use form::forms;
pub(crate) use given::{ActionError, ActionParams};
pub(crate) use guarded::{risk, run};
pub(crate) use table::{ACTIONS, Action, Field, FieldKind, FormLocation};
pub(crate) use telling::{FormValues, form_values};
