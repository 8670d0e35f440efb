//! Random commands of two projects and an administrator. A project changes nothing of another's, and no command takes
//! a project beyond its quota.

use pflex_proto::pb::{EntityKind, ProjectChange};

use super::*;
use crate::{command::Command, state::State};

const PROJECTS: [&str; 2] = ["bank", "shop"];
const QUOTA: u64 = 24 * GIB;

/// Describes what does not belong to `project`.
fn others(state: &State, project: &str) -> Vec<String> {
    let volumes = state.user_volumes().filter(|it| it.project != project).map(|it| {
        let mappings: Vec<_> = state.mappings_of(it.id).collect();
        let guards = (it.frozen, it.barrier, it.policy, state.volumes().move_of(it).is_some());
        format!("{:?}", (it.id, &it.name, &it.project, it.size, it.pool, mappings, guards))
    });
    let clients = state.sdcs.values().filter(|it| it.project != project).map(|it| format!("{it:?}"));
    let schedules = state.policies.values().filter(|it| it.project != project).map(|it| format!("{it:?}"));
    let pools = state.all_pools().map(|it| format!("{:?}", (&it.name, it.pg_count)));
    let servers = state.sds.values().map(|it| format!("{it:?}"));
    let users = state.auth().all_users().map(|it| format!("{it:?}"));
    volumes.chain(clients).chain(schedules).chain(pools).chain(servers).chain(users).collect()
}

fn provisioned(state: &State, project: &str) -> u64 {
    state.user_volumes().filter(|it| it.project == project).map(|it| it.quota_bytes()).sum()
}

fn random_assignment(rng: &mut ChaCha8Rng, world: &World) -> Option<Body> {
    let volumes = world.state.user_volumes().map(|it| (EntityKind::Volume, &it.name));
    let clients = world.state.sdcs.values().map(|it| (EntityKind::Sdc, &it.name));
    let schedules = world.state.policies.values().map(|it| (EntityKind::Schedule, &it.name));
    let (kind, name) = *volumes.chain(clients).chain(schedules).collect::<Vec<_>>().choose(rng)?;
    let project = (*["", PROJECTS[0], PROJECTS[1]].choose(rng)?).to_owned();
    Some(Body::AssignProject(proto::AssignProject { project, kind: kind.into(), name: name.clone() }))
}

/// Returns how many commands of a project succeeded. With `is_confined` false, their project is not passed on.
fn run(seed: u64, is_confined: bool) -> usize {
    let mut rng = rng(seed);
    let mut world = World::with_sds(4);
    let mut successes = 0;
    let mut generator = GeneratorState { snapshots: true, ..start(&mut world) };
    for name in PROJECTS {
        let change = Some(ProjectChange { quota_bytes: Some(QUOTA), ..Default::default() });
        world.ok(Body::SetProject(proto::SetProject { name: name.into(), is_new: true, change }));
    }
    for step in 0..STEPS {
        let assignment = random_assignment(&mut rng, &world).filter(|_| rng.random_bool(0.1));
        let body = assignment.unwrap_or_else(|| next(&mut rng, &world, &mut generator));
        // Both projects try each command first. No time passes, so nothing expires meanwhile.
        // A login proves its own user, and so is no project's command.
        let is_login = matches!(body, Body::OpenLogin(_));
        for project in PROJECTS.into_iter().filter(|_| rng.random_bool(0.5) && !is_login) {
            let before = others(&world.state, project);
            let command = Command::internal(1_700_000_000_000, body.clone());
            let outcome = world.command(&if is_confined { command.in_project(project.into()) } else { command });
            successes += usize::from(outcome.error().is_none());
            assert_eq!(others(&world.state, project), before, "seed {seed}, step {step}: {project} ran {body:?}");
        }
        world.apply(body);
        for project in PROJECTS {
            let bytes = provisioned(&world.state, project);
            assert_eq!(world.state.projects().usage(project).bytes, bytes, "seed {seed}, step {step}");
            assert!(bytes <= QUOTA, "seed {seed}, step {step}: {project} has {bytes} bytes");
        }
    }
    assert!(world.reloaded() == world.state, "seed {seed}: the rows load to a different state");
    successes
}

#[test]
fn a_project_changes_only_its_own_objects_and_stays_within_its_quota() {
    let successes: Vec<_> = Seeds::half_fixed(40).map(|seed| run(seed, true)).collect();
    assert!(successes.iter().sum::<usize>() > 3 * successes.len(), "hardly any command of a project succeeded");
}

#[test]
#[should_panic(expected = " ran ")]
fn an_unconfined_command_is_detected() {
    run(1, false);
}
