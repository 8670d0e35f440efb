//! The timeline: lanes of faults, leaders, throughput and latency over one time axis.
//!
//! Each nemesis and each MDM has its own row, so the labels stay readable however many rounds a run has.

use std::collections::BTreeMap;

use super::{
    chart::{Canvas, LEFT, LogScale, RIGHT, STYLE, WIDTH, colour, horizontal, vertical},
    series::{Interval, Series},
    summary::{Round, Summary, Traffic},
    tables,
    text::{clock, count, duration, precise_clock, truncate},
};
use crate::chaos::Verdict;

const LABEL: &str = "Timeline of faults, leaders, throughput and latency";
const MARGIN: f64 = 16.0;
const TITLE_HEIGHT: f64 = 38.0;
const ROW_HEIGHT: f64 = 15.0;
const THROUGHPUT_HEIGHT: f64 = 56.0;
const LATENCY_HEIGHT: f64 = 100.0;
/// The narrowest bar, so that a short fault in a long run stays visible.
const MIN_BAR_WIDTH: f64 = 1.0;
/// With more rounds, shading them in every lane would only add stripes.
const MAX_SHADED_ROUNDS: usize = 60;
/// Membership changes may bring any number of MDMs; they then take the rows in turn.
const MAX_LEADER_ROWS: usize = 7;
/// The size of all tooltips together, which keeps the page of a long run small.
const TOOLTIP_CHARS: usize = 150_000;
const MAX_TIME_TICKS: u64 = 13;
const TIME_STEPS_SECONDS: [u64; 12] = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1_800];

/// Returns the timeline for the page, with tooltips.
pub(super) fn embedded(summary: &Summary) -> String {
    let (canvas, height) = Timeline::new(summary, 0.0, true).draw();
    canvas.into_svg(height, LABEL, "")
}

/// Returns the timeline as a file of its own, with the verdict, a style sheet and a background.
pub(super) fn standalone(summary: &Summary, verdict: &Verdict) -> String {
    let (mut canvas, height) = Timeline::new(summary, 56.0, false).draw();
    let (word, reason) = tables::conclusion(summary, verdict);
    canvas.text("headline", MARGIN, 22.0, &format!("{word}: {reason}"));
    canvas.text("", MARGIN, 43.0, &truncate(&verdict.cluster, 150));
    let prelude =
        format!("<style>\n{STYLE}</style>\n<rect class=\"background\" width=\"{WIDTH}\" height=\"{height}\"/>\n");
    canvas.into_svg(height, LABEL, &prelude)
}

struct Timeline<'a> {
    summary: &'a Summary,
    canvas: Canvas,
    /// The bottom of what has been drawn.
    y: f64,
    /// The top and bottom of each lane's plot.
    lanes: Vec<(f64, f64)>,
    tooltips: bool,
}

impl<'a> Timeline<'a> {
    fn new(summary: &'a Summary, top: f64, tooltips: bool) -> Self {
        Self { summary, canvas: Canvas::default(), y: top, lanes: Vec::new(), tooltips }
    }

    /// Returns the picture and its height.
    fn draw(mut self) -> (Canvas, f64) {
        self.faults();
        self.leaders();
        for traffic in self.summary.traffic() {
            self.throughput(traffic);
            self.latency(traffic);
        }
        let mut picture = self.time_axis();
        picture.append(&self.canvas);
        (picture, self.y + 48.0)
    }

    fn faults(&mut self) {
        let rows = self.summary.by_nemesis();
        let run_end_us = self.summary.end_us;
        if rows.is_empty() {
            return;
        }
        let legend = [("bar fault", "fault injected"), ("bar recovery", "recovering")];
        let top = self.lane("Faults", rows.len() as f64 * ROW_HEIGHT, &legend);
        for (index, (name, rounds)) in rows.iter().enumerate() {
            let y = self.row(top, index, name);
            let undone = |round: &Round| round.end_us.unwrap_or(run_end_us);
            let healthy = |round: &Round| round.healthy_us.unwrap_or(run_end_us);
            self.bars("bar recovery", y, rounds.iter().map(|round| (undone(round), healthy(round))));
            self.bars("bar fault", y, rounds.iter().map(|round| (round.begin_us, undone(round))));
            for round in rounds.iter().filter(|_| self.tooltips) {
                let text = truncate(&describe(round), TOOLTIP_CHARS / self.summary.rounds.len());
                self.canvas.tooltip(self.span(round.begin_us, healthy(round)), y, &text);
            }
        }
    }

