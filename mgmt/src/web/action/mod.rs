//! The console's actions. Each feature's file has a table of [`Action`]s, from which the forms, the HTTP API's routes
//! and their OpenAPI entries are generated; [`run`] executes an action as the logged-in user.

mod admin;
mod definition;
mod differences;
mod error;
mod execute;
mod field;
mod labels;
mod mappings;
mod moves;
mod notification_channels;
mod nvme;
mod offsite;
mod operations;
mod params;
mod prefill;
mod render_fields;
mod render_forms;
mod schedules;
mod snapshots;
mod subject;
mod users_and_keys;
mod volumes;

pub(crate) use definition::{Action, Creates, FormLocation};
pub(crate) use error::ActionError;
pub(crate) use execute::{Call, Done, risk, run};
pub(crate) use field::{Field, FieldKind, field, optional};
pub(crate) use params::ActionParams;
pub(crate) use prefill::Prefill;
pub(crate) use render_forms::{forms, single_form};
pub(crate) use subject::Subject;

use super::{
    App,
    lists::{List, table::Cell},
};
use crate::login::Viewer;

const TABLES: &[&[Action]] = &[
    mappings::ACTIONS,
    snapshots::ACTIONS,
    volumes::ACTIONS,
    moves::ACTIONS,
    differences::ACTIONS,
    schedules::ACTIONS,
    operations::ACTIONS,
    nvme::ACTIONS,
    notification_channels::ACTIONS,
    users_and_keys::ACTIONS,
];

/// Returns all actions, in display order.
pub(crate) fn actions() -> impl Iterator<Item = &'static Action> {
    [TABLES, offsite::TABLES, admin::TABLES, &[labels::ACTIONS]].into_iter().flatten().copied().flatten()
}

/// Returns the action with this path, like `volumes/create`.
pub(crate) fn find(path: &str) -> Option<&'static Action> {
    actions().find(|action| action.path == path)
}

/// Returns the actions that the viewer may perform on a list's row in its present state, the destructive ones last.
pub(crate) fn actions_for(list: List, row: &[Cell], app: &App, viewer: &Viewer) -> Vec<&'static Action> {
    let name = row.first().map(Cell::text).unwrap_or_default();
    let subject = Subject::new(list, &name, row, app, viewer);
    let mut offered: Vec<_> = actions()
        .filter(|action| action.location.list() == list && viewer.may_perform(action))
        .filter(|action| (action.is_in_row)(&subject) && (action.applies)(&subject))
        .collect();
    offered.sort_by_key(|action| action.is_destructive());
    offered
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn paths_are_unique_and_the_object_is_the_first_field() {
        let paths: BTreeSet<_> = actions().map(|action| action.path).collect();
        assert_eq!(paths.len(), actions().count());
        let on_objects: Vec<_> =
            actions().filter(|action| matches!(action.location, FormLocation::Object(_))).collect();
        assert!(!on_objects.is_empty(), "no action is on an object's page");
        for action in on_objects {
            assert_eq!(action.fields[0].kind, FieldKind::Object, "{}", action.path);
        }
    }
}
