//! The SVG elements and scales that the charts share. Colours and strokes are classes of [`STYLE`].

use super::{summary::Traffic, text::escape};

/// The charts' style sheet, for light and dark.
pub(super) const STYLE: &str = include_str!("chart.css");
pub(super) const WIDTH: f64 = 1_100.0;
/// The left edge of the plots; row labels and axis labels are to its left.
pub(super) const LEFT: f64 = 150.0;
pub(super) const RIGHT: f64 = WIDTH - 24.0;

/// The elements of an SVG image, in drawing order.
#[derive(Default)]
pub(super) struct Canvas(String);

impl Canvas {
    /// Draws text whose vertical centre is at `y`.
    pub(super) fn text(&mut self, class: &str, x: f64, y: f64, text: &str) {
        self.0 += &format!("<text class=\"{class}\" x=\"{x:.0}\" y=\"{:.0}\">{}</text>\n", y + 4.0, escape(text));
    }

    /// Draws path data. Many marks share one path, which keeps the picture of a long run small.
    pub(super) fn path(&mut self, class: &str, data: impl IntoIterator<Item = String>) {
        let data: String = data.into_iter().collect();
        if !data.is_empty() {
            self.0 += &format!("<path class=\"{class}\" d=\"{data}\"/>\n");
        }
    }

    /// Adds an invisible area with a tooltip, over a row whose centre is at `y`.
    pub(super) fn tooltip(&mut self, (from, to): (f64, f64), y: f64, text: &str) {
        let area =
            format!("x=\"{:.1}\" y=\"{:.0}\" width=\"{:.1}\" height=\"14\"", from - 2.0, y - 7.0, to - from + 4.0);
        self.0 += &format!("<rect class=\"tip\" {area}><title>{}</title></rect>\n", escape(text));
    }

    pub(super) fn append(&mut self, other: &Self) {
        self.0 += &other.0;
    }

    /// Returns the image. `prelude` is markup that precedes the elements.
    pub(super) fn into_svg(self, height: f64, label: &str, prelude: &str) -> String {
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" width=\"{WIDTH}\" \
             height=\"{height}\" role=\"img\" aria-label=\"{}\">\n{prelude}{}</svg>\n",
            escape(label),
            self.0
        )
    }
}

/// Returns the path data of a horizontal line.
pub(super) fn horizontal((from, to): (f64, f64), y: f64) -> String {
    format!("M{from:.1} {y:.1}H{to:.1}")
}

/// Returns the path data of a vertical line.
pub(super) fn vertical(x: f64, (from, to): (f64, f64)) -> String {
    format!("M{x:.1} {from:.0}V{to:.0}")
}

/// Returns the class that sets the colour of a kind of traffic.
pub(super) const fn colour(traffic: Traffic) -> &'static str {
    match traffic {
        Traffic::BlockIo => "block",
        Traffic::MetadataWrites => "metadata",
    }
}

/// A logarithmic scale of durations, between two powers of ten.
pub(super) struct LogScale {
    /// The exponents of the ends, in µs.
    low: u32,
    high: u32,
}

impl LogScale {
    /// Returns the smallest scale that holds all values and spans at least a factor of 100.
    pub(super) fn covering(values_us: impl Iterator<Item = u64> + Clone) -> Self {
        let exponent = |us: Option<u64>| us.unwrap_or(0).clamp(100, 1_000_000_000).ilog10();
        let low = exponent(values_us.clone().min());
        Self { low, high: (exponent(values_us.max()) + 1).max(low + 2) }
    }

    /// Returns a value's position, from 0 to 1.
    pub(super) fn fraction(&self, us: u64) -> f64 {
        (((us.max(1) as f64).log10() - f64::from(self.low)) / f64::from(self.high - self.low)).clamp(0.0, 1.0)
    }

    /// Returns the position and label of each power of ten.
    pub(super) fn ticks(&self) -> impl Iterator<Item = (f64, String)> {
        (self.low..=self.high).map(|exponent| {
            let us = 10_u64.pow(exponent);
            let label = if exponent < 6 { format!("{} ms", us as f64 / 1e3) } else { format!("{} s", us / 1_000_000) };
            (self.fraction(us), label)
        })
    }
}
