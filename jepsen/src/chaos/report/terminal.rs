//! The report for the terminal. Its last line is the verdict.

use std::path::Path;

use super::{
    summary::Summary,
    tables::{self, Table},
    text::{counted, printable, truncate},
};
use crate::chaos::Verdict;

const COLUMNS: usize = 100;
/// More problems would scroll the tables away; the saved verdict has them all.
const MAX_PROBLEMS: usize = 10;
/// Enough for the end of a crashed process's log.
const MAX_PROBLEM_CHARS: usize = 2_000;
/// The longest name that leaves room for the other columns of a table.
const MAX_NAME_CHARS: usize = 22;
/// The width of a column with a duration, so that two of them are as wide as their group's heading.
const MIN_COLUMN_WIDTH: usize = 6;
const GAP: &str = "  ";

pub(super) fn render(summary: &Summary, verdict: &Verdict, page: &Path) -> String {
    let liveness = verdict.liveness.iter().map(|(name, result)| match result {
        Ok(()) => format!("ok      {name}"),
        Err(_) => format!("FAILED  {name}"),
    });
    let expectations = verdict.expectations.iter().map(|(text, is_met)| format!("{} {text}", tables::word(*is_met)));
    let skipped = verdict.skipped.iter().map(|(name, why)| format!("{name}: {why}"));
    let problems = verdict.problems();
    let more = problems.len().checked_sub(MAX_PROBLEMS).filter(|more| *more > 0);
    let more = more.map(|more| format!("and {} in {}", counted(more, "more problem"), super::VERDICT));
    let problems = problems.iter().take(MAX_PROBLEMS).map(|text| truncate(text, MAX_PROBLEM_CHARS)).chain(more);
    let (word, reason) = tables::conclusion(summary, verdict);
    let sections = [
        table(&tables::by_nemesis(summary)),
        table(&tables::by_workload(summary, verdict)),
        list("Expectations", expectations),
        list("Liveness", liveness),
        list("Skipped", skipped),
        list("Problems", problems),
        // The path is never wrapped, so that it can be copied.
        vec![format!("Report: {}", page.display()), format!("{word}: {reason}")],
    ];
    let sections = sections.iter().filter(|lines| !lines.is_empty()).map(|lines| format!("\n{}", lines.join("\n")));
    sections.collect::<Vec<_>>().join("\n")
}

fn table(table: &Table) -> Vec<String> {
    if table.rows.is_empty() {
        return Vec::new();
    }
    let headings = table.groups.iter().flat_map(|(_, columns)| *columns).map(|text| (*text).to_owned()).collect();
    let rows = [&headings].into_iter().chain(&table.rows).chain(&table.total);
    let rows: Vec<Vec<_>> =
        rows.map(|row| row.iter().map(|cell| truncate(&printable(cell), MAX_NAME_CHARS)).collect()).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).fold(MIN_COLUMN_WIDTH, usize::max);
    let mut widths: Vec<_> = (0..rows[0].len()).map(width).collect();
    let mut first = 0;
    let mut groups = Vec::new();
    for (heading, columns) in table.groups {
        let width = widths[first..first + columns.len()].iter().sum::<usize>() + GAP.len() * (columns.len() - 1);
        widths[first] += heading.len().saturating_sub(width);
        groups.push(format!("{heading:>width$}"));
        first += columns.len();
    }
    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths).enumerate().map(|(column, (cell, width))| match column {
            0 => format!("{cell:<width$}"),
            _ => format!("{cell:>width$}"),
        });
        cells.collect::<Vec<_>>().join(GAP)
    };
    [groups.join(GAP)].into_iter().filter(|line| !line.trim().is_empty()).chain(rows.iter().map(line)).collect()
}

fn list(title: &str, items: impl Iterator<Item = String>) -> Vec<String> {
    let mut lines = Vec::new();
    for item in items {
        let mut indent = "  ";
        for line in printable(&item).lines().flat_map(|line| wrap(line, COLUMNS - 4)) {
            lines.push(format!("{indent}{line}"));
            indent = "    ";
        }
    }
    if !lines.is_empty() {
        lines.insert(0, format!("{title}:"));
    }
    lines
}

/// Breaks a line at spaces, and inside words that are longer than `width`.
fn wrap(mut rest: &str, width: usize) -> Vec<&str> {
    let mut lines = Vec::new();
    while let Some((limit, _)) = rest.char_indices().nth(width) {
        let (line, next) = rest.split_at(rest[..limit].rfind(' ').filter(|at| *at > 0).unwrap_or(limit));
        lines.push(line);
        rest = next.trim_start();
    }
    lines.push(rest);
    lines
}
