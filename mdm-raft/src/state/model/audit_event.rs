//! Audit events: who changed what and when, and what failed.

use std::fmt;

use pflex_proto::ids::{LogTime, Revision};

/// The severity of an event.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    /// A configuration change or a recovery.
    Info,
    /// Something failed, but the cluster keeps serving.
    Warning,
    /// Data is unavailable.
    Critical,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Critical => "critical",
        })
    }
}

/// The audit record of a command that changed the state. There is at most one per revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    /// The revision of the command that caused the event.
    pub revision: Revision,
    /// The command's log time, by which events are ordered and aged.
    pub at: LogTime,
    /// The wall clock time of the MDM that proposed the command, for display.
    pub at_wall_ms: u64,
    /// The severity.
    pub severity: Severity,
    /// The event type, as `noun.verb`. Stable, for filters and alerts.
    pub kind: String,
    /// The affected object, as `noun name`.
    pub object: String,
    /// A one-sentence description of what happened.
    pub what: String,
    /// The user or component that caused the event.
    pub who: String,
    /// Per-object details if the command affected several objects; otherwise empty.
    pub parts: Vec<EventPart>,
}

/// The part of a multi-object event that concerns one object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EventPart {
    /// The event type, as `noun.verb`.
    pub kind: String,
    /// The affected object, as `noun name`.
    pub object: String,
    /// A one-sentence description of what happened.
    pub what: String,
}

/// A view of an event, restricted to one object.
#[derive(Clone, Copy, Debug)]
pub struct ObjectEvent<'a> {
    /// The command's revision.
    pub revision: Revision,
    /// The event type, as `noun.verb`.
    pub kind: &'a str,
    /// A one-sentence description of what happened.
    pub what: &'a str,
    /// The user or component that caused the event.
    pub who: &'a str,
}

impl Event {
    /// Returns the part of this event that concerns `object`, if any.
    pub fn for_object(&self, object: &str) -> Option<ObjectEvent<'_>> {
        let (kind, what) = if self.object == object {
            (&self.kind, &self.what)
        } else {
            self.parts.iter().find(|part| part.object == object).map(|part| (&part.kind, &part.what))?
        };
        Some(ObjectEvent { revision: self.revision, kind, what, who: &self.who })
    }
}
