//! Renders a report for people: as a screen that fits a window, or as plain text.

use clap::ValueEnum as _;
use pflex_common::display::{escape, names::format_names};

use super::{
    Report,
    overview::Job,
    rates::Load,
    view::{By, Column, Row, View},
};
use crate::{
    base::units::{format_size, format_time},
    output::prose,
};

/// The header shows this many jobs and this many health reasons, to leave room for the table.
const MAX_HEADER_ITEMS: usize = 3;
/// A window shows one job and one reason for each this many lines of its height.
const LINES_PER_HEADER_ITEM: usize = 16;
const LABEL_WIDTH: usize = 9;
/// A window too narrow for the names and the sort column shortens the names, but not below this.
const MIN_NAME_WIDTH: usize = 8;
const KEYS: &str = "q quit  v volumes  c clients  s servers  d devices  < > sort  r reverse";
const INVERSE: &str = "7";

#[derive(Clone, Copy, Debug)]
pub(super) struct Size {
    pub(super) width: usize,
    pub(super) height: usize,
}

/// The header and the whole table, followed by an empty line.
pub(super) fn plain(report: &Report, view: View) -> String {
    let rows = view.rows(&report.loads);
    let lines = header(report, None).into_iter().chain(table(&rows, view, usize::MAX, false));
    lines.map(|line| format!("{}\n", escape::line(&line))).collect::<String>() + "\n"
}

/// Exactly `size.height` lines of `size.width` characters, which overwrite the previous screen without flicker.
pub(super) fn screen(report: Option<&Report>, view: View, size: Size, colours: bool) -> Vec<String> {
    let mut lines = vec![("measuring the first interval...".to_owned(), None)];
    if let Some(report) = report {
        let health = match report.overview.health.as_str() {
            "ok" => "1;32",
            "degraded" => "1;33",
            _ => "1;31",
        };
        let styles = std::iter::once(Some(health)).chain(std::iter::repeat(None));
        lines = header(report, Some(size)).into_iter().zip(styles).take(size.height / 2).collect();
        lines.push((String::new(), None));
        let rows = view.rows(&report.loads);
        // The column titles and the keys take a line each.
        let room = size.height.saturating_sub(lines.len() + 2);
        let shown = if rows.len() > room { room.saturating_sub(1) } else { rows.len() };
        let styles = std::iter::once(Some(INVERSE)).chain(std::iter::repeat(None));
        lines.extend(table(&rows[..shown], view, size.width, true).into_iter().zip(styles));
        if rows.is_empty() {
            lines.push((format!("no statistics for any {}", view.by.as_str()), None));
        } else if shown < rows.len() {
            lines.push((format!("and {} more", rows.len() - shown), None));
        }
    }
    lines.resize(size.height.saturating_sub(1), (String::new(), None));
    lines.push((KEYS.to_owned(), Some(INVERSE)));
    let width = size.width;
    let finish = |(line, style): (String, Option<&str>)| {
        let line = fit(&escape::line(&line), width);
        match style.filter(|_| colours) {
            Some(style) => format!("\x1b[{style}m{line}\x1b[0m"),
            None => line,
        }
    };
    lines.into_iter().map(finish).collect()
}

/// Says which parts of the report are missing.
pub(super) fn warnings(report: &Report) -> Vec<String> {
    let silent = (!report.unanswered.is_empty()).then(|| format!("no answer from {}", report.unanswered.join(", ")));
    silent.into_iter().chain(report.overview.error.clone()).collect()
}

/// Without a window, lines have any length.
fn header(report: &Report, window: Option<Size>) -> Vec<String> {
    let overview = &report.overview;
    let mut total = Load::default();
    let clients = View { by: By::Client, sort: Column::Name, reversed: false };
    clients.rows(&report.loads).iter().for_each(|(_, load)| total.add(load));
    let [iops, read, written] = [Column::Iops, Column::ReadBandwidth, Column::WriteBandwidth].map(|c| cell(c, &total));
    let name = &overview.cluster_name;
    let cluster = if name.is_empty() { String::new() } else { format!("  in cluster {name}") };
    let mut lines = vec![
        format!("health:  {}{cluster}  at {}", overview.health, format_time(report.at_ms)),
        format!("clients: {iops} IOPS, {read} read, {written} written"),
    ];
    lines.extend(warnings(report).iter().map(|warning| format!("missing: {warning}")));
    let volumes = View { by: By::Volume, ..clients }.rows(&report.loads);
    let throttled: Vec<_> =
        volumes.iter().filter(|(_, load)| load.is_throttled).map(|(name, _)| name.as_str()).collect();
    lines.extend((!throttled.is_empty()).then(|| format!("limits:  throttled: {}", format_names(&throttled))));
    let jobs: Vec<_> = overview.jobs.iter().map(Job::describe).collect();
    let jobs = list("job", &jobs, "`pflex top --count 1 -o yaml`", window);
    // A job's countdown is at the end of its text.
    lines.extend(jobs.into_iter().flat_map(|line| wrap(line, window.map_or(usize::MAX, |size| size.width))));
    let reasons: Vec<_> = overview.reasons.iter().map(|it| prose(&format!("{}: {}", it.object, it.why))).collect();
    lines.extend(list("reason", &reasons, "`pflex status`", window));
    lines
}

