//! Renders a snapshot for Prometheus: OpenMetrics 1.0, or the older text format 0.0.4.
//!
//! Names are translated by the same rules as in OTLP collectors, so that a query finds the same series by either route:
//! dots become underscores, and the unit and `_total` are appended.

use std::fmt::{self, Write as _};

use super::{Data, Family, Kind, Labels, Snapshot};

/// The text format in which `/metrics` is served.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    /// <https://github.com/prometheus/OpenMetrics/blob/main/specification/OpenMetrics.md>, version 1.0.0.
    OpenMetrics,
    /// The older Prometheus text format 0.0.4, and the default for clients such as `curl`.
    Text,
}

impl Format {
    /// Returns the `/metrics` text format that an HTTP `Accept` header asks for.
    pub fn from_accept_header(accept: &str) -> Self {
        if accept.contains("application/openmetrics-text") { Self::OpenMetrics } else { Self::Text }
    }

    /// Returns the `Content-Type` of a `/metrics` response in this format.
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Text => "text/plain; version=0.0.4; charset=utf-8",
        }
    }
}

/// Renders the response body. `resource` identifies the process and becomes the series `target_info`.
pub fn render(snapshot: &Snapshot, resource: &[(String, String)], format: Format) -> String {
    let mut text = String::new();
    let written = write(&mut text, snapshot, resource, format);
    written.expect("writing to a string does not fail");
    text
}

/// Returns an instrument's Prometheus name, without a counter's `_total` suffix.
pub fn name(name: &str, unit: &str, kind: Kind) -> String {
    let name = name.replace(['.', '-'], "_");
    let suffix = match unit {
        "s" => "seconds",
        "By" => "bytes",
        "1" if kind == Kind::Gauge => "ratio",
        _ => return name,
    };
    if name.ends_with(suffix) { name } else { format!("{name}_{suffix}") }
}

fn write(text: &mut String, snapshot: &Snapshot, resource: &[(String, String)], format: Format) -> fmt::Result {
    let (info, info_type) = match format {
        Format::OpenMetrics => ("target", "info"),
        Format::Text => ("target_info", "gauge"),
    };
    writeln!(text, "# TYPE {info} {info_type}\n# HELP {info} Identity of this process.")?;
    text.push_str("target_info");
    attributes(text, resource.iter().map(|(name, value)| (name.as_str(), value.as_str())), None)?;
    text.push_str(" 1\n");
    for family in snapshot.families() {
        write_family(text, family, format)?;
    }
    if format == Format::OpenMetrics {
        text.push_str("# EOF\n");
    }
    Ok(())
}

fn write_family(text: &mut String, family: &Family, format: Format) -> fmt::Result {
    let definition = family.definition;
    let name = name(definition.name, definition.unit, definition.kind);
    let (kind, total) = match definition.kind {
        Kind::Counter => ("counter", "_total"),
        Kind::UpDownCounter | Kind::Gauge => ("gauge", ""),
        Kind::Histogram => ("histogram", ""),
    };
    // In the older Prometheus text format, a counter's family name includes `_total`.
    let family_name = if format == Format::Text { format!("{name}{total}") } else { name.clone() };
    writeln!(text, "# TYPE {family_name} {kind}")?;
    if let Some(unit) = ["seconds", "bytes", "ratio"].iter().find(|unit| name.ends_with(*unit))
        && format == Format::OpenMetrics
    {
        writeln!(text, "# UNIT {family_name} {unit}")?;
    }
    write!(text, "# HELP {family_name} ")?;
    escape(text, definition.description)?;
    text.push('\n');
    for (labels, point) in &family.points {
        let (bounds, counts, sum) = match &point.data {
            Data::Integer(value) => {
                sample(text, &format!("{name}{total}"), (family, labels), None, value)?;
                continue;
            }
            Data::Float(value) => {
                sample(text, &format!("{name}{total}"), (family, labels), None, &format_float(*value))?;
                continue;
            }
            Data::Buckets { bounds, counts, sum } => (bounds, counts, sum),
        };
        let mut below = 0;
        for (nth, count) in counts.iter().enumerate() {
            below += count;
            let bound = match (bounds.get(nth), format) {
                (None, _) => "+Inf".to_owned(),
                (Some(bound), Format::OpenMetrics) if bound.fract() == 0.0 => format!("{bound:.1}"),
                (Some(bound), Format::OpenMetrics | Format::Text) => bound.to_string(),
            };
            sample(text, &format!("{name}_bucket"), (family, labels), Some(&bound), &below)?;
        }
        sample(text, &format!("{name}_sum"), (family, labels), None, &format_float(*sum))?;
        sample(text, &format!("{name}_count"), (family, labels), None, &below)?;
    }
    Ok(())
}

fn sample(
    text: &mut String,
    name: &str,
    (family, labels): (&Family, &Labels),
    bound: Option<&str>,
    value: &dyn fmt::Display,
) -> fmt::Result {
    text.push_str(name);
    attributes(text, family.attributes(labels), bound)?;
    writeln!(text, " {value}")
}

fn attributes<'a>(
    text: &mut String,
    attributes: impl Iterator<Item = (&'a str, &'a str)>,
    bound: Option<&'a str>,
) -> fmt::Result {
    let mut separator = '{';
    let mut named = Vec::new();
    for (name, value) in attributes.chain(bound.map(|bound| ("le", bound))) {
        let name = label(name);
        if named.contains(&name) {
            continue;
        }
        write!(text, "{separator}{name}=\"")?;
        named.push(name);
        escape(text, value)?;
        text.push('"');
        separator = ',';
    }
    if separator == ',' {
        text.push('}');
    }
    Ok(())
}

/// Converts an attribute name to a valid Prometheus label. One invalid name would fail the whole scrape.
fn label(attribute: &str) -> String {
    let allowed = |letter: char| if letter.is_ascii_alphanumeric() { letter } else { '_' };
    let digit = attribute.starts_with(|first: char| first.is_ascii_digit());
    digit.then_some('_').into_iter().chain(attribute.chars().map(allowed)).collect()
}

fn escape(text: &mut String, value: &str) -> fmt::Result {
    for letter in value.chars() {
        match letter {
            '\\' => text.push_str("\\\\"),
            '"' => text.push_str("\\\""),
            '\n' => text.push_str("\\n"),
            other => text.push(other),
        }
    }
    Ok(())
}

/// Formats a float, with the Prometheus spelling of infinities.
fn format_float(value: f64) -> String {
    match value {
        f64::INFINITY => "+Inf".to_owned(),
        f64::NEG_INFINITY => "-Inf".to_owned(),
        _ => value.to_string(),
    }
}
