//! The tables and the verdict's sentence, which the terminal and the page share.

use super::{
    summary::{Round, Summary, Traffic, p50_and_max},
    text::{count, counted, duration},
};
use crate::chaos::Verdict;

/// A table whose first column has names and whose other columns have numbers.
pub(super) struct Table {
    /// Each group of columns: its heading, which may be empty, and those of its columns.
    pub(super) groups: &'static [(&'static str, &'static [&'static str])],
    pub(super) rows: Vec<Vec<String>>,
    pub(super) total: Option<Vec<String>>,
}

pub(super) fn by_nemesis(summary: &Summary) -> Table {
    let rows: Vec<_> = summary.by_nemesis().iter().map(|(name, rounds)| nemesis_row(name, rounds)).collect();
    let total = (rows.len() > 1).then(|| nemesis_row("all", &summary.rounds.iter().collect::<Vec<_>>()));
    let groups = &[
        ("", &["nemesis", "rounds", "operations"] as &[_]),
        ("leader", &["changes"]),
        ("block IO stall", &["p50", "max"]),
        ("metadata stall", &["p50", "max"]),
        ("time to healthy", &["p50", "max"]),
    ];
    Table { groups, rows, total }
}

pub(super) fn by_workload(summary: &Summary, verdict: &Verdict) -> Table {
    let rows = verdict.workloads.iter().map(|(name, checked)| {
        let unknown = summary.unknown.get(name).copied().unwrap_or(0);
        vec![name.clone(), count(checked.operations), count(unknown), count(checked.violations.len() as u64)]
    });
    let groups = &[("", &["workload", "operations checked", "unknown outcomes", "violations"] as &[_])];
    Table { groups, rows: rows.collect(), total: None }
}

/// Returns PASS or FAIL, and what the verdict rests on.
pub(super) fn conclusion(summary: &Summary, verdict: &Verdict) -> (&'static str, String) {
    let operations: u64 = verdict.workloads.iter().map(|(_, checked)| checked.operations).sum();
    let checked = match verdict.expectations.len() {
        expectations @ 1.. if operations == 0 => counted(expectations, "expectation"),
        _ => format!("{} operations", count(operations)),
    };
    let scope = format!("{checked} and {} of faults", counted(summary.rounds.len(), "round"));
    match verdict.problems().len() {
        0 => ("PASS", format!("no violation in {scope}")),
        problems => ("FAIL", format!("{} in {scope}", counted(problems, "problem"))),
    }
}

pub(super) const fn word(passed: bool) -> &'static str {
    if passed { "PASS" } else { "FAIL" }
}

fn nemesis_row(name: &str, rounds: &[&Round]) -> Vec<String> {
    let sum = |field: fn(&Round) -> u64| count(rounds.iter().map(|round| field(round)).sum());
    let cells = |times: Option<(u64, u64)>| match times {
        Some((p50, max)) => [duration(p50), duration(max)],
        None => ["-".to_owned(), "-".to_owned()],
    };
    let mut row = vec![name.to_owned(), sum(|_| 1), sum(|round| round.operations), sum(|round| round.leader_changes)];
    for traffic in Traffic::ALL {
        row.extend(cells(p50_and_max(rounds.iter().filter_map(|round| round.stall_us[traffic as usize]))));
    }
    let recoveries = rounds.iter().filter_map(|round| Some(round.healthy_us?.saturating_sub(round.end_us?)));
    let [p50, max] = cells(p50_and_max(recoveries));
    row.extend([p50, if rounds.iter().all(|round| round.healthy_us.is_some()) { max } else { "never".to_owned() }]);
    row
}
