//! The report as one HTML page, without scripts or external resources. Its size is bounded for any run.

use super::{
    EDN, TIMELINE, VERDICT, chart, stall_chart,
    summary::Summary,
    tables::{self, Table},
    text::{counted, escape, precise_clock, truncate},
    timeline,
};
use crate::chaos::{
    Verdict,
    journal::{self, Entry, Event},
};

const STYLE: &str = include_str!("page.css");
/// The size of the event list: enough for all events of an hour.
const EVENT_BYTES: usize = 450_000;
const MAX_EVENT_CHARS: usize = 300;
/// The size of the list of problems. More would bury the rest of the page.
const PROBLEM_BYTES: usize = 12_000;
const MAX_PROBLEM_CHARS: usize = 4_000;

const TIMELINE_NOTE: &str = "Point at a fault to see its steps. Block IO is the <code>registers</code> workload; \
    metadata writes are the <code>metadata</code> workload without its reads. A latency is a wait, as defined below, \
    and is drawn where it ends.";
const STALL_NOTE: &str = "A <b>wait</b> lasts from a client's request until that client next gets an answer, so it \
    includes errors, timeouts, reconnections and retries, and any time for which the client's own SDC is down. A \
    command that the MDM rejects is answered; an IO error is no answer. A round's <b>stall</b> is the whole length \
    of the longest wait that overlaps the round, from its first fault until the cluster is healthy. Each dot is a \
    round, and the line marks the median.";
const UNKNOWN_NOTE: &str = "An operation of unknown outcome got no answer, so it may take effect at any later time, \
    or never. The checkers allow for both.";
const NEMESIS_NOTE: &str = "Operations (of all workloads) and leader changes are counted from a round's first fault \
    until the cluster is healthy. The time to healthy starts when the faults have been undone. p50 and max are over \
    the rounds. These times do not affect the verdict.";

pub(super) fn render(summary: &Summary, verdict: &Verdict) -> String {
    let (word, reason) = tables::conclusion(summary, verdict);
    let links = [journal::FILE, EDN, TIMELINE, VERDICT, "logs/"].map(|file| format!("<a href=\"{file}\">{file}</a>"));
    let figure = |svg: String, note: &str| format!("<div class=\"scroll\">{svg}</div>\n<p class=\"note\">{note}</p>\n");
    let expectations = verdict.expectations.iter().map(|(text, is_met)| row(tables::word(*is_met), &escape(text)));
    let sections = [
        ("Problems", problems(verdict)),
        ("Timeline", Some(figure(timeline::embedded(summary), TIMELINE_NOTE))),
        ("Stalls by kind of fault", stall_chart::render(summary).map(|svg| figure(svg, STALL_NOTE))),
        ("Nemeses", numbers(&tables::by_nemesis(summary)).map(|table| figure(table, NEMESIS_NOTE))),
        ("Workloads", numbers(&tables::by_workload(summary, verdict)).map(|table| figure(table, UNKNOWN_NOTE))),
        ("Expectations", rows(expectations.collect())),
        ("Liveness", liveness(verdict)),
        ("Skipped", rows(verdict.skipped.iter().map(|(name, why)| row(&escape(name), &escape(why))).collect())),
        ("Events", events(summary)),
    ];
    let sections: String =
        sections.into_iter().filter_map(|(title, body)| Some(format!("<h2>{title}</h2>\n{}\n", body?))).collect();
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>{word}: pflex chaos run</title>\n<style>\n{chart_style}{STYLE}</style>\n</head>\n<body>\n\
         <h1><span class=\"{word}\">{word}</span> {reason}</h1>\n\
         <p>Chaos run of {minutes} min {seconds} s on {cluster}.</p>\n\
         <p class=\"note\">This command repeats the run's choices, though not its timing:</p>\n\
         <pre class=\"command\">{command}</pre>\n<p>{links}</p>\n{sections}</body>\n</html>\n",
        chart_style = chart::STYLE,
        minutes = summary.end_us / 60_000_000,
        seconds = summary.end_us / 1_000_000 % 60,
        cluster = escape(&verdict.cluster),
        command = escape(&verdict.command),
        links = links.join(" · "),
    )
}

