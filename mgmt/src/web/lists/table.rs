//! The web console's tables: one definition renders HTML, JSON and CSV, so that all have the same content. Query
//! parameters control filtering, sorting and paging. Pure.

use std::cmp::Ordering;

use maud::{Markup, html};
use pflex_common::display::{
    csv::{self, LineEnding},
    names::{natural_order, without_repeated_kind},
};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::columns::Column;
use crate::{formatting, web::percent_encode};

/// Maximum names shown in an HTML cell. A volume may be mapped to a thousand clients.
const MAX_NAMES: usize = 5;
/// The percentages at which a usage bar warns, unless its object has its own.
const DEFAULT_THRESHOLDS: [u64; 2] = [80, 90];

/// The key of the column that holds an object's `key=value` labels.
pub(crate) const LABELS: &str = "labels";

/// A cell of a console table. JSON and CSV get the raw value, HTML a formatted one.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Cell {
    Text(Text),
    Integer(Integer),
    /// A table cell with a timestamp in milliseconds since 1970; 0 is shown as a dash.
    Time(u64),
    /// A table cell with a duration in milliseconds; `None` if it is unknown or unlimited.
    Duration(Option<u64>),
}

/// A cell that is a string in JSON.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Text {
    Plain(String),
    /// A generated identifier, which is never wrapped.
    Id(String),
    /// A table cell with an object's name and the URL of its console page.
    Link(String, String),
    /// A table cell with an object's state, and the severity that colors it.
    State(String, Tone),
    /// A table cell with a list of names. HTML shows the first few, JSON and CSV all.
    Names(Vec<String>),
}

/// A cell that is an integer in JSON.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Integer {
    Number(u64),
    Bytes(u64),
    /// A table cell with an IOPS or bandwidth limit and its display text; 0 is unlimited.
    Limit(u64, String),
    /// A table cell with capacity usage: used and total bytes.
    Usage(u64, u64),
    /// A pool's used and total bytes, and the percentages at which it counts as filling and as nearly full.
    PoolUsage(u64, u64, [u64; 2]),
    /// A volume's allocated bytes and its size. A fully written volume is normal, so the bar never warns.
    Allocated(u64, u64),
    /// The bytes that a transfer has done, and its total if that is known.
    Progress(u64, Option<u64>),
    Percent(u64),
    /// Current requests per second.
    Iops(u64),
    /// Current bytes per second.
    Bandwidth(u64),
    /// A duration that is always known.
    Millis(u64),
    Micros(u64),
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
            "critical" | "DOWN" | "unreachable" | "stalled" | "unavailable" | "lost" | "out of service" => Self::Bad,
            "info" | "learner" | "none" | "" | "NEVER-SEEN" | "NVME-HOST" => Self::Quiet,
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
    /// Only for events: the least severity, and how far to look back.
    pub(crate) severity: String,
    pub(crate) hours: String,
}

impl Query {
    pub(crate) fn is_descending(&self) -> bool {
        self.down == "1"
    }

    pub(crate) fn page(&self) -> usize {
        self.page.parse().unwrap_or(1).max(1)
    }

    pub(crate) fn query_string(&self, sort: &str, down: bool, page: usize) -> String {
        let mut text =
            format!("?q={}&sort={}&down={}&page={page}", percent_encode(&self.q), percent_encode(sort), u8::from(down));
        for (key, value) in [("severity", &self.severity), ("hours", &self.hours)] {
            text.extend((!value.is_empty()).then(|| format!("&{key}={}", percent_encode(value))));
        }
        text
    }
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
    pub(crate) fn filter_and_sort(self, query: &Query) -> Self {
        self.filter_and_sort_by_first(usize::MAX, query)
    }

