//! Renders a chart as inline SVG, so that pages load no external resources. Pure.
//!
//! Positions are percentages and only the lines are stretched, so text keeps its size at any width.

use maud::{Markup, html};
use pflex_common::display::names::without_repeated_kind;
use pflex_proto::pb::Event;
use serde_json::{Value, json};

use super::axes::{Unit, ValueAxis, time_label};
use crate::{
    metric_downsampling::Metric,
    object_history::{History, Sample},
};

/// Polls drift against the sampling intervals and skip some, so a line is not broken by a pause up to this long.
const MAX_PAUSE_S: u64 = 30;

/// What a chart plots.
#[derive(Clone, Copy)]
pub(super) struct Chart {
    pub(super) title: &'static str,
    pub(super) unit: Unit,
    pub(super) lines: [(&'static str, Metric); 2],
}

/// The period, samples and events that the charts of one page share.
pub(super) struct Timeline<'a> {
    pub(super) period_s: std::ops::Range<u64>,
    /// Interval between the ticks of the time axis.
    pub(super) step_s: u64,
    pub(super) history: &'a History,
    pub(super) events: &'a [Event],
}

impl Timeline<'_> {
    /// Returns a time's position in percent of the chart's width.
    fn x(&self, at_s: u64) -> f64 {
        let length_s = self.period_s.end.saturating_sub(self.period_s.start).max(1);
        (at_s.saturating_sub(self.period_s.start) as f64 * 100.0 / length_s as f64).min(100.0)
    }

    fn max_pause_s(&self) -> u64 {
        self.history.span_s.max(MAX_PAUSE_S)
    }

    /// Returns a metric's unbroken runs of (time, value). An unknown value or a missing interval ends a run.
    fn runs(&self, metric: Metric) -> Vec<Vec<(u64, f64)>> {
        let point = |sample: &Sample| Some((sample.at_s, sample.values.get(metric)?));
        let is_joined = |a: &Sample, b: &Sample| {
            point(a).and(point(b)).is_some() && b.at_s.saturating_sub(a.at_s) <= self.max_pause_s()
        };
        self.history.samples.chunk_by(is_joined).filter_map(|run| run.iter().map(point).collect()).collect()
    }

    /// Returns a metric's value in the newest interval, unless that is outdated.
    fn latest(&self, metric: Metric) -> Option<f64> {
        let last = self.history.samples.last()?;
        let age_s = self.period_s.end.saturating_sub(last.at_s);
        last.values.get(metric).filter(|_| age_s <= self.history.span_s + MAX_PAUSE_S)
    }

    /// Returns the events for the read-out, as JSON: time in milliseconds and text.
    pub(super) fn events_json(&self) -> Value {
        self.events.iter().map(|event| json!([event.at_ms, event_text(event)])).collect()
    }
}

impl Chart {
    pub(super) fn markup(&self, timeline: &Timeline<'_>) -> Markup {
        let runs = self.lines.map(|(_, metric)| timeline.runs(metric));
        let peak = runs.iter().flatten().flatten().map(|(_, value)| *value).reduce(f64::max);
        let axis = ValueAxis::new(self.unit, peak.unwrap_or(0.0));
        let y = |value: f64| 100.0 - value * 100.0 / axis.top;
        let position = |(at_s, value): &(u64, f64)| (timeline.x(*at_s), y(*value));
        let period_s = &timeline.period_s;
        let step_s = timeline.step_s;
        let ticks_s = (period_s.start.next_multiple_of(step_s)..period_s.end).step_by(step_s as usize);
        let note = self.note(timeline, peak);
        let summary = note.map_or_else(|| format!("peak {}", self.value(peak)), str::to_owned);
        html! {
            figure.chart {
                figcaption {
                    strong { (self.title) }
                    @for (index, (name, metric)) in self.lines.iter().enumerate() {
                        @let latest = self.value(timeline.latest(*metric));
                        span class={ "key line-" (index) } { span { (name) } " " b { (latest) } }
                    }
                }
                div.plot tabindex="0" role="group" aria-label={ (self.title) " over time" }
                    data-points=(self.points_json(timeline)) {
                    svg role="img" aria-label={ (self.title) ": " (summary) } {
                        g.values { @for (value, label) in &axis.ticks {
                            @let y = percent(y(*value));
                            line x1="0" x2="100%" y1=(y) y2=(y) {}
                            text x="-6" y=(y) dy="0.32em" { (label) }
                        } }
                        g.times { @for at_s in ticks_s {
                            @let x = percent(timeline.x(at_s));
                            line x1=(x) x2=(x) y1="0" y2="100%" {}
                            text x=(x) y="100%" dy="1.4em" { (time_label(at_s, step_s)) }
                        } }
                        @for (index, runs) in runs.iter().enumerate() {
                            g class={ "series line-" (index) } { @for run in runs {
                                (run_markup(&run.iter().map(position).collect::<Vec<_>>()))
                            } }
                        }
                        @for event in timeline.events {
                            @let x = percent(timeline.x(event.at_ms / 1_000));
                            g.mark data-severity=(event.severity) {
                                title { (event_text(event)) }
                                line x1=(x) x2=(x) y1="0" y2="100%" {}
                                text x=(x) y="-2" { "▼" }
                            }
                        }
                    }
                    @if let Some(note) = note { p.note { span { (note) } } }
                }
            }
        }
    }

