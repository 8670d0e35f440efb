//! Renders the rows of a list as an HTML table, with sorting, paging, selection and row menus.

use maud::{Markup, html};

use super::row_menu::RowMenu;
use crate::web::{
    bulk,
    lists::{
        List,
        columns::Column,
        page_columns,
        table::{Cell, LABELS, Query, Text},
    },
    percent_encode,
};

pub(crate) const ROWS_PER_PAGE: usize = 100;
/// Maximum labels in a row; the object's page has them all.
const MAX_LABELS: usize = 3;
/// Columns that are left out while no row has a value.
const OPTIONAL: [&str; 16] = [
    LABELS,
    "node",
    "remark",
    "failure",
    "problem",
    "at",
    "on",
    "time_zone",
    "schedule",
    "local_written_bytes",
    "peer_written_bytes",
    "erasure",
    "failures_survived",
    "overhead",
    "holders",
    "complete",
];

/// How the rows of a list are shown.
pub(crate) struct ListTable<'a> {
    pub(crate) list: List,
    /// The key of a column to leave out, because it would repeat the page's object.
    pub(crate) without: &'a str,
    pub(crate) is_selectable: bool,
    pub(crate) menu: &'a dyn Fn(&[Cell]) -> RowMenu,
}

impl ListTable<'_> {
    /// Renders one page of filtered and sorted rows, with links for paging and for the exports.
    pub(crate) fn page(&self, rows: &[Vec<Cell>], query: &Query) -> Markup {
        let pages = rows.len().div_ceil(ROWS_PER_PAGE).max(1);
        let page = query.page().min(pages);
        let shown = rows.chunks(ROWS_PER_PAGE).nth(page - 1).unwrap_or_default();
        let to_page = |page| query.query_string(&query.sort, query.is_descending(), page);
        let file = |format: &str| format!("/api/v1{}{}&format={format}", self.list.path(), to_page(1));
        html! {
            (self.table(shown, Some(query)))
            p.table-foot {
                span { (rows.len()) @if rows.len() == 1 { " row" } @else { " rows" } }
                @if pages > 1 {
                    @if page > 1 { a href=(to_page(page - 1)) { "Previous" } }
                    span { "page " (page) " of " (pages) }
                    @if page < pages { a href=(to_page(page + 1)) { "Next" } }
                }
                a href=(file("csv")) download { "CSV" }
                a href=(file("json")) { "JSON" }
            }
        }
    }

    /// Renders all of `rows`. With a `query`, the headings are links that sort.
    pub(crate) fn table(&self, rows: &[Vec<Cell>], query: Option<&Query>) -> Markup {
        let list = self.list;
        let columns = self.list.columns();
        let mut shown = page_columns::in_list(list);
        shown.retain(|at| {
            let key = columns[*at].key;
            key != self.without
                && (*at == 0 || !OPTIONAL.contains(&key) || rows.iter().any(|row| !row[*at].text().is_empty()))
        });
        let menus: Vec<_> = rows.iter().map(|row| (self.menu)(row)).collect();
        let has_menus = menus.iter().any(|menu| !menu.is_empty());
        let can_select = |row: &[Cell]| self.is_selectable && bulk::can_select(list, row);
        let selectable: Vec<_> = rows.iter().filter(|row| can_select(row)).map(|row| row[0].text()).collect();
        let is_number = |at: usize| rows.iter().any(|row| row[at].class() == Some("number"));
        let label = if query.is_some() { "Table" } else { list.title() };
        html! {
            div.list { div.scroll tabindex="0" role="region" aria-label=(label) { table {
                thead { tr {
                    @if !selectable.is_empty() { th.select scope="col" { (bulk::select_all(&selectable)) } }
                    @for at in &shown { (heading(columns[*at], is_number(*at), query)) }
                    @if has_menus { (RowMenu::heading()) }
                } }
                tbody {
                    @for (row, menu) in rows.iter().zip(&menus) { tr {
                        @if !selectable.is_empty() {
                            td.select { @if can_select(row) { (bulk::checkbox(&row[0].text())) } }
                        }
                        @for at in &shown {
                            @let Column { key, title, .. } = columns[*at];
                            td class=[row[*at].class()] data-title=[(*at != 0).then_some(title)] {
                                @match &row[*at] {
                                    Cell::Text(Text::Names(all)) if key == LABELS => (labels(list, all, MAX_LABELS)),
                                    cell => (cell.content()),
                                }
                            }
                        }
                        @if has_menus { (menu.cell(&row_name(list, row))) }
                    } }
                    @if rows.is_empty() { tr { td.empty colspan=(shown.len()) {
                        @match query.filter(|query| !query.q.is_empty()) {
                            Some(query) => { "No entries match “" (query.q) "”." },
                            None => "No entries.",
                        }
                    } } }
                }
            } } }
        }
    }
}

/// Renders the first `max` labels, each a link to the objects of the list that have it.
pub(crate) fn labels(list: List, labels: &[String], max: usize) -> Markup {
    html! {
        @for label in labels.iter().take(max) {
            a.label href={ (list.path()) "?q=" (percent_encode(label)) } title=(label) { (label) } " "
        }
        @if labels.len() > max { span.hint { (labels.len() - max) " more" } }
    }
}

fn row_name(list: List, row: &[Cell]) -> String {
    match (list, row) {
        (List::Mappings, [volume, client, ..]) => format!("{} on {}", volume.text(), client.text()),
        (List::BACKUP_SCHEDULES, [schedule, _, target, ..]) => format!("{} to {}", schedule.text(), target.text()),
        _ => row[0].text(),
    }
}

fn heading(Column { key, title, .. }: Column, is_number: bool, query: Option<&Query>) -> Markup {
    let class = is_number.then_some("number");
    let Some(query) = query else { return html! { th scope="col" class=[class] { (title) } } };
    let (order, next_is_descending) = match (key == query.sort, query.is_descending()) {
        // The largest and the busiest are looked for more often than the smallest.
        (false, _) => ("none", is_number || key.ends_with("_bytes")),
        (true, true) => ("descending", false),
        (true, false) => ("ascending", true),
    };
    html! {
        th scope="col" class=[class] aria-sort=(order) {
            a href=(query.query_string(key, next_is_descending, 1)) { (title) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(names: impl Iterator<Item = String>, query: &Query) -> String {
        let rows: Vec<_> = names.map(|name| vec![Cell::Text(name.into()); List::Volumes.columns().len()]).collect();
        let table = ListTable { list: List::Volumes, without: "", is_selectable: true, menu: &|_| RowMenu::default() };
        table.page(&rows, query).into_string()
    }

    #[test]
    fn user_input_is_escaped() {
        let page = page(["<c>".to_owned()].into_iter(), &Query { q: "\"><script>".into(), ..Query::default() });
        assert!(page.contains("&lt;c&gt;") && !page.contains("<c>") && !page.contains("<script>"), "{page}");
    }

    #[test]
    fn a_page_beyond_the_last_is_the_last_and_selects_only_its_own_rows() {
        let page = page((0..202).map(|n| n.to_string()), &Query { page: "99".into(), ..Query::default() });
        assert!(page.contains("page 3 of 3") && page.contains(">201<") && !page.contains(">199<"), "{page}");
        assert!(page.contains("value=\"200,201\""), "{page}");
    }
}