    /// Like [`Self::filter_and_sort`], but plain text is searched for only in the first `searched` columns.
    pub(crate) fn filter_and_sort_by_first(mut self, searched: usize, query: &Query) -> Self {
        let wanted = query.q.to_lowercase();
        let columns = self.columns;
        if wanted.contains('=') && columns.iter().any(|column| [LABELS, "target", "peer"].contains(&column.key)) {
            self.rows.retain(|row| meets_conditions(columns, row, query.q.trim()));
        } else if !wanted.is_empty() {
            self.rows.retain(|row| row.iter().take(searched).any(|cell| cell.contains(&wanted)));
        }
        if let Some(column) = self.columns.iter().position(|column| column.key == query.sort) {
            self.rows.sort_by(|a, b| a[column].compare(&b[column]));
            if query.is_descending() {
                self.rows.reverse();
            }
        }
        self
    }

    pub(crate) fn json(&self) -> Value {
        let row = |row: &Vec<Cell>| {
            let pairs = self.columns.iter().zip(row).map(|(column, cell)| (column.key.to_owned(), cell.json()));
            Value::Object(pairs.collect::<Map<_, _>>())
        };
        Value::Array(self.rows.iter().map(row).collect())
    }

    pub(crate) fn csv(&self) -> String {
        let rows = self.rows.iter().map(|row| row.iter().map(Cell::text));
        csv::render(self.columns.iter().map(|column| column.key), rows, LineEnding::CrLf)
    }
}

/// Whether a row meets all terms of a filter: `key=value` and `key!=value` compare a label or a column exactly, `key=`
/// requires any value, and other words are searched for.
fn meets_conditions(columns: &[Column], row: &[Cell], filter: &str) -> bool {
    let cell = |wanted: &str| columns.iter().zip(row).find(|(column, _)| column.key == wanted).map(|(_, cell)| cell);
    let labels = if let Some(Cell::Text(Text::Names(labels))) = cell(LABELS) { labels.as_slice() } else { &[] };
    let has = |key: &str, value: &str| {
        let is_it = |found: &str| if value.is_empty() { !found.is_empty() } else { found == value };
        labels.iter().filter_map(|label| label.split_once('=')).any(|label| label.0 == key && is_it(label.1))
            || match cell(key) {
                Some(Cell::Text(Text::Names(names))) => names.iter().any(|name| is_it(name)),
                Some(Cell::Text(Text::State(word, _))) => is_it(word) || is_it(formatting::state(word)),
                cell => cell.is_some_and(|cell| is_it(&cell.text())),
            }
    };
    let holds = |term: &str| match term.split_once('=') {
        Some((key, value)) => key.strip_suffix('!').map_or_else(|| has(key, value), |key| !has(key, value)),
        None => row.iter().any(|cell| cell.contains(&term.to_lowercase())),
    };
    // A value may contain the characters that separate terms.
    filter.split_once('=').is_some_and(|(key, value)| has(key, value))
        || filter.split([' ', ',']).filter(|term| !term.is_empty()).all(holds)
}

impl Cell {
    /// Whether the table cell matches a lower-case search filter. A state matches by its API value and by its displayed
    /// label.
    fn contains(&self, filter: &str) -> bool {
        // Rows must not come and go with their load.
        if matches!(self, Self::Integer(Integer::Iops(_) | Integer::Bandwidth(_) | Integer::Micros(_))) {
            return false;
        }
        self.text().to_lowercase().contains(filter)
            || matches!(self, Self::Text(Text::State(word, _)) if formatting::state(word).contains(filter))
    }

    pub(crate) fn text(&self) -> String {
        match self {
            Self::Text(text) => text.text(),
            Self::Integer(integer) => integer.value().to_string(),
            Self::Time(0) => String::new(),
            Self::Time(ms) => formatting::time(*ms),
            Self::Duration(ms) => ms.map(|ms| ms.to_string()).unwrap_or_default(),
        }
    }

    fn json(&self) -> Value {
        match self {
            Self::Text(text) => text.text().into(),
            Self::Integer(integer) => integer.value().into(),
            Self::Time(0) => Value::Null,
            Self::Time(_) => json!(self.text()),
            Self::Duration(ms) => json!(ms),
        }
    }

