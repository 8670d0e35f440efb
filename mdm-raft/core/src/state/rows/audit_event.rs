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
            severity: match self.severity {
                Severity::Info => 1,
                Severity::Warning => 2,
                Severity::Critical => 3,
            },
            kind: self.kind.clone(),
            object: self.object.clone(),
            what: self.what.clone(),
            who: self.who.clone(),
            project: self.project.clone(),
            parts: self
                .parts
                .iter()
                .cloned()
                .map(|EventPart { kind, object, what }| proto::EventPart { kind, object, what })
                .collect(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Event = decode_value(value)?;
        Ok(Self {
            revision: parse_key(key)?,
            at: LogTime(row.log_time_ms),
            at_wall_ms: row.at_wall_ms,
            severity: match row.severity {
                1 => Severity::Info,
                2 => Severity::Warning,
                3 => Severity::Critical,
                other => return Err(invalid_field("severity", other)),
            },
            kind: row.kind,
            object: row.object,
            what: row.what,
            who: row.who,
            project: row.project,
            parts: row
                .parts
                .into_iter()
                .map(|proto::EventPart { kind, object, what }| EventPart { kind, object, what })
                .collect(),
        })
    }
}
