//! The IO charts of the console's overview page, drawn from the stored metric samples.

use maud::{Markup, html};

use super::svg_chart::{Chart, Line};
use crate::{
    formatting,
    metric_downsampling::{Metric, Point, tier_for},
    web::App,
};

/// Returns a metric's history; a database error is logged and yields an empty chart.
pub(crate) async fn points(app: &App, metric: Metric, range_s: u64) -> Vec<Point> {
    let since_s = (formatting::now_ms() / 1_000).saturating_sub(range_s);
    app.store.points(tier_for(range_s), metric, since_s).await.unwrap_or_else(|error| {
        tracing::error!("cannot read metric samples: {error}: {:?}", std::error::Error::source(&error));
        Vec::new()
    })
}

pub(crate) async fn charts(app: &App, range_s: u64) -> Markup {
    let (now_s, span_s) = (formatting::now_ms() / 1_000, tier_for(range_s).span_s);
    let chart = async |title, unit, metrics: [(&'static str, Metric); 2]| {
        let mut lines = Vec::new();
        for (name, metric) in metrics {
            lines.push(Line { name, points: points(app, metric, range_s).await });
        }
        Chart { title, lines, unit, range_s: now_s.saturating_sub(range_s)..now_s, span_s }.markup()
    };
    let requests = [("reads", Metric::ReadsPerSecond), ("writes", Metric::WritesPerSecond)];
    let bytes = [("read", Metric::ReadBytesPerSecond), ("written", Metric::WrittenBytesPerSecond)];
    let latency = [("p50", Metric::LatencyP50), ("p99", Metric::LatencyP99)];
    html! {
        (chart("Requests", |value| format!("{value:.0}/s"), requests).await)
        (chart("Bandwidth", |value| format!("{}/s", formatting::size(value as u64)), bytes).await)
        (chart("Latency", formatting::latency, latency).await)
    }
}