    fn compare(&self, other: &Self) -> Ordering {
        let number = |cell: &Self| match cell {
            Self::Integer(Integer::Usage(part, whole) | Integer::PoolUsage(part, whole, _)) => {
                Some(formatting::percent(*part, *whole))
            }
            Self::Integer(Integer::Limit(0, _)) | Self::Duration(None) => Some(u64::MAX),
            Self::Integer(integer) => Some(integer.value()),
            Self::Time(ms) | Self::Duration(Some(ms)) => Some(*ms),
            Self::Text(_) => None,
        };
        match (number(self), number(other)) {
            (Some(a), Some(b)) => a.cmp(&b),
            _ => natural_order(&self.text().to_lowercase(), &other.text().to_lowercase()),
        }
    }

    /// Returns the CSS class of the cell's `td`.
    pub(crate) const fn class(&self) -> Option<&'static str> {
        match self {
            Self::Integer(integer) => match integer {
                Integer::Number(_) | Integer::Bytes(_) | Integer::Limit(..) => Some("number"),
                Integer::Percent(_) | Integer::Iops(_) | Integer::Bandwidth(_) | Integer::Micros(_) => Some("number"),
                Integer::Usage(..) | Integer::PoolUsage(..) | Integer::Allocated(..) | Integer::Progress(..) => {
                    Some("fill")
                }
                Integer::Millis(_) => None,
            },
            Self::Text(Text::Link(..) | Text::Id(_)) => Some("name"),
            Self::Text(Text::Plain(_) | Text::State(..) | Text::Names(_)) | Self::Time(_) | Self::Duration(_) => None,
        }
    }

    /// Renders a console table cell's content as HTML.
    pub(crate) fn content(&self) -> Markup {
        html! {
            @match self {
                Self::Text(text) => (text.content()),
                Self::Integer(integer) => (integer.content()),
                Self::Time(0) | Self::Duration(None) => "–",
                Self::Time(ms) => (time(*ms)),
                Self::Duration(Some(ms)) => (formatting::duration(*ms)),
            }
        }
    }
}

impl Text {
    pub(super) fn text(&self) -> String {
        match self {
            Self::Plain(text) | Self::Id(text) | Self::Link(text, _) | Self::State(text, _) => text.clone(),
            Self::Names(names) => names.join(", "),
        }
    }

    pub(crate) fn content(&self) -> Markup {
        html! {
            @match self {
                Self::Plain(text) => (crate::web::page::prose::prose(text)),
                Self::Id(id) => (id),
                Self::Link(text, href) => a href=(href) { (without_repeated_kind(text)) },
                Self::State(word, tone) => span class={ "state " (tone.class()) } { (formatting::state(word)) },
                Self::Names(names) => {
                    (first_names(names))
                    @if names.len() > MAX_NAMES { " and " (names.len() - MAX_NAMES) " more" }
                },
            }
        }
    }
}

impl<T: Into<String>> From<T> for Text {
    fn from(text: T) -> Self {
        Self::Plain(text.into())
    }
}

impl Integer {
    const fn value(&self) -> u64 {
        match *self {
            Self::Number(value)
            | Self::Bytes(value)
            | Self::Limit(value, _)
            | Self::Millis(value)
            | Self::Micros(value) => value,
            Self::Percent(value) | Self::Iops(value) | Self::Bandwidth(value) | Self::Progress(value, _) => value,
            Self::Usage(part, _) | Self::PoolUsage(part, ..) | Self::Allocated(part, _) => part,
        }
    }