    /// Explains a chart that has nothing to show.
    fn note(&self, timeline: &Timeline<'_>, peak: Option<f64>) -> Option<&'static str> {
        let iops = timeline.history.samples.iter().filter_map(|sample| sample.values.iops()).reduce(f64::max);
        if iops == Some(0.0) && peak.is_none_or(|peak| peak == 0.0) && !matches!(self.unit, Unit::Bytes) {
            Some("No IO in this period")
        } else {
            peak.is_none().then_some("No data in this period")
        }
    }

    fn value(&self, value: Option<f64>) -> String {
        value.map_or_else(|| "–".to_owned(), |value| self.unit.format(value))
    }

    /// Returns the samples for the read-out, as JSON: time in milliseconds and the text of each line's value.
    fn points_json(&self, timeline: &Timeline<'_>) -> Value {
        let point = |sample: &Sample| {
            let [first, second] = self.lines.map(|(_, metric)| self.value(sample.values.get(metric)));
            json!([sample.at_s * 1_000, first, second])
        };
        timeline.history.samples.iter().map(point).collect()
    }
}

/// Draws a run as a line with a dot at its end, which is all that shows of a run of one or two samples.
fn run_markup(run: &[(f64, f64)]) -> Markup {
    let (Some((left, _)), Some((right, last))) = (run.first(), run.last()) else { return html! {} };
    let points = run.iter().map(|(x, y)| format!("{x:.2},{y:.2}")).collect::<Vec<_>>().join(" ");
    html! {
        @if run.len() > 1 {
            svg viewBox="0 0 100 100" preserveAspectRatio="none" {
                polygon points=(format!("{left:.2},100 {points} {right:.2},100")) {}
                polyline points=(points) {}
            }
        }
        circle cx=(percent(*right)) cy=(percent(*last)) r="2.5" {}
    }
}

fn percent(position: f64) -> String {
    format!("{position:.2}%")
}

fn event_text(event: &Event) -> String {
    without_repeated_kind(&format!("{} {}", event.object, event.what))
}

#[cfg(test)]
mod tests {
    use super::{super::CHARTS, *};
    use crate::object_history::Values;

    fn history(samples: &[(u64, f32)]) -> History {
        let samples = samples.iter().map(|(at_s, value)| Sample { at_s: *at_s, values: Values([*value; 8]) });
        History { span_s: 10, samples: samples.collect() }
    }

    fn render(chart: usize, history: &History, events: &[Event]) -> String {
        CHARTS[chart].markup(&Timeline { period_s: 100..200, step_s: 50, history, events }).into_string()
    }

    #[test]
    fn a_line_is_broken_where_nothing_was_measured() {
        let history = history(&[(100, 0.0), (120, 2.0), (130, f32::NAN), (140, 1.0), (190, 4.0)]);
        let timeline = Timeline { period_s: 100..200, step_s: 50, history: &history, events: &[] };
        let runs = [vec![(100, 0.0), (120, 2.0)], vec![(140, 1.0)], vec![(190, 4.0)]];
        assert_eq!(timeline.runs(Metric::ReadsPerSecond), runs);
        assert!(render(0, &history, &[]).contains(r#"<polyline points="0.00,100.00 20.00,50.00">"#));
    }

    #[test]
    fn one_sample_is_a_dot_and_is_current_only_while_it_is_recent() {
        let recent = render(2, &history(&[(190, 100.0)]), &[]);
        assert!(recent.contains(r#"<circle cx="90.00%" cy="0.00%""#) && recent.contains("<b>100 µs</b>"), "{recent}");
        assert!(render(2, &history(&[(100, 100.0)]), &[]).contains("<b>–</b>"));
    }

    #[test]
    fn an_idle_object_differs_from_an_unknown_one() {
        let mut idle = history(&[(190, 0.0)]);
        idle.samples[0].values.0[4..6].fill(f32::NAN);
        assert_eq!([0, 1, 2, 3].map(|chart| render(chart, &idle, &[]).contains("No IO")), [true, true, true, false]);
        assert_eq!([0, 1, 2, 3].map(|chart| render(chart, &history(&[]), &[]).contains("No data")), [true; 4]);
    }

    #[test]
    fn an_event_is_marked_with_its_escaped_text() {
        let event = Event { at_ms: 150_000, object: "volume db".into(), what: "<grew>".into(), ..Event::default() };
        let chart = render(0, &history(&[]), &[event]);
        assert!(chart.contains(r#"<title>volume db &lt;grew&gt;</title><line x1="50.00%""#), "{chart}");
    }
}
