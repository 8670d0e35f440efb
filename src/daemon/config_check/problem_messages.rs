//! A configuration problem: its location, description and fix. Pure.
//!
//! Messages of the TOML parser and serde refer to Rust types, so they are reworded for the person editing the file.

use std::fmt;

use serde::de::DeserializeOwned;
use serde_path_to_error::Segment;
use toml::{Table, Value};

use super::KeyLines;
use crate::{base::error::one_line, daemon::config::COMMON_KEYS};

/// Maximum problems reported for one configuration file; a file with more is probably the wrong file.
const MAX_PROBLEMS: usize = 20;
/// The Jaro-Winkler similarity from which an unknown configuration key counts as a typo of a known one.
const TYPO_SIMILARITY: f64 = 0.8;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Problem {
    pub(crate) line: Option<usize>,
    /// The configuration key at fault, like `device[1].path`; empty if the problem concerns the whole file.
    pub(crate) key: String,
    pub(crate) message: String,
    /// The configuration problem is not fatal: the daemon can run anyway, or the file may be meant for another host.
    pub(crate) is_warning: bool,
}

impl Problem {
    pub(super) fn at(source: &KeyLines, key: &str, what: impl Into<String>) -> Self {
        Self { line: source.line(key), key: key.to_owned(), message: what.into(), is_warning: false }
    }

    /// Turns a daemon's validation error into a problem to report for its configuration file.
    pub(in crate::daemon) fn from_validation(source: &KeyLines, why: impl fmt::Display) -> Self {
        let what = why.to_string();
        Self::at(source, source.subject_of(&what).unwrap_or_default(), what)
    }

    /// Turns a TOML syntax error into a problem to report for a daemon's configuration file.
    pub(in crate::daemon) fn syntax(text: &str, error: &toml::de::Error) -> Self {
        let at = error.span().map_or(0, |span| span.start);
        let line = text.bytes().take(at).filter(|byte| *byte == b'\n').count() + 1;
        let written = text.lines().nth(line - 1).unwrap_or_default();
        let is_key = |key: &&str| key.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
        let key = written.split_once(['=', ':']).map(|(key, _)| key.trim()).filter(is_key);
        let advice = match written.chars().find(|c| "“”„‘’\u{a0}\u{200b}".contains(*c)) {
            Some(odd) => format!("the line has the character U+{:04X}; use plain quotes and spaces", u32::from(odd)),
            None if error.message().contains("duplicate") => {
                "give each key once, and write lists of tables as [[name]]".into()
            }
            None => "write key = \"text\", key = 12, key = true or key = [\"a\", \"b\"]; comments begin with #".into(),
        };
        let message = format!("{}; {advice}", one_line(error.message()));
        Self { line: Some(line), key: key.unwrap_or_default().to_owned(), message, is_warning: false }
    }
}

/// Formats a configuration problem without its line number, which callers print next to the file name.
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.key.is_empty() && !self.message.starts_with(&format!("`{}`", self.key)) {
            write!(f, "`{}`: ", self.key)?;
        }
        f.write_str(&self.message)
    }
}

/// Reads the table as a `T`, or returns at least one problem. Serde stops at the first, so each wrong key is taken out
/// and the rest is read again.
pub(in crate::daemon) fn deserialize_table<T: DeserializeOwned>(
    table: &Table,
    source: &KeyLines,
) -> Result<T, Vec<Problem>> {
    let mut rest = Value::Table(table.clone());
    let mut problems = Vec::new();
    while problems.len() < MAX_PROBLEMS {
        let error = match serde_path_to_error::deserialize(rest.clone()) {
            Ok(value) if problems.is_empty() => return Ok(value),
            Ok(_) => break,
            Err(error) => error,
        };
        let path = error.path().iter().collect::<Vec<_>>();
        let message = error.inner().message();
        let key = if path.is_empty() { String::new() } else { error.path().to_string() };
        if let Some(missing) = message.strip_prefix("missing field ") {
            // Report a missing key only as the first problem: after others, it may just be misspelt, or have been taken
            // out here for its bad value.
            if problems.is_empty() {
                problems.push(Problem::at(source, &key, format!("{missing} is missing and has no default; add it")));
            }
            break;
        }
        problems.push(Problem::at(source, &key, explain(&key, message, path.len() > 1)));
        if remove(&mut rest, &path).is_none() {
            break;
        }
    }
    problems.sort_by_key(|problem| problem.line);
    Err(problems)
}

/// Removes the innermost key on `path` from a TOML value. List elements stay, so that error messages keep the right
/// indexes.
fn remove(value: &mut Value, path: &[&Segment]) -> Option<Value> {
    match path {
        [Segment::Map { key }, rest @ ..] => {
            remove(value.get_mut(key)?, rest).or_else(|| value.as_table_mut()?.remove(key))
        }
        [Segment::Seq { index }, rest @ ..] => remove(value.get_mut(*index)?, rest),
        _ => None,
    }
}

fn explain(key: &str, message: &str, is_nested: bool) -> String {
    if message.starts_with("unknown field") {
        let mut names = message.split('`').skip(1).step_by(2);
        let written = names.next().unwrap_or_default().to_lowercase();
        let known: Vec<_> = names.chain(COMMON_KEYS.into_iter().filter(|_| !is_nested)).collect();
        let similar = known.iter().map(|name| (strsim::jaro_winkler(&written, name), name));
        return match similar.max_by(|a, b| a.0.total_cmp(&b.0)).filter(|(score, _)| *score >= TYPO_SIMILARITY) {
            Some((_, name)) => format!("unknown key; did you mean `{name}`?"),
            None if is_nested => format!(
                "unknown key; this section takes {}, and the daemon's own keys go above the first section",
                known.join(", ")
            ),
            None => format!("unknown key; the keys are {}", known.join(", ")),
        };
    }
    if message.ends_with("is not HOST:PORT") {
        return format!("{message}; write it like \"10.0.0.1:8001\", \"node1:8001\" or \"[fd00::1]:8001\"");
    }
    let mismatch = message.strip_prefix("invalid type: ").or_else(|| message.strip_prefix("invalid value: "));
    let Some((found, expected)) = mismatch.and_then(|rest| rest.rsplit_once(", expected ")) else {
        return one_line(message);
    };
    let right = match expected {
        "u64" if key.ends_with("_bytes") => "a whole number of bytes, or a size in quotes like \"16GiB\"",
        "u64" if key.ends_with("_s") => "a whole number, not negative and without quotes, or a time like \"2min\"",
        "u16" | "u32" | "u64" | "usize" => "a whole number, not negative and without quotes",
        "a boolean" => "true or false, without quotes",
        "a string" | "path string" => "text in quotes",
        "a sequence" if found == "map" => "the section's name in double brackets, [[name]]",
        "a sequence" => "a list, like [\"a\", \"b\"]",
        table if table.starts_with("struct ") => "a section with keys of its own",
        other => other,
    };
    format!("found {found}; write {right}")
}
