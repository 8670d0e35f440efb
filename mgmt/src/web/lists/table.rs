//! The web console's tables: one definition renders HTML, JSON and CSV, so that all have the same content. Query
//! parameters control filtering, sorting and paging. Pure.

use std::cmp::Ordering;

use maud::{Markup, html};
use pflex_common::display::csv::{self, LineEnding};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::{formatting, web::percent_encode};

const ROWS_PER_PAGE: usize = 100;
/// Maximum names shown in an HTML cell. A volume may be mapped to a thousand clients.
const MAX_NAMES: usize = 5;

/// A cell of a console table. JSON and CSV get the raw value, HTML a formatted one.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Cell {
    Text(String),
    /// A table cell with an object's name and the URL of its console page.
    Link(String, String),
    /// A table cell with an object's state, and the severity that colors it.
    State(String, Tone),
    /// A table cell with a list of names. HTML shows the first few, JSON and CSV all.
    Names(Vec<String>),
    Number(u64),
    Bytes(u64),
    /// A table cell with an IOPS or bandwidth limit and its display text; 0 is unlimited.
    Limit(u64, String),
    /// A table cell with capacity usage: used and total bytes.
    Usage(u64, u64),
    /// A table cell with a timestamp in milliseconds since 1970; 0 is shown as "never".
    Time(u64),
    /// A table cell with a duration in milliseconds; `None` if it is unknown or unlimited.
    Duration(Option<u64>),
}

/// The severity that colours an object's state in the console. Always shown with text, for colour-blind users.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Tone {
    Good,
    Busy,
    Warning,
    Bad,
    Quiet,
}

impl Tone {
    pub(crate) const fn class(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Busy => "busy",
            Self::Warning => "warning",
            Self::Bad => "bad",
            Self::Quiet => "quiet",
        }
    }

    /// Returns the severity, and so the display color, of a state reported by the cluster.
    pub(crate) fn from_state(word: &str) -> Self {
        match word {
            "ok" | "up" | "alive" | "in use" | "ACTIVE" | "leader" | "follower" | "done" | "resolved"
            | "in service" => Self::Good,
            "running" | "maintenance" | "in maintenance" | "draining" | "being drained" | "acknowledged" => Self::Busy,
            "critical" | "DOWN" | "unreachable" | "unavailable" | "lost" | "out of service" => Self::Bad,
            "info" | "learner" | "none" | "" | "NEVER-SEEN" => Self::Quiet,
            _ => Self::Warning,
        }
    }
}

/// The URL query parameters of a console table: filter, sort order, page and format.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Query {
    pub(crate) q: String,
    pub(crate) sort: String,
    pub(crate) down: String,
    pub(crate) page: String,
    pub(crate) format: String,
}

impl Query {
    fn is_descending(&self) -> bool {
        self.down == "1"
    }

    fn page(&self) -> usize {
        self.page.parse().unwrap_or(1).max(1)
    }

    fn query_string(&self, sort: &str, down: bool, page: usize) -> String {
        format!("?q={}&sort={}&down={}&page={page}", percent_encode(&self.q), percent_encode(sort), u8::from(down))
    }
}

/// A console table column's key (in JSON, CSV and URLs) and its title.
pub(crate) type Column = (&'static str, &'static str);

/// Whether pages show a column; exports have all. A volume's `used` bar already shows its `allocated_bytes`.
pub(crate) fn is_on_pages((key, _): &Column) -> bool {
    *key != "allocated_bytes"
}

/// The columns and rows of one of the console's object lists.
#[derive(Clone, Debug)]
pub(crate) struct Table {
    pub(crate) columns: &'static [Column],
    pub(crate) rows: Vec<Vec<Cell>>,
    /// A warning that the console shows above the table's rows.
    pub(crate) warning: Option<String>,
}

impl Table {
    /// Filters and sorts the console table's rows by the URL's `query`, without paging.
    pub(crate) fn filter_and_sort(mut self, query: &Query) -> Self {
        let wanted = query.q.to_lowercase();
        if !wanted.is_empty() {
            self.rows.retain(|row| row.iter().any(|cell| cell.contains(&wanted)));
        }
        if let Some(column) = self.columns.iter().position(|(key, _)| *key == query.sort) {
            self.rows.sort_by(|a, b| a[column].compare(&b[column]));
            if query.is_descending() {
                self.rows.reverse();
            }
        }
        self
    }

    pub(crate) fn json(&self) -> Value {
        let row = |row: &Vec<Cell>| {
            let pairs = self.columns.iter().zip(row).map(|((key, _), cell)| ((*key).to_owned(), cell.json()));
            Value::Object(pairs.collect::<Map<_, _>>())
        };
        Value::Array(self.rows.iter().map(row).collect())
    }

    pub(crate) fn csv(&self) -> String {
        let rows = self.rows.iter().map(|row| row.iter().map(Cell::text));
        csv::render(self.columns.iter().map(|(key, _)| *key), rows, LineEnding::CrLf)
    }