fn problems(verdict: &Verdict) -> Option<String> {
    let problems = verdict.problems();
    let html = |text: &String| format!("<pre class=\"problem\">{}</pre>\n", escape(&truncate(text, MAX_PROBLEM_CHARS)));
    let shown = within(PROBLEM_BYTES, problems.iter().map(html));
    (!problems.is_empty()).then(|| shown.concat() + &omitted(problems.len() - shown.len(), "more problem", VERDICT))
}

fn liveness(verdict: &Verdict) -> Option<String> {
    let check = |(name, result): &(String, Result<(), String>)| match result {
        Ok(()) => row("<span class=\"ok\">ok</span>", &escape(name)),
        Err(why) => {
            let text = format!("{name}: {}", truncate(why, MAX_EVENT_CHARS));
            row("<span class=\"failed\">failed</span>", &escape(&text))
        }
    };
    rows(verdict.liveness.iter().map(check).collect())
}

/// Lists the events. If they do not all fit, the first are omitted: a failure ends a run, so the last matter most.
fn events(summary: &Summary) -> Option<String> {
    let mut shown = within(EVENT_BYTES, summary.events.iter().rev().filter_map(event));
    shown.reverse();
    let omitted = omitted(summary.events.len() - shown.len(), "earlier event", journal::FILE);
    Some(format!("{omitted}<div class=\"events\" tabindex=\"0\">{}</div>", rows(shown)?))
}

fn event(entry: &Entry) -> Option<String> {
    let text = |text: &str| escape(&truncate(text, MAX_EVENT_CHARS));
    let html = match &entry.event {
        Event::Invoke { .. } | Event::Complete { .. } => return None,
        Event::FaultBegin { nemesis } => format!("<b class=\"fault\">{}</b>", text(nemesis)),
        Event::FaultEnd => "the faults are undone".to_owned(),
        Event::Healthy => "the cluster is healthy".to_owned(),
        Event::Leader { name: Some(name) } => format!("<span class=\"leader\">{} is the leader</span>", text(name)),
        Event::Leader { name: None } => "<span class=\"error\">no leader</span>".to_owned(),
        Event::Note { text: note } => text(note),
    };
    Some(row(&precise_clock(entry.at_us), &html))
}

fn numbers(table: &Table) -> Option<String> {
    let line = |row: &Vec<String>| {
        format!("<tr>{}</tr>\n", row.iter().map(|cell| format!("<td>{}</td>", escape(cell))).collect::<String>())
    };
    let mut groups = String::new();
    let mut headings = String::new();
    for (heading, columns) in table.groups {
        groups += &format!("<th colspan=\"{}\">{heading}</th>", columns.len());
        headings.extend(columns.iter().map(|column| format!("<th>{column}</th>")));
    }
    let groups = if table.groups.len() > 1 { format!("<tr>{groups}</tr>") } else { String::new() };
    let body: String = table.rows.iter().map(line).collect();
    let total: String = table.total.iter().map(line).collect();
    let head = format!("<thead>{groups}<tr>{headings}</tr></thead>");
    (!body.is_empty())
        .then(|| format!("<table class=\"numbers\">{head}\n<tbody>{body}</tbody><tfoot>{total}</tfoot></table>"))
}

fn rows(rows: Vec<String>) -> Option<String> {
    (!rows.is_empty()).then(|| format!("<table>\n{}</table>", rows.concat()))
}

fn row(first_html: &str, second_html: &str) -> String {
    format!("<tr><td>{first_html}</td><td>{second_html}</td></tr>\n")
}

/// Takes items until they reach `bytes`.
fn within(bytes: usize, items: impl Iterator<Item = String>) -> Vec<String> {
    let mut used = 0;
    let has_room = |item: &String| {
        let had_room = used < bytes;
        used += item.len();
        had_room
    };
    items.take_while(has_room).collect()
}

fn omitted(number: usize, noun: &str, file: &str) -> String {
    match number {
        0 => String::new(),
        _ => format!("<p class=\"note\">See <a href=\"{file}\">{file}</a> for {}.</p>\n", counted(number, noun)),
    }
}