/// Labels the first items. In a window, their labels count the rest, which saves a line.
fn list(label: &str, items: &[String], command: &str, window: Option<Size>) -> Vec<String> {
    let room = window.map_or(MAX_HEADER_ITEMS, |size| (size.height / LINES_PER_HEADER_ITEM).clamp(1, MAX_HEADER_ITEMS));
    let line = |label: String, text: &str| format!("{:<LABEL_WIDTH$}{text}", label + ": ");
    let shown = items.iter().take(room);
    if window.is_some() && items.len() > room {
        return (1..).zip(shown).map(|(n, item)| line(format!("{label} {n}/{}", items.len()), item)).collect();
    }
    let more = (items.len() > room).then(|| format!("and {} more; see {command}", items.len() - room));
    shown.chain(&more).map(|item| line(label.to_owned(), item)).collect()
}

/// Continues a line that is too long on a second one.
fn wrap(line: String, width: usize) -> Vec<String> {
    let end = line.char_indices().nth(width).map(|(at, _)| at);
    match end.and_then(|end| line[..end].rfind(' ')).filter(|at| *at > LABEL_WIDTH) {
        Some(at) => vec![line[..at].to_owned(), format!("{:LABEL_WIDTH$}{}", "", &line[at + 1..])],
        None => vec![line],
    }
}

/// The column titles and the rows, in the columns that fit `width`. The name and the sort column are always shown.
fn table(rows: &[Row], view: View, width: usize, mark_sort: bool) -> Vec<String> {
    let title = |column: Column, title: &str| match (mark_sort && column == view.sort, column == Column::Name) {
        (false, _) => title.to_owned(),
        (true, is_name) => format!("{title}{}", if is_name == view.reversed { '↓' } else { '↑' }),
    };
    let mut columns: Vec<Column> = Column::value_variants().iter().copied().filter(|c| *c != Column::Name).collect();
    let figures_width = |columns: &[Column]| columns.iter().map(|column| layout(*column).1 + 1).sum::<usize>();
    let longest = rows.iter().map(|(name, _)| name.chars().count()).fold(MIN_NAME_WIDTH, usize::max);
    // Long names may take half of the window.
    while longest.min(width / 2) + figures_width(&columns) > width {
        let Some(last) = columns.iter().rposition(|column| *column != view.sort) else { break };
        columns.remove(last);
    }
    let name_width = longest.min(width.saturating_sub(figures_width(&columns))).max(MIN_NAME_WIDTH);
    let line = |name: &str, text: &dyn Fn(Column) -> String| {
        let name = fit(name, name_width);
        columns.iter().fold(name, |line, column| format!("{line} {:>1$}", text(*column), layout(*column).1))
    };
    let titles =
        line(&title(Column::Name, &view.by.as_str().to_uppercase()), &|column| title(column, layout(column).0));
    std::iter::once(titles).chain(rows.iter().map(|(name, load)| line(name, &|column| cell(column, load)))).collect()
}

/// Pads or truncates `text` to `width`. A `~` marks a truncation, which could otherwise pass for a smaller number.
fn fit(text: &str, width: usize) -> String {
    match text.chars().count() > width {
        true => text.chars().take(width.saturating_sub(1)).chain(['~']).take(width).collect(),
        false => format!("{text:<width$}"),
    }
}

