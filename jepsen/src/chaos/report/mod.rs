//! The report of a chaos run: tables for the terminal, a page, a picture, and the history in Jepsen's format.
//!
//! One pass over the journal writes the EDN history and builds a summary, whose size depends on the number of
//! rounds but not on that of operations. Everything else is rendered from the summary and the verdict. The times in a
//! report never affect the verdict.

mod chart;
mod edn;
mod page;
mod series;
mod stall_chart;
mod summary;
mod tables;
mod terminal;
mod text;
mod timeline;

#[cfg(test)]
mod tests;

use std::{
    fs::{self, File},
    io::{self, BufWriter},
    path::Path,
};

use super::{Verdict, journal};
use edn::EdnWriter;
use summary::SummaryBuilder;

const PAGE: &str = "report.html";
const TIMELINE: &str = "timeline.svg";
const EDN: &str = "history.edn";
const VERDICT: &str = "verdict.json";

/// Writes the report into the run's directory, from its journal, and returns the text for the terminal.
///
/// # Errors
/// If the journal cannot be read or a file cannot be written.
pub fn write(dir: &Path, verdict: &Verdict) -> io::Result<String> {
    fs::write(dir.join(VERDICT), serde_json::to_string_pretty(verdict)? + "\n")?;
    let mut edn = EdnWriter::new(BufWriter::new(File::create(dir.join(EDN))?));
    let mut summary = SummaryBuilder::default();
    for entry in journal::read(&dir.join(journal::FILE))? {
        let entry = entry?;
        edn.write(&entry)?;
        summary.add(entry);
    }
    edn.flush()?;
    let summary = summary.finish();
    fs::write(dir.join(TIMELINE), timeline::standalone(&summary, verdict))?;
    fs::write(dir.join(PAGE), page::render(&summary, verdict))?;
    Ok(terminal::render(&summary, verdict, &dir.join(PAGE)))
}

/// Returns the verdict that [`write()`] saved, with which the report of a finished run can be written again.
///
/// # Errors
/// If the directory has no readable verdict.
pub fn saved_verdict(dir: &Path) -> io::Result<Verdict> {
    let path = dir.join(VERDICT);
    let verdict = fs::read(&path).and_then(|json| Ok(serde_json::from_slice(&json)?));
    verdict.map_err(|error| io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display())))
}