    fn content(&self) -> Markup {
        html! {
            @match self {
                Self::Number(number) => (number),
                Self::Limit(0, _) => "no limit",
                Self::Limit(_, written) => (written),
                Self::Bytes(bytes) => (formatting::size(*bytes)),
                Self::Usage(part, whole) => { (bar(*part, *whole)) " " (share(*part, *whole)) },
                Self::PoolUsage(part, whole, thresholds) => {
                    (meter(*part, *whole, Some(*thresholds))) " " (share(*part, *whole))
                },
                Self::Allocated(part, whole) => { (meter(*part, *whole, None)) " " (formatting::size(*part)) },
                Self::Progress(done, total) => {
                    @let total = total.filter(|total| *total > 0);
                    progress max=[total] value=[total.map(|_| done)] aria-label="transferred" {}
                    " " (total.map_or_else(|| formatting::size(*done), |total| share(*done, total)))
                },
                Self::Percent(percent) => { (percent) " %" },
                Self::Iops(0) | Self::Bandwidth(0) => span.idle { "0" },
                Self::Iops(iops) => (iops),
                Self::Bandwidth(bytes) => { (formatting::size(*bytes)) "/s" },
                Self::Millis(ms) => (formatting::duration(*ms)),
                Self::Micros(us) => (formatting::latency(*us as f64)),
            }
        }
    }
}

impl<T: Into<u64>> From<T> for Integer {
    fn from(number: T) -> Self {
        Self::Number(number.into())
    }
}

fn first_names(names: &[String]) -> String {
    let mut names: Vec<&str> = names.iter().map(String::as_str).collect();
    names.sort_by(|a, b| natural_order(a, b));
    names[..names.len().min(MAX_NAMES)].join(", ")
}

/// Renders a timestamp, which the browser shows in its own time zone.
pub(crate) fn time(ms: u64) -> Markup {
    let text = formatting::time(ms);
    html! { time datetime=(text) { (text.get(..19).unwrap_or(&text).replace('T', " ")) " UTC" } }
}

/// Renders an HTML utilisation bar that shows `part` as a share of `whole`.
pub(crate) fn bar(part: u64, whole: u64) -> Markup {
    meter(part, whole, Some(DEFAULT_THRESHOLDS))
}

/// Renders a bar that changes its colour at the two percentages of `thresholds`.
fn meter(part: u64, whole: u64, thresholds: Option<[u64; 2]>) -> Markup {
    let percent = formatting::percent(part, whole);
    // A meter takes its new colour only above a bound, and a pool its new state at the threshold.
    let bound = |at: usize| thresholds.map(|thresholds| format!("{}.5", thresholds[at].saturating_sub(1)));
    html! {
        meter min="0" max="100" low=[bound(0)] high=[bound(1)] optimum="0" value=(percent) aria-label="used" {
            (percent) " %"
        }
    }
}