    fn leaders(&mut self) {
        let leaders = &self.summary.leaders;
        if leaders.is_empty() {
            return;
        }
        let ends = leaders.iter().skip(1).map(|(at_us, _)| *at_us).chain([self.summary.end_us]);
        // The length in the key sorts mdm10 after mdm9.
        let mut terms: BTreeMap<(usize, &str), Vec<(u64, u64)>> = BTreeMap::new();
        let mut leaderless = Vec::new();
        for ((from_us, name), to_us) in leaders.iter().zip(ends) {
            let spans = name.as_ref().map_or(&mut leaderless, |name| terms.entry((name.len(), name)).or_default());
            spans.push((*from_us, to_us));
        }
        let mut rows: Vec<(String, &str, Vec<_>)> = Vec::new();
        for (index, ((_, name), spans)) in terms.into_iter().enumerate() {
            let Some((label, _, shared)) = rows.get_mut(index % MAX_LEADER_ROWS) else {
                rows.push((name.to_owned(), "bar leader", spans));
                continue;
            };
            shared.extend(spans);
            match index / MAX_LEADER_ROWS {
                1 => *label += &format!(", {name}"),
                2 => *label += ", …",
                _ => {}
            }
        }
        rows.push(("no leader".to_owned(), "bar error", leaderless));
        let top = self.lane("MDM leader", rows.len() as f64 * ROW_HEIGHT, &[]);
        for (index, (name, class, spans)) in rows.into_iter().enumerate() {
            let y = self.row(top, index, &name);
            self.bars(class, y, spans.into_iter());
        }
    }

    fn throughput(&mut self, traffic: Traffic) {
        let series = &self.summary.series[traffic as usize];
        let line = format!("line {}", colour(traffic));
        let title = format!("{} per second", traffic.title());
        let mean = format!("mean over {}", duration(series.interval_us));
        let top = self.lane(&title, THROUGHPUT_HEIGHT, &[(&line, &mean), ("mark error", "no answer")]);
        let rate = |interval: &Interval| interval.answered as f64 * 1e6 / series.interval_us as f64;
        let limit = round_up(series.intervals.iter().map(rate).fold(0.0, f64::max));
        self.value_axis(top, [0, 1, 2].map(|half| (half as f64 / 2.0, count(limit * half / 2))).into_iter());
        let curve = self.curve(series, top, |interval| Some(rate(interval) / limit as f64));
        let first = self.centre(series, 0);
        let last = self.centre(series, series.intervals.len() - 1);
        let area = format!("{curve}L{last:.1} {}H{first:.1}Z", self.y);
        self.canvas.path(&format!("area {}", colour(traffic)), [area]);
        self.canvas.path(&line, [curve]);
        let errors = (0..).zip(&series.intervals).filter(|(_, interval)| interval.has_errors);
        let spans = errors.map(|(index, _)| (index * series.interval_us, (index + 1) * series.interval_us));
        self.bars("mark error", self.y + 3.0, spans);
    }

    fn latency(&mut self, traffic: Traffic) {
        let series = &self.summary.series[traffic as usize];
        let p50 = format!("line {}", colour(traffic));
        let maximum = format!("maximum {}", colour(traffic));
        let title = format!("{}: latency", traffic.title());
        let top = self.lane(&title, LATENCY_HEIGHT, &[(&p50, "p50"), (&maximum, "maximum")]);
        let values = series.intervals.iter().flat_map(|interval| [interval.p50_us(), interval.max_us()]).flatten();
        let scale = LogScale::covering(values);
        self.value_axis(top, scale.ticks());
        self.canvas.path(&maximum, [self.curve(series, top, |interval| Some(scale.fraction(interval.max_us()?)))]);
        self.canvas.path(&p50, [self.curve(series, top, |interval| Some(scale.fraction(interval.p50_us()?)))]);
    }

    /// Returns what lies behind the lanes: the shaded faults, the time grid and its labels.
    fn time_axis(&self) -> Canvas {
        let mut canvas = Canvas::default();
        if self.summary.rounds.len() <= MAX_SHADED_ROUNDS {
            let bands = self.summary.rounds.iter().flat_map(|round| {
                let (from, to) = self.span(round.begin_us, round.end_us.unwrap_or(self.summary.end_us));
                self.lanes.iter().map(move |lane| format!("{}H{to:.1}V{}Z", vertical(from, *lane), lane.0))
            });
            canvas.path("band", bands);
        }
        let seconds = self.summary.end_us / 1_000_000;
        let step = TIME_STEPS_SECONDS.into_iter().find(|step| seconds / step < MAX_TIME_TICKS);
        let step = step.unwrap_or((seconds / MAX_TIME_TICKS / 3_600 + 1) * 3_600);
        for at_us in (0..=seconds / step).map(|tick| tick * step * 1_000_000) {
            canvas.path("grid", self.lanes.iter().map(|lane| vertical(self.x(at_us), *lane)));
            canvas.path("axis", [vertical(self.x(at_us), (self.y, self.y + 5.0))]);
            canvas.text("middle", self.x(at_us), self.y + 15.0, &clock(at_us));
        }
        canvas.text("middle", (LEFT + RIGHT) / 2.0, self.y + 34.0, "time since the start (minutes:seconds)");
        canvas
    }

