//! A project is charged with the bytes and rows that it causes, and has a share of each table.

use super::*;
use crate::state::{
    limits::{MAX_BACKUP_JOBS_KEPT, MAX_EVENTS, MAX_POLICIES},
    tests::{
        snapshot::{rewind::shrink, schedule_commands::set_policy},
        volume_backup::{back_up, cancel},
    },
};

fn quota(bytes: u64) -> ProjectChange {
    ProjectChange { quota_bytes: Some(bytes), ..Default::default() }
}

/// Leaves the hidden snapshot of a backup as all that has 2 GiB of the volume `v`.
fn back_up_and_shrink(world: &mut World) {
    world.ok_in("shop", create_volume("v", 3 * GIB));
    back_up(world, &["v"]);
    world.cut_in("shop", shrink("v", GIB));
}

#[test]
fn a_shrunk_volume_is_charged_with_what_its_backup_keeps() {
    let mut world = cluster(&quota(4 * GIB));
    back_up_and_shrink(&mut world);
    assert_eq!(world.refusal_in("shop", create_volume("w", 3 * GIB)).code(), ErrorCode::NoCapacity);
    assert_eq!(world.state.projects().usage("shop").bytes, 3 * GIB);
    back_up(&mut world, &["v"]);
    world.ok_in("shop", create_volume("w", 3 * GIB));
}

#[test]
fn a_shrunk_volume_may_grow_back_into_what_it_is_charged_with() {
    let mut world = cluster(&quota(3 * GIB));
    back_up_and_shrink(&mut world);
    world.ok_in("shop", Body::ResizeVolume(proto::ResizeVolume { name: "v".into(), size_bytes: 3 * GIB }));
}

#[test]
fn what_release_0_6_0_allowed_stays_and_can_be_freed() {
    let mut world = upgrading(&quota(4 * GIB));
    back_up_and_shrink(&mut world);
    world.ok_in("shop", create_volume("w", 3 * GIB));
    world.ok(content_checks::begin());
    assert_eq!(world.reloaded().projects().usage("shop").bytes, 6 * GIB);
    back_up(&mut world, &["w"]);
    world.cut_in("shop", shrink("w", GIB));
    world.ok_in("shop", delete(proto::Object::Volume, "v"));
    assert_eq!(world.state.projects().usage("shop").bytes, 3 * GIB);
}

#[test]
fn one_project_has_a_quarter_of_the_schedules_once_no_mdm_would_accept_more() {
    let mut world = upgrading(&Default::default());
    let schedule = |number: usize| set_policy(&format!("s{number}"), 1, &[1]);
    (0..=MAX_POLICIES / 4).for_each(|number| world.ok_in("shop", schedule(number)));
    world.ok(content_checks::begin());
    assert_eq!(world.refusal_in("shop", schedule(999)).code(), ErrorCode::Limit);
    world.ok_in("shop", schedule(0));
    world.ok_in("bank", schedule(999));
}

/// Returns the oldest event after shop has added one to a table that it has filled.
fn flood_events() -> Event {
    let mut world = cluster(&Default::default());
    let flood = Event { project: "shop".into(), ..world.last_event().clone() };
    while world.state.events.len() < MAX_EVENTS {
        world.revision += 1;
        world.state.events.put(Event { revision: world.revision.into(), ..flood.clone() });
    }
    world.state.events.drain(&mut Vec::new());
    world.ok_in("shop", create_sdc("app"));
    world.state.events.values().next().unwrap().clone()
}

#[test]
fn a_flood_of_one_project_does_not_push_out_the_events_of_others() {
    assert_eq!(flood_events().kind, "cluster.bootstrap");
}

/// Returns whether bank's job is still listed after shop has finished as many as the history holds.
fn flood_job_history() -> bool {
    let mut world = cluster(&Default::default());
    world.ok_in("bank", create_volume("db", GIB));
    let of_bank = back_up(&mut world, &["db"]).id;
    let volumes = vec![proto::BackupManifestVolume { name: "v".into(), project: "shop".into(), ..Default::default() }];
    let manifest = Some(proto::BackupManifest { id: "b".into(), volumes, ..Default::default() });
    let verify = Action::StartVerifyOrDelete(proto::StartVerifyOrDelete { manifest, ..Default::default() });
    for _ in 0..MAX_BACKUP_JOBS_KEPT {
        let id = world.state.backups().next_job_id();
        world.ok_in("shop", verify.clone().into());
        world.ok_in("shop", cancel(id));
    }
    world.state.backups().finished_backup_job(of_bank).is_some()
}

#[test]
fn a_flood_of_one_project_does_not_push_out_the_finished_jobs_of_others() {
    assert!(flood_job_history());
}

#[test]
#[should_panic(expected = "rows of a full log")]
fn a_log_without_shares_is_found() {
    PLANTED.set(Some(ProjectBug::NoShares));
    flood_job_history();
}