fn share(part: u64, whole: u64) -> String {
    format!("{} of {}", formatting::size(part), formatting::size(whole))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::web::lists::columns::rows;

    rows! {
        SIZED, fn sized(name: &str, size: u64) {
            "name", "Name": TEXT = name,
            "size", "Size": INTEGER = Integer::Bytes(size),
        }

        LABELLED, fn row(name: &str, pool: &str, labels: &[&str]) {
            "name", "": TEXT = name,
            "pool", "": TEXT = pool,
            "labels", "": TEXT = Text::Names(labels.iter().map(ToString::to_string).collect()),
        }
    }

    fn table() -> Table {
        Table { warning: None, columns: SIZED, rows: vec![sized("b", 9), sized("=a", 10), sized("<c>", 1)] }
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
    fn user_input_is_escaped_in_csv() {
        assert_eq!(table().csv(), "name,size\r\nb,9\r\n'=a,10\r\n<c>,1\r\n");
        assert_eq!(table().json()[1], json!({"name": "=a", "size": 10}));
    }

    #[test]
    fn a_page_names_the_first_of_many_and_a_file_all() {
        let names = |count| Cell::Text(Text::Names((0..count).map(|n| format!("client-{n}")).collect()));
        assert_eq!(
            names(1_024).content().into_string(),
            "client-0, client-1, client-2, client-3, client-4 and 1019 more"
        );
        assert_eq!(names(5).content().into_string(), "client-0, client-1, client-2, client-3, client-4");
        assert!(names(1_024).text().ends_with(", client-1023") && names(1_024).json() == names(1_024).text());
    }

    #[test]
    fn pages_show_the_label_of_a_state_and_exports_its_api_value() {
        let cell = Cell::Text(Text::State("lost".into(), Tone::Bad));
        assert!(cell.content().into_string().contains(">down<"));
        assert_eq!((cell.text(), cell.json()), ("lost".to_owned(), json!("lost")));
        assert!(cell.contains("down") && cell.contains("lost") && !cell.contains("active"));
    }

    #[test]
    fn no_limit_is_the_highest_one() {
        let limit = |most| Cell::Integer(Integer::Limit(most, formatting::size(most)));
        assert_eq!([limit(0), limit(1 << 20)].map(|cell| cell.content().into_string()), ["no limit", "1 MiB"]);
        assert_eq!((limit(0).compare(&limit(9)), limit(0).json()), (Ordering::Greater, json!(0)));
    }

    #[test]
    fn allocated_space_sorts_by_bytes_and_rates_do_not_match_a_filter() {
        assert_eq!(
            Cell::Integer(Integer::Allocated(10, 1_000)).compare(&Cell::Integer(Integer::Allocated(9, 10))),
            Ordering::Greater
        );
        assert_eq!(Cell::Integer(Integer::Allocated(10, 1_000)).json(), json!(10));
        assert!(!Cell::Integer(Integer::Iops(17)).contains("17") && Cell::Integer(Integer::Number(17)).contains("17"));
    }

    #[test]
    fn a_filter_with_conditions_matches_labels_and_columns_exactly() {
        let rows = vec![
            row("db", "fast", &["env=prod", "team=Data base"]),
            row("web", "fast2", &["env=production"]),
            row("tmp", "fast", &[]),
        ];
        let table = Table { warning: None, columns: LABELLED, rows };
        for (q, expected) in [
            ("env=prod", "db"),
            ("env!=prod", "web tmp"),
            ("env=", "db web"),
            ("pool=fast", "db tmp"),
            ("pool=fast, env!=prod", "tmp"),
            ("env= WE", "web"),
            ("team=Data base", "db"),
            ("prod", "db web"),
            ("=", ""),
        ] {
            let found = table.clone().filter_and_sort(&Query { q: q.into(), ..Query::default() }).rows;
            assert_eq!(found.iter().map(|row| row[0].text()).collect::<Vec<_>>().join(" "), expected, "{q}");
        }
        let by_name = table.filter_and_sort_by_first(1, &Query { q: "prod".into(), ..Query::default() });
        assert!(by_name.rows.is_empty(), "only labels have this text");
    }

    #[test]
    fn pages_order_names_naturally_and_do_not_repeat_a_kind() {
        let rows = vec![sized("sds10", 1), sized("SDS9", 1), sized("sds2", 1)];
        let query = Query { sort: "name".into(), ..Query::default() };
        let sorted = Table { rows, ..table() }.filter_and_sort(&query).rows;
        assert_eq!(sorted.iter().map(|row| row[0].text()).collect::<Vec<_>>(), ["sds2", "SDS9", "sds10"]);
        for (text, page, export) in [
            (Text::Names(vec!["sdc10".into(), "sdc2".into()]), "sdc2, sdc10", "sdc10, sdc2"),
            (Text::Link("mdm mdm1".into(), "/".into()), "<a href=\"/\">mdm1</a>", "mdm mdm1"),
            (Text::from("used by sdc sdc1"), "used by sdc1", "used by sdc sdc1"),
        ] {
            assert_eq!((text.content().into_string().as_str(), text.text().as_str()), (page, export));
        }
    }
}
