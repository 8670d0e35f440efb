//! Rows of audit events.

use pflex_proto::ids::{LogTime, Revision};

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{keyed, parse_key},
    proto,
};
use crate::state::{
    model::{Event, EventPart, Severity},
    tag::{self, Tag},
};

impl Row for Event {
    keyed!(Events, Revision, |row| row.revision);

    fn tags(&self) -> Vec<Tag> {
        tag::of_event(self)
    }

    fn is_bookkeeping(_: Self::Key) -> bool {
        true
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Event {
            log_time_ms: self.at.get(),
            at_wall_ms: self.at_wall_ms,
            severity: severity_number(self.severity),
            kind: self.kind.clone(),
            object: self.object.clone(),
            what: self.what.clone(),
            who: self.who.clone(),
            project: self.project.clone(),
            parts: self.parts.iter().cloned().map(part_row).collect(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Event = decode_value(value)?;
        Ok(Self {
            revision: parse_key(key)?,
            at: LogTime(row.log_time_ms),
            at_wall_ms: row.at_wall_ms,
            severity: severity(row.severity)?,
            kind: row.kind,
            object: row.object,
            what: row.what,
            who: row.who,
            project: row.project,
            parts: row.parts.into_iter().map(part).collect::<Result<_, _>>()?,
        })
    }
}

/// A part without a project has the bytes that release 0.6.0 writes.
fn part_row(EventPart { kind, object, what, project, severity }: EventPart) -> proto::EventPart {
    let severity = if project.is_empty() { 0 } else { severity_number(severity) };
    proto::EventPart { kind, object, what, project, severity }
}

fn part(row: proto::EventPart) -> Result<EventPart, RowError> {
    let severity = if row.project.is_empty() { Severity::Info } else { severity(row.severity)? };
    Ok(EventPart { kind: row.kind, object: row.object, what: row.what, project: row.project, severity })
}

const fn severity_number(severity: Severity) -> u32 {
    match severity {
        Severity::Info => 1,
        Severity::Warning => 2,
        Severity::Critical => 3,
    }
}

fn severity(number: u32) -> Result<Severity, RowError> {
    match number {
        1 => Ok(Severity::Info),
        2 => Ok(Severity::Warning),
        3 => Ok(Severity::Critical),
        other => Err(invalid_field("severity", other)),
    }
}
