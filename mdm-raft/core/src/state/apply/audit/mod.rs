//! Builds the audit event for each command that changed the state: who did what to which object.
//!
//! IO tokens, health samples and exactly-once sessions produce no events. IO tokens have their
//! own hash-chained record, samples are a record themselves, and the others are routine.

mod audience;
pub(super) mod object_names;
mod recovery;
mod replicas;

use object_names::counted;
use pflex_proto::ids::{ClientId, Revision};

use super::{Context, Effect, done, validate};
use crate::{
    command::{Body, Command, proto},
    state::{
        Checksum, PgState, Tag, feature,
        limits::MAX_EVENTS,
        model::{Event, GRACE_EVENT, Severity},
    },
};

/// The maximum number of changes listed individually in an audit event's text.
const MAX_LISTED: usize = 8;

/// The actor that an audit event names if no API client sent the command: the MDM leader.
const LEADER: &str = "the leader";

/// The content of an audit event, before it gets its revision and time.
pub(super) struct AuditEvent {
    pub(super) kind: &'static str,
    pub(super) object: String,
    pub(super) what: String,
    /// Who caused the event. If an API client sent the command, the name of its exactly-once session replaces this.
    pub(super) who: String,
    pub(super) severity: Severity,
    pub(super) parts: Vec<Self>,
    /// Otherwise only the parts are stored that a project sees in place of the event.
    pub(super) keeps_all_parts: bool,
    /// The project that sees the event, or empty for none. `None` leaves that to the event's object.
    pub(super) project: Option<String>,
}

impl AuditEvent {
    pub(super) fn new(kind: &'static str, object: impl Into<String>, what: impl Into<String>) -> Self {
        let object = object.into();
        let what = what.into();
        Self {
            kind,
            object,
            what,
            who: LEADER.to_owned(),
            severity: Severity::Info,
            parts: Vec::new(),
            keeps_all_parts: true,
            project: None,
        }
    }

    /// Merges several audit events into one whose text lists the first `MAX_LISTED`. Each is also kept as a part.
    pub(super) fn merged(kind: &'static str, audit_events: Vec<Self>) -> Self {
        let severity = audit_events.iter().map(|audit_event| audit_event.severity).max().unwrap_or(Severity::Info);
        let mut texts: Vec<String> = audit_events
            .iter()
            .take(MAX_LISTED)
            .map(|audit_event| format!("{} {}", audit_event.object, audit_event.what))
            .collect();
        if audit_events.len() > MAX_LISTED {
            texts.push(format!("and {} more", audit_events.len() - MAX_LISTED));
        }
        let what = texts.join("; ");
        Self { parts: audit_events, ..Self::new(kind, "cluster", what).with_severity(severity) }
    }

    pub(super) fn by(self, who: impl Into<String>) -> Self {
        Self { who: who.into(), ..self }
    }

    pub(super) fn for_project(self, project: &str) -> Self {
        Self { project: Some(project.to_owned()), ..self }
    }

    pub(super) fn with_severity(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }
}

impl feature::Audit {
    /// Records the audit event of the command being applied, if it changed anything.
    pub(super) fn record_event(&mut self, context: Context, command: &Command, body: &Body) {
        // An administrator's word changes only what the leader knows.
        if !self.has_effects() && !matches!(body, Body::ConfirmOff(_)) {
            return;
        }
        let Some(audit_event) = self.audit_event(body) else { return };
        let project = match command.project.as_str() {
            "" if self.projects().has_boundary_rules() => self.audience_of(&audit_event),
            "" => self.audience_by_changes(&audit_event),
            project => project.to_owned(),
        };
        let discreet = self.projects().body_for(&project, body).and_then(|body| self.audit_event(&body));
        let mut audit_event = discreet.unwrap_or(audit_event).for_project(&project);
        if let Some(session) = self.sessions.get(ClientId(command.client_id)) {
            audit_event.who.clone_from(&session.name);
        }
        if let Some((groups, severity)) = self.summarize_pg_changes() {
            audit_event.what = format!("{}; {groups}", audit_event.what);
            audit_event.severity = audit_event.severity.max(severity);
        }
        self.put_event(context, audit_event);
    }

    pub(super) fn record_warning(&mut self, context: Context, event: &proto::RecordEvent) -> Effect {
        let kind = match event.kind() {
            proto::record_event::Kind::LogFilter => "log.filter",
            proto::record_event::Kind::ScheduleFailure => "schedule.fail",
            proto::record_event::Kind::IoInterruption => "io.interrupt",
            proto::record_event::Kind::Grace => GRACE_EVENT,
        };
        let what = validate::text("event", "text", &event.what)?;
        let who = event.who.as_deref().unwrap_or(LEADER);
        let warning = AuditEvent::new(kind, &event.object, what).by(who).with_severity(Severity::Warning);
        self.put_event(context, if self.is_shared_client(&event.object) { warning.for_project("") } else { warning });
        done(0_u64)
    }

    pub(super) fn put_event(&mut self, context: Context, audit_event: AuditEvent) {
        let project = audit_event.project.clone().unwrap_or_else(|| self.audience_of(&audit_event));
        let parts = self.stored_parts(&audit_event, &project);
        self.put(Event {
            revision: context.revision,
            at: context.log_time,
            at_wall_ms: context.wall_time_ms,
            severity: audit_event.severity,
            kind: audit_event.kind.to_owned(),
            object: audit_event.object,
            what: audit_event.what,
            who: audit_event.who,
            parts,
            project: project.clone(),
        });
        while self.events.len() > MAX_EVENTS {
            let Some(oldest) = self.event_to_forget(&project) else { return };
            self.remove::<Event>(oldest);
        }
    }

    /// Returns the event that leaves the full table for a further one of `project`, which may be empty.
    fn event_to_forget(&self, project: &str) -> Option<Revision> {
        let mut own = self.events.tagged(Tag::ChargedTo(Checksum::of(project)));
        let drops_own = self.projects().drops_own_rows(project, own.len(), MAX_EVENTS);
        if drops_own { own.next() } else { self.events.values().next() }.map(|event| event.revision)
    }

    /// Summarizes the PG configuration changes of the current command, or returns `None` if there are none.
    pub(super) fn summarize_pg_changes(&self) -> Option<(String, Severity)> {
        // A PG whose configuration was only activated keeps its epoch and does not count as changed (safety rule S11).
        let changed = self.pgs.changes().filter_map(|(_, before, now)| Some((before, now?)));
        let changed: Vec<_> = changed
            .filter(|(before, now)| before.is_none_or(|before| before.config.epoch != now.config.epoch))
            .collect();
        if changed.is_empty() {
            return None;
        }
        let count = |state| changed.iter().filter(|(_, now)| self.pg_state(now) == state).count();
        let degraded = count(PgState::Degraded);
        let unavailable = count(PgState::Unavailable);
        let waiting = changed.iter().filter(|(_, now)| self.pgs().is_below_min_in_sync(now)).count();
        let moved =
            changed.iter().filter(|(before, now)| before.is_some_and(|b| b.config.primary != now.config.primary));
        let mut parts = vec![format!("{} reconfigured", counted(changed.len(), "placement group"))];
        for (count, what) in [
            (moved.count(), "with a new primary"),
            (degraded, "degraded"),
            (waiting, "with too few in-sync replicas for writes"),
            (unavailable, "unavailable"),
        ] {
            if count > 0 {
                parts.push(format!("{count} {what}"));
            }
        }
        let severity = if unavailable + waiting > 0 { Severity::Critical } else { Severity::Info };
        Some((parts.join(", "), severity))
    }
}
