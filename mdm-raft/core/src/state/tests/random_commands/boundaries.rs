//! Random requests against the invariants of projects, which each apply checks (I11, I12). In addition, a project gets
//! each warning about its objects, and no refusal or event with a name that it does not know.

use std::collections::BTreeSet;

use pflex_proto::pb::ProjectChange;

use super::{project_requests::Requests, *};
use crate::state::{
    State,
    limits::HAS_TINY_SHARES,
    model::{Event, Severity},
    project_bugs::{PLANTED, ProjectBug},
    tests::{
        health::content_checks,
        projects::{PROJECTS, upgrading},
        recovery::{self, catalogs::returns},
    },
};

const STEPS: usize = 400;

/// Returns the generated names in a text.
fn names_in(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric());
    words.filter(|word| word.strip_prefix('n').is_some_and(|number| number.parse::<u32>().is_ok()))
}

/// Returns a project's objects, as events name them.
fn objects_of(state: &State, project: &str) -> Vec<String> {
    let volumes = state.all_volumes().filter(|it| it.project == project).flat_map(|it| {
        let barrier = it.barrier.and_then(|id| state.barriers.get(id));
        let to_come = barrier.and_then(|barrier| barrier.volumes.iter().find(|one| one.volume == it.id));
        [&it.name].into_iter().chain(to_come.map(|one| &one.name)).map(|name| format!("volume {name}"))
    });
    let clients = state.all_sdcs().filter(|it| it.project == project).map(|it| format!("sdc {}", it.name));
    let schedules =
        state.policies.values().filter(|it| it.project == project).map(|it| format!("schedule {}", it.name));
    volumes.chain(clients).chain(schedules).collect()
}

fn own_names(state: &State, project: &str) -> Vec<String> {
    objects_of(state, project).iter().flat_map(|it| names_in(it)).map(str::to_owned).collect()
}

/// Checks that a project sees each part of a warning that is about its objects.
fn check_is_warned(state: &State, project: &str, event: &Event) {
    let seen = event.for_project(project);
    // A client's own words may name the volumes that it has from outside.
    let is_reported = ["io.interrupt", "component.reach"].contains(&event.kind.as_str());
    let has_outside_volume = |object: &str| {
        let client = object.strip_prefix("sdc ").and_then(|name| state.sdc_by_name(name));
        client.is_some_and(|it| state.mappings_to(it.id).any(|it| state.volume(it.volume).unwrap().project != project))
    };
    for object in objects_of(state, project).iter().filter(|object| event.for_object(object).is_some()) {
        let is_told = seen.as_ref().is_some_and(|seen| seen.for_object(object).is_some());
        assert!(is_told || (is_reported && has_outside_volume(object)), "{project} misses {event:?}");
    }
}

/// Returns the kinds of event that projects saw.
fn run(seed: u64) -> BTreeSet<String> {
    HAS_TINY_SHARES.set(seed % 2 == 1);
    let mut world =
        upgrading(&ProjectChange { quota_bytes: Some(14 * GIB), max_snapshots: Some(8), ..Default::default() });
    // Some runs inherit what release 0.6.0 allowed.
    let upgrade = if seed % 3 == 2 { STEPS / 3 } else { 0 };
    // No volume moves in a pool that was used before the upgrade, because nothing compares its replicas here.
    if upgrade == 0 {
        world.ok(content_checks::begin());
    }
    let mut requests = Requests::new(seed, &mut world);
    let mut known = PROJECTS.map(|project| BTreeSet::from_iter(own_names(&world.state, project)));
    let mut kinds = BTreeSet::new();
    let mut backup = Vec::new();
    for step in 0..STEPS {
        if step == upgrade {
            world.ok(content_checks::begin());
        }
        if step == STEPS * 3 / 4 {
            backup = world.state.dump();
        }
        world.now += 1_000;
        let (caller, body) = requests.next(&world);
        let request = format!("{body:?}");
        let outcome = world.apply_in(caller, body);
        let event = world.state.event(world.state.revision());
        for (project, known) in PROJECTS.into_iter().zip(&mut known) {
            known.extend(own_names(&world.state, project));
            if step < upgrade {
                // Release 0.6.0 let a failover put any volume on a project's schedule, and it stays there.
                let schedules = world.state.policies.values().filter(|it| it.project == project);
                let scheduled = schedules.flat_map(|it| world.state.volumes_assigned_to(it.id));
                known.extend(scheduled.flat_map(|it| names_in(&it.name)).map(str::to_owned));
                // It also let a project's job restore into another's volume.
                let backups = world.state.backups();
                let jobs = backups.all_backup_jobs().filter(|job| job.project == project);
                known.extend(jobs.flat_map(|job| backups.job_volume_names(job)).flat_map(names_in).map(str::to_owned));
                continue;
            }
            let seen = event.and_then(|event| event.for_project(project));
            let refusal = outcome.error().filter(|_| caller == project);
            let told = format!("{seen:?} {refusal:?}");
            let is_asked = |name: &str| caller == project && names_in(&request).any(|asked| asked == name);
            let foreign = names_in(&told).find(|name| !known.contains(*name) && !is_asked(name));
            assert_eq!(foreign, None, "seed {seed}: {project} learns a name from {told}, after {request}");
            event
                .into_iter()
                .filter(|it| it.severity > Severity::Info)
                .for_each(|it| check_is_warned(&world.state, project, it));
            kinds.extend(seen.map(|event| event.kind.clone()));
        }
    }
    assert!(world.reloaded() == world.state, "seed {seed}: the rows load to a different state");
    let mut restored = recovery::restored(&backup);
    returns(&mut restored, 1..=4, &world.state);
    restored.ok(recovery::end(&[]));
    kinds
}

#[test]
fn projects_stay_apart_and_pay_for_what_they_cause() {
    let runs = Seeds::half_fixed(6).map(|seed| (seed, run(seed)));
    let kinds: BTreeSet<_> =
        runs.filter(|(seed, _)| crate::test_seeds::is_fixed(*seed)).flat_map(|(_, kinds)| kinds).collect();
    let expected = [
        "backup.fail",
        "backup.succeed",
        "component.join",
        "component.status",
        "host.create",
        "io.interrupt",
        "project.assign",
        "schedule.tick",
        "snapshot.fail",
        "volume.clone",
        "volume.map",
        "volume.move",
        "volume.resize",
        "volume.restore",
    ];
    let missing: Vec<_> = expected.into_iter().filter(|kind| !kinds.contains(*kind)).collect();
    assert!(missing.is_empty() || pflex_proto::test_seed::seed_from_env().is_some(), "no project saw {missing:?}");
}

/// The other planted bugs have forced cases in `tests::projects`.
#[test]
fn planted_bugs_are_found() {
    let bugs = [
        (ProjectBug::NoQuota, "beyond its quota"),
        (ProjectBug::KeptBytesAreFree, "and is charged with"),
        (ProjectBug::NoAdoption, "not charged to it"),
        (ProjectBug::NoShares, "beyond its share"),
        (ProjectBug::NamesOthers, "learns a name"),
    ];
    for (bug, words) in bugs {
        PLANTED.set(Some(bug));
        let found = (0..12).find_map(|seed| std::panic::catch_unwind(|| run(seed)).err());
        let why = found.as_ref().and_then(|why| why.downcast_ref::<String>());
        assert!(why.is_some_and(|why| why.contains(words)), "{bug:?}: {why:?}");
    }
}
