//! Renders a metric chart as inline SVG, so that pages load no external resources. Pure.

use std::fmt::Write as _;

use maud::{Markup, html};

use crate::metric_downsampling::Point;

const WIDTH: f64 = 600.0;
const HEIGHT: f64 = 120.0;
/// Number of sampling intervals without a sample after which a chart's line is broken rather than interpolated.
const MAX_GAP_SPANS: u64 = 3;

/// One data series of a metric chart in the web console.
pub(crate) struct Line {
    pub(crate) name: &'static str,
    /// The chart line's metric samples, oldest first.
    pub(crate) points: Vec<Point>,
}

/// The data and axes of a metric chart in the web console.
pub(crate) struct Chart {
    pub(crate) title: &'static str,
    pub(crate) lines: Vec<Line>,
    pub(crate) unit: fn(f64) -> String,
    /// The chart's time axis, in seconds since 1970.
    pub(crate) range_s: std::ops::Range<u64>,
    /// Interval between the metric samples that the chart plots.
    pub(crate) span_s: u64,
}

impl Chart {
    pub(crate) fn markup(&self) -> Markup {
        let peak = self.lines.iter().flat_map(|line| &line.points).map(|point| point.peak).fold(0.0, f64::max);
        let top = ceiling(peak);
        let said: Vec<_> = self.lines.iter().map(|line| format!("{} {}", line.name, self.latest_value(line))).collect();
        html! {
            figure.chart {
                figcaption {
                    strong { (self.title) }
                    @for (index, line) in self.lines.iter().enumerate() {
                        span class={ "key line-" (index) } { (line.name) " " b { (self.latest_value(line)) } }
                    }
                }
                svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" role="img"
                    aria-label={ (self.title) ": " (said.join(", ")) "; peak " ((self.unit)(peak)) } {
                    @for part in 0..4 {
                        @let y = f64::from(part) * HEIGHT / 3.0;
                        line.grid x1="0" x2=(WIDTH) y1=(y) y2=(y) {}
                    }
                    @for (index, line) in self.lines.iter().enumerate() {
                        path class={ "line-" (index) } d=(self.path(line, top)) {}
                    }
                }
                p.scale { span { "peak " ((self.unit)(peak)) } span { "last " (crate::formatting::duration(self.length_s() * 1_000)) } }
            }
        }
    }

    fn latest_value(&self, line: &Line) -> String {
        line.points.last().map_or_else(|| "–".to_owned(), |point| (self.unit)(point.mean))
    }

    fn length_s(&self) -> u64 {
        self.range_s.end.saturating_sub(self.range_s.start).max(1)
    }

    fn path(&self, line: &Line, top: f64) -> String {
        let mut path = String::new();
        let mut before: Option<u64> = None;
        for point in &line.points {
            let x = point.at_s.saturating_sub(self.range_s.start) as f64 * WIDTH / self.length_s() as f64;
            let y = HEIGHT - point.mean * HEIGHT / top;
            let joined = before.is_some_and(|before| point.at_s.saturating_sub(before) <= MAX_GAP_SPANS * self.span_s);
            let step = if joined { 'L' } else { 'M' };
            write!(path, "{step}{x:.1} {y:.1}").expect("writing to a string does not fail");
            before = Some(point.at_s);
        }
        path
    }
}

/// Returns the top of a chart's y axis: `peak` rounded up to 1, 2 or 5 times a power of ten, so that the scale does not
/// change with each sample.
fn ceiling(peak: f64) -> f64 {
    if peak <= 0.0 {
        return 1.0;
    }
    let power = 10f64.powf(peak.log10().floor());
    [1.0, 2.0, 5.0, 10.0].into_iter().map(|step| step * power).find(|top| *top >= peak).unwrap_or(peak)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_broken_where_nothing_was_measured() {
        let point = |at_s, mean| Point { at_s, mean, peak: mean };
        let line = Line { name: "reads", points: vec![point(100, 0.0), point(110, 5.0), point(200, 10.0)] };
        let chart = Chart { title: "IO", lines: vec![line], unit: |v| v.to_string(), range_s: 100..200, span_s: 10 };
        assert_eq!(chart.path(&chart.lines[0], 10.0), "M0.0 120.0L60.0 60.0M600.0 0.0");
        assert!(chart.markup().into_string().contains("peak 10"));
    }

    #[test]
    fn the_scale_ends_at_a_round_number() {
        assert_eq!([0.0, 0.7, 1.0, 3.0, 99.0, 180.0].map(ceiling), [1.0, 1.0, 1.0, 5.0, 100.0, 200.0]);
    }
}
