//! The selection of rows: the checkboxes, the bar of bulk actions, and the names that they submit.
//!
//! The checkboxes are in a section that live updates replace, so they belong to the bar's form by its id.

use std::collections::HashSet;

use maud::{Markup, html};

use super::definitions::BULK_ACTIONS;
use crate::{
    login::Viewer,
    web::{
        lists::{List, table::Cell},
        page::list_table::ROWS_PER_PAGE,
    },
};

/// The form field with the selected names, separated by commas. It may be repeated.
pub(super) const OBJECTS: &str = "objects";
/// Maximum objects of a bulk action: one page of a list.
pub(super) const MAX_OBJECTS: usize = ROWS_PER_PAGE;

/// Renders the buttons of the bulk actions that the viewer's role allows; `None` if there are none.
pub(crate) fn bar(list: List, viewer: &Viewer) -> Option<Markup> {
    let allowed = BULK_ACTIONS.iter().filter(|bulk| bulk.list == list && viewer.may_perform(bulk.action()));
    let allowed: Vec<_> = allowed.collect();
    let first = allowed.first()?;
    Some(html! {
        form #bulk method="post" action=(first.url()) aria-label="Bulk actions" {
            input type="hidden" name="csrf" value=(viewer.csrf());
            output { "Selected rows:" }
            @for bulk in &allowed {
                button.plain.danger[bulk.action().is_destructive()] formaction=(bulk.url()) {
                    (bulk.title.trim_end_matches(" of"))
                }
            }
        }
    })
}

/// Whether a row has a checkbox. Most alerts are history, on which there is nothing to do.
pub(crate) fn can_select(list: List, row: &[Cell]) -> bool {
    list != List::Alerts || row.get(1).is_some_and(|state| !matches!(&*state.text(), "resolved" | "acknowledged"))
}

pub(crate) fn checkbox(name: &str) -> Markup {
    html! { input type="checkbox" form="bulk" name=(OBJECTS) value=(name) aria-label={ "Select " (name) }; }
}

/// Renders the checkbox that selects a whole page. It submits the names itself, so that it works without JavaScript.
pub(crate) fn select_all(names: &[String]) -> Markup {
    html! {
        input #select-all type="checkbox" form="bulk" name=(OBJECTS) value=(names.join(","))
            aria-label="Select all on this page";
        span.hidden { "Selection" }
    }
}

/// Returns the submitted names, each once, in their order.
pub(super) fn selected(pairs: &[(String, String)]) -> Vec<&str> {
    let names = pairs.iter().filter(|(field, _)| field == OBJECTS).flat_map(|(_, names)| names.split(','));
    let mut seen = HashSet::new();
    names.map(str::trim).filter(|name| !name.is_empty() && seen.insert(*name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_that_is_selected_twice_counts_once() {
        let pairs = [(OBJECTS, "b,a,"), ("csrf", "x"), (OBJECTS, "a"), (OBJECTS, "c")];
        assert_eq!(selected(&pairs.map(|(field, value)| (field.to_owned(), value.to_owned()))), ["b", "a", "c"]);
    }
}
