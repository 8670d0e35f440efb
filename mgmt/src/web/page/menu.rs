//! The console's menu. Pure.

use maud::{Markup, html};

use crate::web::lists::List;

/// A menu entry's URL path, and its icon as an SVG path in a 16 by 16 box.
type Entry = (&'static str, &'static str);

/// The menu's groups, in order. Lists that belong in the menu but are not named here follow the last group.
const GROUPS: [(&str, &[Entry]); 5] = [
    (
        "",
        &[
            ("/", "M2 2h5v6H2zM9 2h5v3H9zM2 10h5v4H2zM9 7h5v7H9z"),
            ("/alerts", "M2.5 12h11L12 9.5V6a4 4 0 0 0-8 0v3.5zM6.5 14.5h3"),
            ("/events", "M8 1.5a6.5 6.5 0 1 0 .01 0M8 4.5V8l2.5 1.5"),
            ("/why", "M8 1.5a6.5 6.5 0 1 0 .01 0M6 6.3a2 2 0 1 1 2 2V9M8 11.5v.01"),
        ],
    ),
    (
        "Storage",
        &[
            ("/volumes", "M2.5 4a5.5 2.2 0 0 0 11 0 5.5 2.2 0 0 0-11 0v8a5.5 2.2 0 0 0 11 0V4"),
            ("/pools", "M8 2l6.5 3L8 8 1.5 5zM1.5 8L8 11l6.5-3M1.5 11L8 14l6.5-3"),
            ("/clients", "M2 3h12v8H2zM5.5 14h5M8 11v3"),
        ],
    ),
    (
        "Off-site",
        &[
            ("/backups", "M1.5 2.5h13v3h-13zM2.5 5.5v8h11v-8M6.5 8.5h3"),
            ("/replications", "M2 5h11.5M10.5 2l3 3-3 3M14 11H2.5M5.5 8l-3 3 3 3"),
        ],
    ),
    (
        "Hardware",
        &[
            ("/nodes", "M3.5 1.5h9v13h-9zM6 4.5h4M6 7h4M8 11.5v.01"),
            ("/servers", "M2 2.5h12v4.5H2zM2 9h12v4.5H2zM4.5 4.75h1M4.5 11.25h1"),
            ("/devices", "M2 9l2-6h8l2 6v4H2zM2 9h12M10.5 11h1"),
            ("/links", "M2 2h12v12H2zM2 6h12M2 10h12M6 2v12M10 2v12"),
            ("/rebuilds", "M13.5 7a5.6 5.6 0 0 0-10.5-1.5M2.5 2.5v3h3M2.5 9A5.6 5.6 0 0 0 13 10.5M13.5 13.5v-3h-3"),
        ],
    ),
    (
        "Administration",
        &[
            ("/cluster", "M6 2h4v4H6zM1.5 10h4v4h-4zM10.5 10h4v4h-4zM7 6l-3 4M9 6l3 4"),
            ("/users", "M8 2a3 3 0 1 0 .01 0M2.5 14a5.5 4 0 0 1 11 0"),
            ("/projects", "M1.5 3h5L8 5h6.5v8h-13z"),
        ],
    ),
];
const SLIDERS_ICON: &str = "M2 4h12M2 8h12M2 12h12M5 2.5v3M11 6.5v3M7 10.5v3";

/// Renders the menu for the page at `path`, with the lists that `may_view` allows.
pub(super) fn menu(path: &str, open_alerts: usize, may_view: impl Fn(List) -> bool) -> Markup {
    let current = entry_for(path);
    let link = |(href, icon): Entry| {
        let title = match list_at(href) {
            Some(list) => may_view(list).then_some(list.title())?,
            // Like the alerts, these two are about the whole cluster.
            None if !may_view(List::Alerts) => return None,
            None if href == "/" => "Overview",
            None => "Why",
        };
        let kind = if href == path { "page" } else { "true" };
        Some(html! { a href=(href) aria-current=[(href == current).then_some(kind)] {
            svg viewBox="0 0 16 16" aria-hidden="true" { path d=(icon) {} }
            (title)
            @if href == List::Alerts.path() {
                span #alert-count data-live { @if open_alerts > 0 { span.count { (open_alerts) } } }
            }
        } })
    };
    let others = List::ALL.into_iter().filter(|list| list.is_in_menu() && !is_grouped(list.path()));
    html! {
        button #menu-toggle .plain type="button" aria-controls="pages" hidden { "Menu" }
        nav #pages aria-label="Pages" {
            @for (title, entries) in GROUPS {
                @if !title.is_empty() && entries.iter().any(|entry| link(*entry).is_some()) { span.menu-group { (title) } }
                @for entry in entries.iter().copied().filter_map(&link) { (entry) }
            }
            @for entry in others.filter_map(|list| link((list.path(), SLIDERS_ICON))) { (entry) }
        }
    }
}

fn is_grouped(path: &str) -> bool {
    GROUPS.iter().flat_map(|(_, entries)| *entries).any(|(href, _)| *href == path)
}

fn list_at(path: &str) -> Option<List> {
    List::ALL.into_iter().find(|list| list.path() == path)
}

/// Returns the path of the entry to highlight: the page's own, or that of the list through which it is reached.
fn entry_for(path: &str) -> &str {
    let Some(list) = list_at(path).filter(|list| !list.is_in_menu()) else { return path };
    let entries = || List::ALL.into_iter().filter(|entry| entry.is_in_menu());
    let links_to = |from: &List| from.related().contains(&list);
    let parent = entries().find(links_to).or_else(|| entries().find(|entry| entry.related().iter().any(links_to)));
    parent.map_or(path, |parent| parent.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_list_is_in_the_menu_or_reached_from_one_entry() {
        for list in List::ALL {
            let page = menu(list.path(), 0, |_| true).into_string();
            assert_eq!(page.matches("aria-current").count(), 1, "{list:?}: {page}");
        }
        assert_eq!(["/schedules", "/refused-tokens", "/why"].map(entry_for), ["/volumes", "/cluster", "/why"]);
    }

    #[test]
    fn lists_that_the_user_may_not_view_are_omitted() {
        let page = menu("/", 2, |list| list != List::Users).into_string();
        assert!(page.contains("\"/volumes\"") && !page.contains("\"/users\"") && page.contains(">2<"), "{page}");
    }
}
