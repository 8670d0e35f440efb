//! The state as one caller may see it.

use std::borrow::Cow;

use pflex_mdm_core::state::{
    Scope, State,
    model::{Domain, Entity, Event, JoinToken, Policy, Pool, Project, Properties, Sdc, Sds, Severity, Volume},
};
use pflex_proto::{ids::Revision, pb::EntityKind};

/// Lists and finds only the objects in a caller's scope.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    state: &'a State,
    scope: &'a Scope,
}

impl<'a> View<'a> {
    pub(super) const fn new(state: &'a State, scope: &'a Scope) -> Self {
        Self { state, scope }
    }

    /// Returns the state without a filter, to describe an object that the view has shown, or what every caller may
    /// know.
    pub(super) const fn state(self) -> &'a State {
        self.state
    }

    /// Returns the state if the caller sees all of it.
    pub(super) fn whole(self) -> Option<&'a State> {
        (!self.is_partial()).then_some(self.state)
    }

    pub(super) const fn is_partial(self) -> bool {
        self.scope.is_project()
    }

    /// Whether the caller sees what belongs to `project`, which is empty for an object without one.
    pub(super) fn sees(self, project: &str) -> bool {
        self.scope.sees(project)
    }

    pub(super) fn own_project(self) -> Option<&'a Project> {
        self.state.projects().by_name(self.scope.project())
    }

    /// Finds an object by name or `id:N`.
    pub(super) fn entity(self, kind: EntityKind, name: &str) -> Option<Entity> {
        self.scope.entity(self.state, kind, name)
    }

    pub(super) fn volume(self, name: &str) -> Option<&'a Volume> {
        self.scope.volume(self.state, name)
    }

    pub(super) fn schedule(self, name: &str) -> Option<&'a Policy> {
        let name = self.state.resolve(EntityKind::Schedule, name);
        self.state.snapshots().policy_by_name(&name).filter(|policy| self.sees(&policy.project))
    }

    pub(super) fn domains(self) -> impl Iterator<Item = &'a Domain> {
        self.state.all_domains()
    }

    pub(super) fn pools(self) -> impl Iterator<Item = &'a Pool> {
        self.state.all_pools().filter(move |pool| self.state.projects().may_use(self.scope.project(), pool.id))
    }

    /// A project has no servers. It gets no refusal, because front ends add up their devices.
    pub(super) fn servers(self) -> impl Iterator<Item = &'a Sds> {
        self.whole().into_iter().flat_map(State::all_sds)
    }

    pub(super) fn clients(self) -> impl Iterator<Item = &'a Sdc> {
        self.state.all_sdcs().filter(move |sdc| self.sees(&sdc.project))
    }

    /// Returns the volumes and snapshots, in id order.
    pub(super) fn volumes(self) -> Vec<&'a Volume> {
        self.scope.volumes(self.state)
    }

    pub(super) fn snapshots(self) -> impl Iterator<Item = &'a Volume> {
        self.state.all_snapshots().filter(move |snapshot| self.sees(&snapshot.project))
    }

    pub(super) fn schedules(self) -> impl Iterator<Item = &'a Policy> {
        self.state.snapshots().all_policies().filter(move |policy| self.sees(&policy.project))
    }

    pub(super) fn properties(self, kind: EntityKind) -> impl Iterator<Item = &'a Properties> {
        self.state.properties_of_kind(kind).filter(move |it| self.scope.sees_entity(self.state, it.of))
    }

    pub(super) fn join_tokens(self) -> impl Iterator<Item = &'a JoinToken> {
        self.state.auth().all_join_tokens().filter(move |token| self.sees(&token.project))
    }

    /// Returns the events between two revisions, newest first. Of an event about several objects, a project sees its
    /// part.
    pub(super) fn events(
        self,
        revisions: (Revision, Revision),
        least: Severity,
        object: Option<&'a str>,
    ) -> Box<dyn Iterator<Item = Cow<'a, Event>> + 'a> {
        match self.scope {
            Scope::Cluster => Box::new(self.state.find_events(revisions, least, object).map(Cow::Borrowed)),
            Scope::Project(project) => Box::new(self.state.find_events_of(project, revisions, least, object)),
        }
    }

    pub(super) fn projects(self) -> impl Iterator<Item = &'a Project> {
        self.state.projects().all().filter(move |project| self.sees(&project.name))
    }
}