    /// Starts a lane with a title and a legend of classes and labels. Returns the top of its plot.
    fn lane(&mut self, title: &str, height: f64, legend: &[(&str, &str)]) -> f64 {
        let top = self.y + TITLE_HEIGHT;
        self.canvas.text("title", LEFT, top - 13.0, title);
        let mut x = RIGHT;
        for (class, label) in legend.iter().rev() {
            // SVG cannot measure text, so this assumes a wide font.
            x -= 7.0 * label.len() as f64 + 32.0;
            self.canvas.path(class, [horizontal((x + 10.0, x + 26.0), top - 13.0)]);
            self.canvas.text("", x + 32.0, top - 13.0, label);
        }
        self.y = top + height;
        self.lanes.push((top, self.y));
        self.canvas.path("axis", [horizontal((LEFT, RIGHT), self.y)]);
        top
    }

    /// Labels a row of bars, and returns its centre.
    fn row(&mut self, top: f64, index: usize, label: &str) -> f64 {
        let y = top + (index as f64 + 0.5) * ROW_HEIGHT;
        self.canvas.path("grid", [horizontal((LEFT, RIGHT), y)]);
        self.canvas.text("end", LEFT - 8.0, y, &truncate(label, 20));
        y
    }

    /// Draws the current lane's grid lines, each at a fraction of its height.
    fn value_axis(&mut self, top: f64, ticks: impl Iterator<Item = (f64, String)>) {
        for (fraction, label) in ticks {
            let y = self.y - fraction * (self.y - top);
            self.canvas.path("grid", (fraction > 0.0).then(|| horizontal((LEFT, RIGHT), y)));
            self.canvas.text("end", LEFT - 8.0, y, &label);
        }
    }

    fn bars(&mut self, class: &str, y: f64, spans_us: impl Iterator<Item = (u64, u64)>) {
        let bars: Vec<_> = spans_us.map(|(from_us, to_us)| horizontal(self.span(from_us, to_us), y)).collect();
        self.canvas.path(class, bars);
    }

    /// Returns the path of a value, as a fraction of the current lane's height. It has gaps where there is no value.
    fn curve(&self, series: &Series, top: f64, fraction: impl Fn(&Interval) -> Option<f64>) -> String {
        let mut data = String::new();
        let mut connected = false;
        for (index, interval) in series.intervals.iter().enumerate() {
            let fraction = fraction(interval);
            if let Some(fraction) = fraction {
                let point = format!("{:.1} {:.1}", self.centre(series, index), self.y - fraction * (self.y - top));
                // `h0` makes an isolated point visible.
                data += &if connected { format!("L{point}") } else { format!("M{point}h0") };
            }
            connected = fraction.is_some();
        }
        data
    }

    fn centre(&self, series: &Series, index: usize) -> f64 {
        self.x(index as u64 * series.interval_us + series.interval_us / 2)
    }

    fn span(&self, from_us: u64, to_us: u64) -> (f64, f64) {
        (self.x(from_us), self.x(to_us).max(self.x(from_us) + MIN_BAR_WIDTH))
    }

    fn x(&self, at_us: u64) -> f64 {
        LEFT + (RIGHT - LEFT) * (at_us as f64 / self.summary.end_us.max(1) as f64).min(1.0)
    }
}

fn describe(round: &Round) -> String {
    let stalls = Traffic::ALL.into_iter().filter_map(|traffic| {
        Some(format!("{}: stall of {}", traffic.title(), duration(round.stall_us[traffic as usize]?)))
    });
    let title = format!("{} at {}", round.nemesis, precise_clock(round.begin_us));
    [title].into_iter().chain(round.notes.iter().cloned()).chain(stalls).collect::<Vec<_>>().join("\n")
}

/// Returns the next round number whose half is round too.
fn round_up(value: f64) -> u64 {
    let unit = 10_u64.pow((value as u64).max(10).ilog10());
    [1, 2, 3, 4, 6, 8].into_iter().map(|digit| digit * unit).find(|limit| *limit as f64 >= value).unwrap_or(10 * unit)
}