    /// Renders one page of a filtered and sorted table, with paging links. `api` is the path of its JSON and CSV
    /// exports.
    pub(crate) fn markup(&self, query: &Query, api: &str) -> Markup {
        let pages = self.rows.len().div_ceil(ROWS_PER_PAGE).max(1);
        let page = query.page().min(pages);
        let shown = self.rows.iter().skip((page - 1) * ROWS_PER_PAGE).take(ROWS_PER_PAGE);
        let columns: Vec<_> = self.columns.iter().filter(|column| is_on_pages(column)).collect();
        let file = |format: &str| {
            format!("{api}{}&format={format}", query.query_string(&query.sort, query.is_descending(), 1))
        };
        html! {
            div.scroll tabindex="0" role="region" aria-label="Table" {
                table {
                    thead { tr { @for (key, title) in columns.iter().copied() {
                        @let sorted = *key == query.sort;
                        @let order = if !sorted { "none" } else if query.is_descending() { "descending" } else { "ascending" };
                        th scope="col" aria-sort=(order) {
                            a href=(query.query_string(key, sorted && !query.is_descending(), 1)) { (title) }
                        }
                    } } }
                    tbody {
                        @for row in shown { tr { @for (column, cell) in self.columns.iter().zip(row) {
                            @if is_on_pages(column) { (cell.markup()) }
                        } } }
                        @if self.rows.is_empty() { tr { td.empty colspan=(columns.len()) {
                            @if query.q.is_empty() { "No entries." } @else { "No entries match “" (query.q) "”." }
                        } } }
                    }
                }
            }
            p.table-foot {
                span { (self.rows.len()) @if self.rows.len() == 1 { " row" } @else { " rows" } }
                @if pages > 1 {
                    @if page > 1 { a href=(query.query_string(&query.sort, query.is_descending(), page - 1)) { "Previous" } }
                    span { "page " (page) " of " (pages) }
                    @if page < pages { a href=(query.query_string(&query.sort, query.is_descending(), page + 1)) { "Next" } }
                }
                a href=(file("csv")) download { "CSV" }
                a href=(file("json")) { "JSON" }
            }
        }
    }
}

impl Cell {
    /// Whether the table cell matches a lower-case search filter. A state matches by its API value and by its displayed
    /// label.
    fn contains(&self, filter: &str) -> bool {
        self.text().to_lowercase().contains(filter)
            || matches!(self, Self::State(word, _) if formatting::state(word).contains(filter))
    }

    pub(crate) fn text(&self) -> String {
        match self {
            Self::Text(text) | Self::Link(text, _) | Self::State(text, _) => text.clone(),
            Self::Names(names) => names.join(", "),
            Self::Number(number) | Self::Bytes(number) | Self::Limit(number, _) => number.to_string(),
            Self::Usage(part, _) => part.to_string(),
            Self::Time(0) => String::new(),
            Self::Time(ms) => formatting::time(*ms),
            Self::Duration(ms) => ms.map(|ms| ms.to_string()).unwrap_or_default(),
        }
    }

    fn json(&self) -> Value {
        match self {
            Self::Text(_) | Self::Link(..) | Self::State(..) | Self::Names(_) => json!(self.text()),
            Self::Number(number) | Self::Bytes(number) | Self::Usage(number, _) | Self::Limit(number, _) => {
                json!(number)
            }
            Self::Time(0) => Value::Null,
            Self::Time(_) => json!(self.text()),
            Self::Duration(ms) => json!(ms),
        }
    }

    fn compare(&self, other: &Self) -> Ordering {
        let number = |cell: &Self| match cell {
            Self::Number(number) | Self::Bytes(number) | Self::Time(number) => Some(*number),
            Self::Usage(part, whole) => Some(formatting::percent(*part, *whole)),
            Self::Duration(ms) => Some(ms.unwrap_or(u64::MAX)),
            Self::Limit(0, _) => Some(u64::MAX),
            Self::Limit(most, _) => Some(*most),
            Self::Text(_) | Self::Link(..) | Self::State(..) | Self::Names(_) => None,
        };
        match (number(self), number(other)) {
            (Some(a), Some(b)) => a.cmp(&b),
            _ => self.text().to_lowercase().cmp(&other.text().to_lowercase()),
        }
    }

    pub(crate) fn markup(&self) -> Markup {
        let class = match self {
            Self::Number(_) | Self::Bytes(_) | Self::Limit(..) => "number",
            Self::Usage(..) => "fill",
            Self::Text(_) | Self::Link(..) | Self::State(..) | Self::Names(_) | Self::Time(_) | Self::Duration(_) => "",
        };
        html! { td class=(class) { (self.content()) } }
    }

