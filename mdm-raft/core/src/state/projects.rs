//! Queries about projects: what they use, and what their credentials see.

use pflex_proto::{ids::PoolId, pb::EntityKind};

use super::{
    Checksum, State, Tag, feature,
    model::{Entity, PolicyId, Project, Volume},
};

/// What a caller sees.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Scope {
    /// Everything.
    Cluster,
    /// The objects of the project with this name.
    Project(String),
}

/// What a project has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProjectUsage {
    /// What counts against the quota.
    pub bytes: u64,
    /// Volumes and clones.
    pub volumes: usize,
    /// Snapshots, writable or not.
    pub snapshots: usize,
}

impl Scope {
    /// Whether the caller is confined to a project.
    pub const fn is_project(&self) -> bool {
        matches!(self, Self::Project(_))
    }

    /// Returns the project as commands and rows name it: empty for the whole cluster.
    pub fn project(&self) -> &str {
        match self {
            Self::Cluster => "",
            Self::Project(name) => name,
        }
    }

    /// Whether the caller sees what belongs to `project`, which is empty for an object without one.
    pub fn sees(&self, project: &str) -> bool {
        !self.is_project() || self.project() == project
    }

    /// Whether the caller sees an object. A project sees the domains, and the pools that it may use.
    pub fn sees_entity(&self, state: &State, entity: Entity) -> bool {
        match entity.kind {
            EntityKind::Domain => true,
            EntityKind::Pool => {
                u32::try_from(entity.id).is_ok_and(|id| state.projects().may_use(self.project(), PoolId(id)))
            }
            _ => self.sees(state.projects().owner_of(entity)),
        }
    }

    /// Looks up an object by name or `id:N`; `None` also if the caller does not see it.
    pub fn entity(&self, state: &State, kind: EntityKind, name: &str) -> Option<Entity> {
        state.entity(kind, name).filter(|entity| self.sees_entity(state, *entity))
    }

    /// Looks up a user's volume or snapshot, as [`Self::entity`] does.
    pub fn volume<'a>(&self, state: &'a State, name: &str) -> Option<&'a Volume> {
        state.volume_by_name(&state.resolve(EntityKind::Volume, name)).filter(|volume| self.sees(&volume.project))
    }

    /// Returns the volumes and snapshots that the caller sees, in id order.
    pub fn volumes<'a>(&self, state: &'a State) -> Vec<&'a Volume> {
        if !self.is_project() {
            return state.user_volumes().collect();
        }
        let tags = [Tag::VolumeOf, Tag::ProjectSnapshot].map(|tag| tag(Checksum::of(self.project())));
        let tagged = tags.into_iter().flat_map(|tag| state.volumes.tagged(tag));
        let mut volumes: Vec<_> = tagged.filter(|volume| volume.project == self.project()).collect();
        volumes.sort_by_key(|volume| volume.id);
        volumes
    }
}

impl feature::Projects {
    /// Returns all projects, oldest first.
    pub fn all(&self) -> impl ExactSizeIterator<Item = &Project> {
        self.projects.values()
    }

    /// Returns the project with this name; `None` for an empty name.
    pub fn by_name(&self, name: &str) -> Option<&Project> {
        if name.is_empty() { None } else { self.all().find(|project| project.name == name) }
    }

    /// Returns the project of an object; empty if it has none, or does not exist.
    pub fn owner_of(&self, Entity { kind, id }: Entity) -> &str {
        let project = match kind {
            EntityKind::Volume => self.volume(id.into()).map(|volume| &volume.project),
            EntityKind::Sdc => u32::try_from(id).ok().and_then(|id| self.sdc(id.into())).map(|sdc| &sdc.project),
            EntityKind::Schedule => self.policies.get(PolicyId(id)).map(|policy| &policy.project),
            EntityKind::Unspecified
            | EntityKind::Domain
            | EntityKind::Pool
            | EntityKind::FaultSet
            | EntityKind::Sds
            | EntityKind::Device => None,
        };
        project.map_or("", String::as_str)
    }

    /// Whether the volumes of `project`, which may be empty, may be in a pool.
    pub fn may_use(&self, project: &str, pool: PoolId) -> bool {
        self.by_name(project).is_none_or(|it| it.pool_ids.is_empty() || it.pool_ids.contains(&pool.get()))
    }

    /// Returns what a project has, without visiting its volumes. No two projects' names have the same checksum.
    pub fn usage(&self, project: &str) -> ProjectUsage {
        let count = |tag: fn(Checksum) -> Tag| self.volumes.tagged(tag(Checksum::of(project))).len();
        let bytes = self.totals.projects.get(project).copied().unwrap_or(0) + self.kept_bytes(project);
        ProjectUsage { bytes, volumes: count(Tag::VolumeOf), snapshots: count(Tag::ProjectSnapshot) }
    }

    /// Returns the part of a project's usage that is not the size of a writable volume. Release 0.6.0 charges none.
    pub(super) fn kept_bytes(&self, project: &str) -> u64 {
        if self.has_boundary_rules() { self.totals.kept.of(project) } else { 0 }
    }
}

/// Returns the project that all of `projects` name; empty if they differ, or if there are none.
pub(super) fn common_project<'a>(mut projects: impl Iterator<Item = &'a str>) -> String {
    projects.next().filter(|first| projects.all(|other| other == *first)).unwrap_or_default().to_owned()
}