/// A column's title and width. Widths are fixed, so that the table does not shift as the figures change.
const fn layout(column: Column) -> (&'static str, usize) {
    match column {
        Column::Name => ("NAME", MIN_NAME_WIDTH),
        Column::Iops => ("IOPS", 7),
        Column::Bandwidth => ("BANDWIDTH", 12),
        Column::Latency => ("LATENCY", 9),
        Column::P99 => ("P99", 9),
        Column::Reads => ("READS/S", 8),
        Column::Writes => ("WRITES/S", 9),
        Column::ReadBandwidth => ("READ", 12),
        Column::WriteBandwidth => ("WRITTEN", 12),
        Column::ReadLatency => ("READ LAT", 9),
        Column::WriteLatency => ("WRITE LAT", 10),
    }
}

fn cell(column: Column, load: &Load) -> String {
    let Some(figure) = column.figure(load) else { return "-".to_owned() };
    match column {
        Column::Name | Column::Iops | Column::Reads | Column::Writes => figure.to_string(),
        Column::Bandwidth | Column::ReadBandwidth | Column::WriteBandwidth => format!("{}/s", format_size(figure)),
        Column::Latency | Column::P99 | Column::ReadLatency | Column::WriteLatency => match figure {
            ..1_000 => format!("{figure} us"),
            1_000..1_000_000 => format!("{:.1} ms", figure as f64 / 1e3),
            _ => format!("{:.1} s", figure as f64 / 1e6),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::{super::testing::report, *};

    const VIEW: View = View { by: By::Volume, sort: Column::Iops, reversed: false };

    fn words(line: &str) -> String {
        line.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn plain_text_has_every_column_and_names_what_is_missing() {
        let report = Report { unanswered: vec!["server sds2".into()], ..report() };
        let lines: Vec<String> = plain(&report, VIEW).lines().map(words).collect();
        assert_eq!(lines[1], "clients: 410 IOPS, 0 B/s read, 1.6 MiB/s written");
        assert_eq!(lines[2], "missing: no answer from server sds2");
        assert_eq!(lines[3], "VOLUME IOPS BANDWIDTH LATENCY P99 READS/S WRITES/S READ WRITTEN READ LAT WRITE LAT");
        assert_eq!(lines[5], "archive 10 40 KiB/s 9.0 ms 9.0 ms 0 10 0 B/s 40 KiB/s - 9.0 ms");
    }

    #[test]
    fn the_screen_fills_any_window_exactly_and_escapes_control_characters() {
        let mut report = report();
        report.loads[0].parts[0].0 = "\x1b[2J\n".repeat(20);
        for width in [1, 7, 40, 80, 300] {
            for height in 1..12 {
                let lines = screen(Some(&report), VIEW, Size { width, height }, false);
                assert_eq!(lines.len(), height);
                assert!(lines.iter().all(|line| line.chars().count() == width), "{lines:?}");
                assert!(!lines.concat().contains(char::is_control), "{lines:?}");
            }
        }
    }

    #[test]
    fn a_throttled_volume_is_named() {
        let mut report = report();
        assert!(!plain(&report, VIEW).contains("throttled"));
        report.loads[1].parts[0].1.is_throttled = true;
        assert!(plain(&report, VIEW).contains("\nlimits:  throttled: db\n"));
    }

    #[test]
    fn under_faults_the_header_is_short_and_keeps_the_countdown() {
        let mut report = report();
        let progress =
            "0 of 43 PGs done, waiting for sds2 to return; rebuild to other servers starts in 9m51s".to_owned();
        let job =
            Job { kind: "rebuild".into(), pool: "default".into(), volume: None, state: "waiting".into(), progress };
        report.overview.jobs = vec![job];
        report.overview.reasons = vec![pflex_proto::pb::Reason::default(); 5];
        let lines = screen(Some(&report), VIEW, Size { width: 80, height: 24 }, false);
        assert!(lines[3].trim_end().ends_with("starts in 9m51s"), "{lines:#?}");
        assert!(lines[4].starts_with("reason 1/5: ") && lines[6].starts_with("VOLUME"), "{lines:#?}");
    }

    #[test]
    fn a_truncated_line_is_marked() {
        let lines = screen(Some(&report()), VIEW, Size { width: 12, height: 7 }, false);
        assert_eq!(lines[1], "clients: 41~");
    }

    #[test]
    fn a_small_window_keeps_the_sort_column_and_counts_hidden_rows() {
        let view = View { sort: Column::WriteLatency, ..VIEW };
        let lines = screen(Some(&report()), view, Size { width: 30, height: 7 }, false);
        let table: Vec<String> = lines[3..6].iter().map(|line| words(line)).collect();
        assert_eq!(table, ["VOLUME IOPS WRITE LAT↓", "archive 10 9.0 ms", "and 2 more"]);
    }
}
