//! The attachments section of a volume's or client's page.

use maud::{Markup, html};

use crate::web::lists::{List, attachments::COLUMNS, columns::Column, table::Cell};

/// Maximum attachments shown on an object's page; the list of attachments has them all.
const MAX_ROWS: usize = 500;

/// Renders rows of the list of attachments, without the column `own` that would repeat the page's object.
pub(crate) fn section(own: &str, rows: &[Vec<Cell>]) -> Markup {
    let is_shown = |column: &Column| column.key != own;
    html! {
        h2 { "Attachments" }
        @if rows.is_empty() { p.hint { "No attachments." } } @else {
            div.scroll tabindex="0" role="region" aria-label="Attachments" { table {
                thead { tr { @for column in COLUMNS { @if is_shown(column) { th scope="col" { (column.title) } } } } }
                tbody { @for row in rows.iter().take(MAX_ROWS) { tr {
                    @for (column, cell) in COLUMNS.iter().zip(row) { @if is_shown(column) { td { (cell.content()) } } }
                } } }
            } }
        }
        @if rows.len() > MAX_ROWS { p.hint { a href=(List::Attachments.path()) { (rows.len() - MAX_ROWS) " more" } } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_column_is_omitted_and_text_from_a_client_is_escaped() {
        let row = COLUMNS.iter().map(|column| Cell::Text(format!("<{}>", column.key).into())).collect();
        let page = section("volume", &[row]).into_string();
        assert!(page.contains("<td>&lt;client&gt;</td>") && page.contains("<td>&lt;reason&gt;</td>"), "{page}");
        assert!(!page.to_lowercase().contains("volume"), "{page}");
    }
}
