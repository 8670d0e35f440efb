//! What a project is told about an object outside it: the id, never the name.

use pflex_proto::{id_in_place_of_name::by_id, pb::EntityKind};

use crate::{
    command::Body,
    state::{apply::CommandRejection, feature, model::Entity, project_bugs::ProjectBug},
};

/// A refusal's text for the projects other than `owner`, whose object the full text names.
#[derive(Debug)]
pub(in crate::state::apply) struct Discreet {
    owner: String,
    what: String,
}

impl CommandRejection {
    /// Marks a refusal that names an object of `owner`, which may be empty. Other projects get `what` instead.
    pub(in crate::state::apply) fn or_outside(self, owner: &str, what: impl Into<String>) -> Self {
        Self { discreet: Some(Box::new(Discreet { owner: owner.to_owned(), what: what.into() })), ..self }
    }
}

impl feature::Projects {
    /// Builds a refusal that names an object which the request did not name.
    pub(in crate::state::apply) fn naming(
        &self,
        kind: EntityKind,
        id: impl Into<u64>,
        refusal: impl Fn(&str) -> CommandRejection,
    ) -> CommandRejection {
        let entity = Entity { kind, id: id.into() };
        let name = self.entity_name(entity).unwrap_or_default();
        refusal(&name).or_outside(self.owner_of(entity), refusal(&by_id(entity.id)).what)
    }

    /// Returns a refusal as `project`, which may be empty, gets it.
    pub(in crate::state::apply) fn refusal_for(
        &self,
        project: &str,
        mut refusal: CommandRejection,
    ) -> CommandRejection {
        match refusal.discreet.take().filter(|discreet| self.hides(&discreet.owner, project)) {
            Some(discreet) => CommandRejection { what: discreet.what, ..refusal },
            None => refusal,
        }
    }

    /// Returns an object's name as `project`, which may be empty, gets it.
    pub(in crate::state::apply) fn name_for(&self, project: &str, kind: EntityKind, id: impl Into<u64>) -> String {
        let entity = Entity { kind, id: id.into() };
        let name = self.entity_name(entity);
        name.map(|name| if self.hides(self.owner_of(entity), project) { by_id(entity.id) } else { name })
            .unwrap_or_default()
    }

    /// Returns the command with ids for the objects outside `project`; `None` if it names none.
    pub(in crate::state::apply) fn body_for(&self, project: &str, body: &Body) -> Option<Body> {
        let outside = |kind, name: &str| {
            let has_owner = matches!(kind, EntityKind::Volume | EntityKind::Sdc | EntityKind::Schedule);
            self.entity(kind, name).filter(|entity| has_owner && self.hides(self.owner_of(*entity), project))
        };
        let has_outside = body.references().into_iter().any(|(kind, name)| outside(kind, name).is_some());
        let reference = |kind, name: &str| outside(kind, name).map_or_else(|| name.into(), |entity| by_id(entity.id));
        has_outside.then(|| body.clone().resolved(reference))
    }

    /// Whether `project` must not get the names of the objects of `owner`. Both may be empty.
    pub(in crate::state::apply) fn hides(&self, owner: &str, project: &str) -> bool {
        !project.is_empty() && owner != project && self.has_boundary_rules() && !ProjectBug::NamesOthers.is_planted()
    }
}
