//! What can be done in the console. Each action stands once in a table, from which come its form, its place in the HTTP API and
//! its entry in the OpenAPI document; [`run`] does it, as the viewer.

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
pub(crate) use given::{Given, Refusal};
pub(crate) use guarded::{risk, run};
pub(crate) use table::{ACTIONS, Action, Field, Kind, Place};
pub(crate) use telling::{Typed, typed};
