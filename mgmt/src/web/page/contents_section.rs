//! The section of an object's page that lists what it contains: a server's devices, a pool's volumes, a
//! target's backups, or a peer's replications.

use maud::{Markup, html};
use pflex_common::mdm::MdmError;

use super::{list_table::ListTable, prose::prose, row_menu::RowMenu};
use crate::{
    login::Viewer,
    web::{
        App,
        lists::{List, offsite, selection, table::Cell},
        percent_encode,
    },
};

/// Maximum rows on an object's page, so that its events stay within reach; a link leads to the full list.
const MAX_ROWS: usize = 25;

/// Renders the contents of the object `name` of `list`; `None` for kinds of object that contain nothing.
pub(crate) async fn section(list: List, name: &str, app: &App, viewer: &Viewer) -> Option<Result<Markup, MdmError>> {
    let (list, without) = match list {
        List::Servers => (List::Devices, "server"),
        List::Pools => (List::Volumes, "pool"),
        List::BACKUP_TARGETS => (List::BACKUPS, "target"),
        List::PEERS => (List::REPLICATIONS, "peer"),
        _ => return None,
    };
    let mut omitted = 0;
    let table = match list {
        List::Volumes => selection::of_pool(app, viewer, name).await.map(|(table, more)| {
            omitted = more;
            table
        }),
        List::BACKUPS => offsite::backups(app, viewer, name).await,
        _ => list.sorted_table(app, viewer).await,
    };
    Some(table.map(|table| {
        let menu = |row: &[Cell]| RowMenu::of_row(list, row, app, viewer);
        let problem = table.warning.filter(|_| list == List::BACKUPS);
        html! {
            @if problem.is_none() || !table.rows.is_empty() {
                (render(&ListTable { list, without, is_selectable: false, menu: &menu }, table.rows, name, omitted))
            }
            @if let Some(problem) = problem { p.notice.bad { "Warning: " (prose(&problem)) } }
        }
    }))
}

/// Renders the rows that have `owner` in the column that the table leaves out. The owner has `omitted` further rows.
fn render(table: &ListTable<'_>, mut rows: Vec<Vec<Cell>>, owner: &str, omitted: usize) -> Markup {
    let list = table.list;
    let at = list.columns().iter().position(|column| column.key == table.without);
    rows.retain(|row| at.is_some_and(|at| row[at].text() == owner));
    let more = rows.len().saturating_sub(MAX_ROWS) + omitted;
    let filter = percent_encode(&format!("{}={owner}", table.without));
    html! {
        h2 { (list.title()) }
        @if rows.is_empty() { p.hint { "No " (list.title().to_lowercase()) "." } } @else {
            (table.table(&rows[..rows.len().min(MAX_ROWS)], None))
        }
        @if more > 0 {
            p.hint { a href={ (list.path()) "?q=" (filter) } { (more) " more" } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::web::lists::table::Integer;

    #[test]
    fn only_the_first_rows_of_the_owner_are_shown() {
        let list = List::Volumes;
        let row = |n: u64| {
            let mut row = vec![Cell::Text(if n == 0 { "fast2" } else { "fast" }.into()); list.columns().len()];
            row[0] = Cell::Integer(Integer::Number(n));
            row
        };
        let table = ListTable { list, without: "pool", is_selectable: false, menu: &|_| RowMenu::default() };
        let page = |pool| render(&table, (0..29).map(row).collect(), pool, 0).into_string();
        let fast = page("fast");
        assert!(fast.contains(">25<") && !fast.contains(">0<") && !fast.contains(">26<"), "{fast}");
        assert!(fast.contains("href=\"/volumes?q=pool%3Dfast\">3 more") && !fast.contains("Pool"), "{fast}");
        assert!(page("slow").contains("No volumes."));
    }
}
