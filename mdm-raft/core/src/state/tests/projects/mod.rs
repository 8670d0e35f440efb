//! Tests of the boundary between projects: links, charges and shares, and what a project is told.

mod charges;
mod links;
mod names;

use pflex_proto::pb::{EntityKind, ProjectChange};

use super::{
    health::content_checks,
    snapshot::barrier::{begin, end},
    testing::world::{GIB, World, create_sdc, create_volume, delete, map, register_sdc},
    volume_backup::new_target,
};
use crate::{
    command::{
        Body, Command, ErrorCode, Outcome,
        proto::{self, backup_command::Action},
    },
    state::{
        model::{Event, Severity},
        project_bugs::{PLANTED, ProjectBug},
    },
};

pub(super) const PROJECTS: [&str; 2] = ["bank", "shop"];

/// Returns a cluster with both projects, and the backup target `t` with its worker, that may still have MDMs of 0.6.0.
pub(super) fn upgrading(limits: &ProjectChange) -> World {
    let mut world = World::with_sds(4);
    world.ok(create_sdc("worker"));
    world.ok(Action::SetTarget(new_target("t", &["worker"])).into());
    for name in PROJECTS {
        world.ok(Body::SetProject(proto::SetProject { name: name.into(), is_new: true, change: Some(limits.clone()) }));
    }
    world
}

pub(super) fn cluster(limits: &ProjectChange) -> World {
    let mut world = upgrading(limits);
    world.ok(content_checks::begin());
    world
}

pub(super) fn assign(project: &str, kind: EntityKind, name: &str) -> Body {
    Body::AssignProject(proto::AssignProject { project: project.into(), kind: kind.into(), name: name.into() })
}

impl World {
    /// Applies a command of a project's credential, or with an empty name of an administrator's.
    pub(super) fn apply_in(&mut self, project: &str, body: Body) -> Outcome {
        self.command(&Command::internal(1_700_000_000_000, body).in_project(project.into()))
    }

    #[track_caller]
    fn ok_in(&mut self, project: &str, body: Body) {
        assert_eq!(self.apply_in(project, body).error(), None);
    }

    #[track_caller]
    fn refusal_in(&mut self, project: &str, body: Body) -> proto::Error {
        self.apply_in(project, body).error().expect("it is refused").clone()
    }

    /// Applies a command that opens a barrier, and ends that.
    #[track_caller]
    fn cut_in(&mut self, project: &str, body: Body) {
        self.ok_in(project, body);
        let barrier = self.state.barriers.keys().last().expect("a barrier is open");
        self.ok(end(barrier.0, 1));
    }

    #[track_caller]
    fn last_event(&self) -> &Event {
        self.state.events.values().next_back().expect("there are events")
    }
}
