//! The section of an object's page that lists what it contains: a server's devices, or a pool's volumes.

use maud::{Markup, html};
use pflex_common::mdm::MdmError;

use crate::{
    login::Viewer,
    web::{
        App,
        lists::{
            List,
            table::{Column, Table, is_on_pages},
        },
        percent_encode,
    },
};

/// Maximum rows on an object's page; a link leads to the full list.
const MAX_ROWS: usize = 100;

/// Renders the contents of the object `name` of `list`; `None` for kinds of object that contain nothing.
pub(crate) async fn section(list: List, name: &str, app: &App, viewer: &Viewer) -> Option<Result<Markup, MdmError>> {
    let (contents, owner_key) = match list {
        List::Servers => (List::Devices, "server"),
        List::Pools => (List::Volumes, "pool"),
        _ => return None,
    };
    Some(contents.table(app, viewer, "").await.map(|table| render(contents, &table, owner_key, name)))
}

/// Renders the rows whose column `owner_key` is `owner`, without that column.
fn render(list: List, table: &Table, owner_key: &str, owner: &str) -> Markup {
    let at = table.columns.iter().position(|(key, _)| *key == owner_key);
    let rows: Vec<_> = table.rows.iter().filter(|row| at.is_some_and(|at| row[at].text() == owner)).collect();
    let is_shown = |column: &Column| column.0 != owner_key && is_on_pages(column);
    html! {
        h2 { (list.title()) }
        @if rows.is_empty() { p.hint { "No " (list.title().to_lowercase()) "." } } @else {
            div.scroll tabindex="0" role="region" aria-label=(list.title()) { table {
                thead { tr { @for column in table.columns { @if is_shown(column) { th scope="col" { (column.1) } } } } }
                tbody { @for row in rows.iter().take(MAX_ROWS) { tr {
                    @for (column, cell) in table.columns.iter().zip(*row) { @if is_shown(column) { (cell.markup()) } }
                } } }
            } }
        }
        @if rows.len() > MAX_ROWS {
            p.hint { a href={ (list.path()) "?q=" (percent_encode(owner)) } { (rows.len() - MAX_ROWS) " more" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::web::lists::table::Cell;

    #[test]
    fn only_the_first_rows_of_the_owner_are_shown() {
        let row = |n: u64| vec![Cell::Number(n), Cell::Text(if n == 0 { "fast2" } else { "fast" }.into())];
        let table =
            Table { columns: &[("name", "Name"), ("pool", "Pool")], rows: (0..104).map(row).collect(), warning: None };
        let page = render(List::Volumes, &table, "pool", "fast").into_string();
        assert!(page.contains(">100<") && !page.contains(">0<") && !page.contains(">101<"), "{page}");
        assert!(page.contains("href=\"/volumes?q=fast\">3 more") && !page.contains("Pool"), "{page}");
        assert!(render(List::Volumes, &table, "pool", "slow").into_string().contains("No volumes."));
    }
}