    /// Renders a console table cell's content as HTML.
    pub(crate) fn content(&self) -> Markup {
        html! {
            @match self {
                Self::Text(text) => (crate::web::page::prose::prose(text)),
                Self::Link(text, href) => a href=(href) { (text) },
                Self::State(word, tone) => span class={ "state " (tone.class()) } { (formatting::state(word)) },
                Self::Names(names) => {
                    (names[..names.len().min(MAX_NAMES)].join(", "))
                    @if names.len() > MAX_NAMES { " and " (names.len() - MAX_NAMES) " more" }
                },
                Self::Number(number) => (number),
                Self::Limit(0, _) => "no limit",
                Self::Limit(_, written) => (written),
                Self::Bytes(bytes) => (formatting::size(*bytes)),
                Self::Usage(part, whole) => { (bar(*part, *whole)) " " (formatting::size(*part)) " of " (formatting::size(*whole)) },
                Self::Time(0) => "never",
                Self::Time(ms) => (time(*ms)),
                Self::Duration(None) => "–",
                Self::Duration(Some(ms)) => (formatting::duration(*ms)),
            }
        }
    }
}

/// Renders a timestamp, which the browser shows in its own time zone.
pub(crate) fn time(ms: u64) -> Markup {
    let text = formatting::time(ms);
    html! { time datetime=(text) { (text.get(..19).unwrap_or(&text).replace('T', " ")) " UTC" } }
}

/// Renders an HTML utilisation bar that shows `part` as a share of `whole`.
pub(crate) fn bar(part: u64, whole: u64) -> Markup {
    let percent = formatting::percent(part, whole);
    html! { meter min="0" max="100" low="80" high="90" optimum="0" value=(percent) aria-label="used" { (percent) " %" } }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> Table {
        let row = |name: &str, size| vec![Cell::Text(name.into()), Cell::Bytes(size)];
        Table {
            warning: None,
            columns: &[("name", "Name"), ("size", "Size")],
            rows: vec![row("b", 9), row("=a", 10), row("<c>", 1)],
        }
    }

    fn names(query: &str) -> Vec<String> {
        let pairs: Vec<_> = query.split('&').filter_map(|pair| pair.split_once('=')).collect();
        let of =
            |key| pairs.iter().find(|(name, _)| *name == key).map(|(_, value)| (*value).to_owned()).unwrap_or_default();
        let query = Query { q: of("q"), sort: of("sort"), down: of("down"), ..Query::default() };
        table().filter_and_sort(&query).rows.iter().map(|row| row[0].text()).collect()
    }

    #[test]
    fn the_query_filters_and_sorts() {
        assert_eq!(names("sort=size"), ["<c>", "b", "=a"]);
        assert_eq!(names("sort=size&down=1"), ["=a", "b", "<c>"]);
        assert_eq!(names("q=A"), ["=a"]);
        assert_eq!(names("sort=nonsense"), ["b", "=a", "<c>"]);
    }

    #[test]
    fn user_input_is_escaped_in_html_and_csv() {
        let page = table().markup(&Query { q: "\"><script>".into(), ..Query::default() }, "/api").into_string();
        assert!(page.contains("&lt;c&gt;") && !page.contains("<c>") && !page.contains("<script>"), "{page}");
        assert_eq!(table().csv(), "name,size\r\nb,9\r\n'=a,10\r\n<c>,1\r\n");
        assert_eq!(table().json()[1], json!({"name": "=a", "size": 10}));
    }

    #[test]
    fn a_page_names_the_first_of_many_and_a_file_all() {
        let names = |count| Cell::Names((0..count).map(|n| format!("client-{n}")).collect());
        assert_eq!(
            names(1_024).content().into_string(),
            "client-0, client-1, client-2, client-3, client-4 and 1019 more"
        );
        assert_eq!(names(5).content().into_string(), "client-0, client-1, client-2, client-3, client-4");
        assert!(names(1_024).text().ends_with(", client-1023") && names(1_024).json() == names(1_024).text());
    }

    #[test]
    fn pages_show_the_label_of_a_state_and_exports_its_api_value() {
        let cell = Cell::State("lost".into(), Tone::Bad);
        assert!(cell.content().into_string().contains(">down<"));
        assert_eq!((cell.text(), cell.json()), ("lost".to_owned(), json!("lost")));
        assert!(cell.contains("down") && cell.contains("lost") && !cell.contains("active"));
    }

    #[test]
    fn no_limit_is_the_highest_one() {
        let limit = |most| Cell::Limit(most, formatting::size(most));
        assert_eq!([limit(0), limit(1 << 20)].map(|cell| cell.content().into_string()), ["no limit", "1 MiB"]);
        assert_eq!((limit(0).compare(&limit(9)), limit(0).json()), (Ordering::Greater, json!(0)));
    }

    #[test]
    fn a_long_table_has_pages_and_one_beyond_the_last_is_the_last() {
        let rows = (0..250).map(|n| vec![Cell::Number(n)]).collect();
        let table = Table { warning: None, columns: &[("n", "N")], rows };
        let page = table.markup(&Query { page: "99".into(), ..Query::default() }, "/api").into_string();
        assert!(page.contains("page 3 of 3") && page.contains(">249<") && !page.contains(">199<"));
    }
}
