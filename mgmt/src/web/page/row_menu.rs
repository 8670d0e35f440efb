//! The menu at the end of a table row: links to the forms of the actions that apply to the row's object.

use maud::{Markup, html};

use crate::{
    login::Viewer,
    web::{
        App,
        action::{self, Action},
        lists::{List, table::Cell},
        percent_encode,
    },
};

/// The links of one row's menu.
#[derive(Default)]
pub(crate) struct RowMenu(Vec<(&'static Action, String)>);

impl RowMenu {
    pub(crate) fn of_row(list: List, row: &[Cell], app: &App, viewer: &Viewer) -> Self {
        let name = row.first().map(Cell::text).unwrap_or_default();
        if let (List::Mappings, Some(client)) = (list, row.get(1)) {
            return Self::of_mapping(&name, &client.text(), viewer);
        }
        let actions = action::actions_for(list, row, app, viewer).into_iter();
        // A snapshot schedule may back up to several targets.
        let choice = match (list, row) {
            (List::BACKUP_SCHEDULES, [_, _, target, ..]) => format!("&target={}", percent_encode(&target.text())),
            _ => String::new(),
        };
        Self(actions.map(|action| (action, action.form_url(&name) + &choice)).collect())
    }

    pub(crate) fn of_mapping(volume: &str, client: &str, viewer: &Viewer) -> Self {
        let mut menu = Self::default();
        for path in ["volumes/limit", "volumes/unmap"] {
            menu.add(path, volume, Some(("client", client)), viewer);
        }
        menu
    }

    /// Adds the action at `path` on `object`, if the viewer's role allows it. `choice` preselects a second field.
    pub(crate) fn add(&mut self, path: &str, object: &str, choice: Option<(&str, &str)>, viewer: &Viewer) {
        if let Some(action) = action::find(path).filter(|action| viewer.may_perform(action)) {
            let choice = choice.map(|(field, value)| format!("&{field}={}", percent_encode(value)));
            self.0.push((action, action.form_url(object) + &choice.unwrap_or_default()));
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn heading() -> Markup {
        html! { th.row-menu scope="col" { span.hidden { "Actions" } } }
    }

    /// Renders the menu's table cell. `name` must be unique in its table: lists.js finds an open menu again by it.
    pub(crate) fn cell(&self, name: &str) -> Markup {
        html! {
            td.row-menu { @if !self.is_empty() {
                details name="row-menu" {
                    summary aria-label={ "Actions for " (name) } { "⋯" }
                    div { @for is_destructive in [false, true] {
                        @for (action, url) in self.0.iter().filter(|link| link.0.is_destructive() == is_destructive) {
                            a href=(url) class=[is_destructive.then_some("grave")] { (action.title) }
                        }
                    } }
                }
            } }
        }
    }
}
