//! Audit events: who changed what and when, and what failed.

use std::borrow::Cow;

use pflex_proto::ids::{LogTime, Revision};

pflex_proto::spelled! {
    /// The severity of an audit event.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub enum Severity {
        /// An audit event about a configuration change or a recovery.
        Info = "info",
        /// An audit event about a failure despite which the cluster keeps serving.
        Warning = "warning",
        /// An audit event that reports unavailable data.
        Critical = "critical",
    }
}

/// The kind of the event that records a grace.
pub const GRACE_EVENT: &str = "grace.end";

/// The most parts that the text of a project's view lists.
const MAX_LISTED: usize = 8;

/// The audit record of a command that changed the state. There is at most one per revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    /// The revision (Raft log index) of the command that caused the audit event.
    pub revision: Revision,
    /// The log time of the audit event's command, by which events are ordered and aged.
    pub at: LogTime,
    /// The wall clock time of the MDM that proposed the command, for display.
    pub at_wall_ms: u64,
    /// The audit event's severity.
    pub severity: Severity,
    /// The audit event's type, as `noun.verb`. Stable, for filters and alerts.
    pub kind: String,
    /// The object that the audit event is about, as `noun name`.
    pub object: String,
    /// The audit event's text: one sentence that says what happened.
    pub what: String,
    /// The user or component that caused the audit event.
    pub who: String,
    /// The audit event's per-object details if its command affected several objects; otherwise empty.
    pub parts: Vec<EventPart>,
    /// The project whose credentials see the event; empty if none.
    pub project: String,
}

/// The part of a multi-object audit event that concerns one object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EventPart {
    /// The event type, as `noun.verb`, for this object of a multi-object audit event.
    pub kind: String,
    /// The object that this part of a multi-object audit event is about, as `noun name`.
    pub object: String,
    /// What happened to this object of a multi-object audit event, in one sentence.
    pub what: String,
    /// The project that sees this part, though not the whole event; empty if none.
    pub project: String,
    /// The severity for that project.
    pub severity: Severity,
}

/// A view of an audit event, restricted to one object.
#[derive(Clone, Copy, Debug)]
pub struct ObjectEvent<'a> {
    /// The revision (Raft log index) of the command that caused the object's audit event.
    pub revision: Revision,
    /// The type of the object's audit event, as `noun.verb`.
    pub kind: &'a str,
    /// The text of the object's audit event: one sentence that says what happened.
    pub what: &'a str,
    /// The user or component that caused the object's audit event.
    pub who: &'a str,
}

impl Event {
    /// Returns what a project sees of this event: all, its own parts, or nothing.
    pub fn for_project(&self, project: &str) -> Option<Cow<'_, Self>> {
        if self.project == project {
            return Some(Cow::Borrowed(self));
        }
        let own: Vec<_> = self.parts.iter().filter(|part| part.project == project).cloned().collect();
        let severity = own.iter().map(|part| part.severity).max().filter(|_| !project.is_empty())?;
        let mut texts: Vec<_> = own.iter().take(MAX_LISTED).map(|it| format!("{} {}", it.object, it.what)).collect();
        texts.extend((own.len() > MAX_LISTED).then(|| format!("and {} more", own.len() - MAX_LISTED)));
        let (kind, object, what) = match own.as_slice() {
            [only] => (only.kind.clone(), only.object.clone(), only.what.clone()),
            _ => (self.kind.clone(), self.object.clone(), texts.join("; ")),
        };
        let who = self.who.clone();
        Some(Cow::Owned(Self { severity, kind, object, what, who, parts: own, project: project.to_owned(), ..*self }))
    }

    /// Returns the part of this audit event that concerns `object`, if any.
    pub fn for_object(&self, object: &str) -> Option<ObjectEvent<'_>> {
        let (kind, what) = if self.object == object {
            (&self.kind, &self.what)
        } else {
            self.parts.iter().find(|part| part.object == object).map(|part| (&part.kind, &part.what))?
        };
        Some(ObjectEvent { revision: self.revision, kind, what, who: &self.who })
    }
}
