//! The stalls by kind of fault: a row for each nemesis, with a dot for each round on a logarithmic axis.

use super::{
    chart::{Canvas, LEFT, LogScale, RIGHT, colour, horizontal, vertical},
    summary::{Summary, p50_and_max},
    text::truncate,
};

const TOP: f64 = 30.0;
const ROW_HEIGHT: f64 = 20.0;
/// The space between two panels, which holds the labels at the ends of their axes.
const GAP: f64 = 56.0;

/// Returns the chart, with a panel for each kind of traffic; `None` if no stall was measured.
pub(super) fn render(summary: &Summary) -> Option<String> {
    let stalls = summary.rounds.iter().flat_map(|round| round.stall_us).flatten();
    stalls.clone().next()?;
    let scale = LogScale::covering(stalls);
    let rows = summary.by_nemesis();
    let panels = summary.traffic();
    let width = (RIGHT - LEFT + GAP) / panels.len().max(1) as f64 - GAP;
    let bottom = TOP + rows.len() as f64 * ROW_HEIGHT;
    let centre = |row: usize| TOP + (row as f64 + 0.5) * ROW_HEIGHT;
    let mut canvas = Canvas::default();
    for (row, name) in rows.keys().enumerate() {
        canvas.text("end", LEFT - 8.0, centre(row), &truncate(name, 20));
    }
    for (panel, traffic) in panels.into_iter().enumerate() {
        let left = LEFT + panel as f64 * (width + GAP);
        canvas.text("title", left, TOP - 14.0, traffic.title());
        for (fraction, label) in scale.ticks() {
            canvas.path("grid", [vertical(left + fraction * width, (TOP, bottom + 4.0))]);
            canvas.text("middle", left + fraction * width, bottom + 15.0, &label);
        }
        canvas.path("axis", [horizontal((left, left + width), bottom)]);
        let x = |us: u64| left + scale.fraction(us) * width;
        for (row, rounds) in rows.values().enumerate() {
            let y = centre(row);
            let stalls = rounds.iter().filter_map(|round| round.stall_us[traffic as usize]);
            canvas.path("grid", [horizontal((left, left + width), y)]);
            canvas.path(&format!("dot {}", colour(traffic)), stalls.clone().map(|us| horizontal((x(us), x(us)), y)));
            canvas.path("median", p50_and_max(stalls).map(|(p50, _)| vertical(x(p50), (y - 7.0, y + 7.0))));
        }
    }
    Some(canvas.into_svg(bottom + 28.0, "Stalls by kind of fault", ""))
}
