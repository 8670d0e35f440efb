//! The charts of the overview and of each object's page, with their time range selector.

mod axes;
mod svg_chart;

use axes::Unit;
use maud::{Markup, html};
use pflex_admin::mdm_read;
use pflex_proto::pb::{Event, ListEventsRequest};
use serde::Deserialize;
use svg_chart::{Chart, Timeline};

use crate::{
    cluster::Object,
    formatting,
    login::Viewer,
    metric_downsampling::{Metric, Point, tier_for},
    object_history::History,
    web::{App, history_api::find_object, lists::List},
};

const DAY_S: u64 = 86_400;
/// Maximum number of events marked on a chart; the newest are shown.
const MAX_MARKS: u32 = 50;

const CHARTS: [Chart; 4] = [
    Chart {
        title: "IOPS",
        unit: Unit::RequestsPerSecond,
        lines: [("read", Metric::ReadsPerSecond), ("write", Metric::WritesPerSecond)],
    },
    Chart {
        title: "Bandwidth",
        unit: Unit::BytesPerSecond,
        lines: [("read", Metric::ReadBytesPerSecond), ("write", Metric::WrittenBytesPerSecond)],
    },
    Chart {
        title: "Latency",
        unit: Unit::Microseconds,
        lines: [("p50", Metric::LatencyP50), ("p99", Metric::LatencyP99)],
    },
    space_chart("capacity"),
];
const VOLUME_CHARTS: [Chart; 4] = [CHARTS[0], CHARTS[1], CHARTS[2], space_chart("size")];

const fn space_chart(limit: &'static str) -> Chart {
    Chart { title: "Space", unit: Unit::Bytes, lines: [("used", Metric::UsedBytes), (limit, Metric::CapacityBytes)] }
}

/// A selectable time range.
#[derive(Clone, Copy)]
struct Range {
    label: &'static str,
    /// The range's names in URLs: the present one, and that of release 0.3.0.
    names: [&'static str; 2],
    length_s: u64,
    /// Interval between the ticks of the time axis; few enough for a phone.
    step_s: u64,
}

const RANGES: [Range; 5] = [
    Range { label: "15 min", names: ["15m", "15 min"], length_s: 900, step_s: 300 },
    Range { label: "1 h", names: ["1h", "hour"], length_s: 3_600, step_s: 900 },
    Range { label: "24 h", names: ["24h", "day"], length_s: DAY_S, step_s: DAY_S / 4 },
    Range { label: "7 d", names: ["7d", "week"], length_s: 7 * DAY_S, step_s: 2 * DAY_S },
    Range { label: "30 d", names: ["30d", "month"], length_s: 30 * DAY_S, step_s: 7 * DAY_S },
];

/// The query string of a page with charts.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct RangeQuery {
    range: String,
}

impl RangeQuery {
    fn range(&self) -> Range {
        RANGES.into_iter().find(|range| range.names.contains(&self.range.as_str())).unwrap_or(RANGES[0])
    }
}

/// Renders the cluster's charts, with marks for `events`. Does not call the MDM.
pub(crate) async fn overview(app: &App, events: &[Event], query: &RangeQuery) -> Markup {
    render(app, Some(Object::Cluster), &CHARTS, events.to_vec(), query.range()).await
}

/// Renders the charts of the object `name`; nothing if objects of this list have no metrics.
pub(crate) async fn section(list: List, name: &str, app: &App, viewer: &Viewer, query: &RangeQuery) -> Markup {
    let (noun, charts) = match list.noun() {
        Some(noun @ "volume") => (noun, &VOLUME_CHARTS[..]),
        Some(noun @ ("pool" | "sds" | "device")) => (noun, &CHARTS[..]),
        // A client has no space of its own.
        Some(noun @ "sdc") => (noun, &CHARTS[..3]),
        _ => return html! {},
    };
    // The page's other sections report a failing MDM.
    let found = find_object(noun, name, app, viewer).await.ok().flatten();
    let range = query.range();
    // Events are kept by name, so those before the object's creation belong to an earlier object.
    let created_at_ms = found.map_or(0, |(_, created_at_ms)| created_at_ms);
    let since_ms = formatting::now_ms().saturating_sub(range.length_s * 1_000).max(created_at_ms);
    let request =
        ListEventsRequest { object: format!("{noun} {name}"), since_ms, limit: MAX_MARKS, ..Default::default() };
    let events = mdm_read!(viewer.caller, Insight.events(request)).unwrap_or_default().events;
    render(app, found.map(|(object, _)| object), charts, events, range).await
}

async fn render(app: &App, object: Option<Object>, charts: &[Chart], mut events: Vec<Event>, range: Range) -> Markup {
    let now_s = formatting::now_ms() / 1_000;
    let history = match object {
        Some(object) => or_empty(app.store.history(object, now_s, range.length_s).await),
        None => History::default(),
    };
    let period_s = now_s.saturating_sub(range.length_s)..now_s;
    events.retain(|event| event.at_ms / 1_000 >= period_s.start);
    let timeline = Timeline { period_s, step_s: range.step_s, history: &history, events: &events };
    html! {
        div.head #history {
            h2 { @if charts.len() == CHARTS.len() { "IO and space" } @else { "IO" } }
            nav.ranges aria-label="Chart time range" { @for other in RANGES {
                @let current = (other.label == range.label).then_some("true");
                a href={ "?range=" (other.names[0]) "#history" } aria-current=[current] { (other.label) }
            } }
        }
        section #charts data-live {
            div.charts data-from=(timeline.period_s.start * 1_000) data-until=(now_s * 1_000)
                data-step=(range.step_s * 1_000) data-span=(history.span_s * 1_000)
                data-events=(timeline.events_json()) {
                @for chart in charts { (chart.markup(&timeline)) }
            }
            p.hint.chart-foot {
                @if history.span_s > 0 {
                    "Each point is the mean of " (formatting::duration(history.span_s * 1_000))
                    "; the legends show the newest. "
                }
                @if !events.is_empty() { "▼ marks an event. " }
                span.utc { "Times are in UTC." }
            }
        }
    }
}

/// Returns the history of one of the cluster's metrics.
pub(crate) async fn points(app: &App, metric: Metric, range_s: u64) -> Vec<Point> {
    let since_s = (formatting::now_ms() / 1_000).saturating_sub(range_s);
    or_empty(app.store.points(tier_for(range_s), metric, since_s).await)
}

/// Logs a database error and yields an empty history, so that the rest of the page still shows.
fn or_empty<T: Default>(read: Result<T, crate::store::StoreError>) -> T {
    read.unwrap_or_else(|error| {
        tracing::error!("cannot read metric samples: {error}: {:?}", std::error::Error::source(&error));
        T::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_found_by_either_name_and_an_unknown_one_is_the_default() {
        let length_s = |name: &str| RangeQuery { range: name.to_owned() }.range().length_s;
        assert_eq!(["24h", "day", "", "1y"].map(length_s), [DAY_S, DAY_S, 900, 900]);
    }
}
