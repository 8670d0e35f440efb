//! Decides which project sees an audit event: the one that owns its object. Of an event about the objects of several,
//! each sees its parts.

use std::collections::BTreeMap;

use pflex_proto::pb::EntityKind;

use super::AuditEvent;
use crate::{
    health::Noun,
    state::{
        State, feature,
        model::{Entity, EventPart, Severity},
        projects::common_project,
    },
};

/// The projects of objects, also of those that the current command has created, renamed or deleted.
struct Owners<'a> {
    state: &'a State,
    changed: BTreeMap<(EntityKind, &'a str), &'a str>,
}

impl feature::Audit {
    /// Returns the project that sees all of an event; empty if none does.
    pub(super) fn audience_of(&self, event: &AuditEvent) -> String {
        match self.has_audiences() {
            true => Owners::new(self).of_event(event),
            false => String::new(),
        }
    }

    /// Converts the parts of an event that `project`, which may be empty, sees as a whole.
    pub(super) fn stored_parts(&self, event: &AuditEvent, project: &str) -> Vec<EventPart> {
        let is_split = self.has_audiences() && project.is_empty() && !event.parts.is_empty();
        let owners = is_split.then(|| Owners::new(self));
        let stored = |part: &AuditEvent| {
            let project = owners.as_ref().map(|owners| owners.of_event(part)).unwrap_or_default();
            let severity = if project.is_empty() { Severity::Info } else { part.severity };
            EventPart {
                kind: part.kind.to_owned(),
                object: part.object.clone(),
                what: part.what.clone(),
                project,
                severity,
            }
        };
        event.parts.iter().map(stored).filter(|part| event.keeps_all_parts || !part.project.is_empty()).collect()
    }

    /// Whether an object is a project's client with a volume from outside, which the client's own words may name.
    pub(super) fn is_shared_client(&self, object: &str) -> bool {
        let Some((EntityKind::Sdc, name)) = parse_object(object) else { return false };
        self.sdc_by_name(name).filter(|sdc| !sdc.project.is_empty()).is_some_and(|sdc| {
            let mut mapped = self.mappings_to(sdc.id).filter_map(|mapping| self.volume(mapping.volume));
            mapped.any(|volume| self.projects().hides(&volume.project, &sdc.project))
        })
    }

    /// The rule of release 0.6.0: the project that owns all that was changed.
    pub(super) fn audience_by_changes(&self, event: &AuditEvent) -> String {
        let noun = event.kind.split('.').next().unwrap_or_default();
        if self.projects.is_empty() || !["volume", "snapshot", "schedule", "backup", "label"].contains(&noun) {
            return String::new();
        }
        let volumes = self.volumes.changes().filter_map(|(_, before, now)| Some(now.or(before)?.project.as_str()));
        let jobs = self.backups.jobs().changes().filter_map(|(_, before, now)| Some(now.or(before)?.project.as_str()));
        let mapped = self.mappings.changes().map(|((id, _), ..)| Entity { kind: EntityKind::Volume, id: id.get() });
        let schedules = self.policies.changes().map(|(id, ..)| Entity { kind: EntityKind::Schedule, id: id.0 });
        let others = mapped.chain(schedules).chain(self.properties.changes().map(|(of, ..)| of));
        common_project(volumes.chain(jobs).chain(others.map(|entity| self.projects().owner_of(entity))))
    }

    fn has_audiences(&self) -> bool {
        !self.projects.is_empty() && self.projects().has_boundary_rules()
    }
}

impl<'a> Owners<'a> {
    fn new(state: &'a State) -> Self {
        let volumes = state.volumes.changes().filter_map(|(_, before, now)| now.or(before));
        let clients = state.sdcs.changes().filter_map(|(_, before, now)| now.or(before));
        let schedules = state.policies.changes().filter_map(|(_, before, now)| now.or(before));
        let mut changed = BTreeMap::new();
        changed.extend(volumes.map(|it| ((EntityKind::Volume, it.name.as_str()), it.project.as_str())));
        changed.extend(clients.map(|it| ((EntityKind::Sdc, it.name.as_str()), it.project.as_str())));
        changed.extend(schedules.map(|it| ((EntityKind::Schedule, it.name.as_str()), it.project.as_str())));
        Self { state, changed }
    }

    fn of_event(&self, event: &AuditEvent) -> String {
        if let Some(project) = &event.project {
            return project.clone();
        }
        let Some((kind, name)) = parse_object(&event.object) else {
            let of_parts: Vec<String> = event.parts.iter().map(|part| self.of_event(part)).collect();
            return common_project(of_parts.iter().map(String::as_str));
        };
        let unchanged = || Some(self.state.projects().owner_of(self.state.entity(kind, name)?));
        self.changed.get(&(kind, name)).copied().or_else(unchanged).unwrap_or_default().to_owned()
    }
}

/// Parses an event's object, `noun name`, if a project can own it.
fn parse_object(object: &str) -> Option<(EntityKind, &str)> {
    let (noun, name) = object.rsplit_once(' ')?;
    let kinds = [
        (Noun::Volume, EntityKind::Volume),
        (Noun::Sdc, EntityKind::Sdc),
        (Noun::Host, EntityKind::Sdc),
        (Noun::Schedule, EntityKind::Schedule),
        (Noun::BackupSchedule, EntityKind::Schedule),
    ];
    kinds.into_iter().find(|(known, _)| known.as_str() == noun).map(|(_, kind)| (kind, name))
}
