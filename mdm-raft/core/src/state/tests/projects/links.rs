//! Nothing passes between projects that a request did not name.

use super::*;
use crate::state::tests::{
    recovery::{catalogs::returns, restored},
    snapshot::{
        lifecycle::{delete_volume, thaw, volume},
        schedule_commands::{assign_policy, set_policy},
    },
    volume_backup::back_up,
};

/// After the backup, bank's scheduled volume and the backup worker go to shop.
fn restore_with_newer_owners() -> World {
    let mut world = cluster(&Default::default());
    world.ok_in("bank", create_volume("db", GIB));
    world.ok_in("bank", set_policy("hourly", 60, &[2]));
    world.ok_in("bank", assign_policy("db", "hourly"));
    world.ok(create_sdc("other"));
    let mut after = restored(&world.state.dump());
    world.ok(assign_policy("db", ""));
    world.ok(assign("shop", EntityKind::Volume, "db"));
    world.ok(Action::SetTarget(proto::SetBackupTarget { must_be_new: false, ..new_target("t", &["other"]) }).into());
    world.ok(assign("shop", EntityKind::Sdc, "worker"));
    returns(&mut after, 1..=4, &world.state);
    after
}

#[test]
fn a_catalog_with_newer_owners_ends_the_schedules_and_workers_of_the_backup() {
    let world = restore_with_newer_owners();
    let db = volume(&world, "db");
    assert_eq!((db.project.as_str(), db.policy), ("shop", None));
    assert!(world.state.backups().all_backup_targets().all(|target| target.workers.is_empty()));
}

#[test]
#[should_panic(expected = "without a request")]
fn a_link_that_a_restore_leaves_is_found() {
    PLANTED.set(Some(ProjectBug::LinksStay));
    restore_with_newer_owners();
}

/// Restores bank's backup of its deleted volume `db` into a volume of shop.
fn restore_into(name: &str) -> (World, Outcome) {
    let mut world = cluster(&Default::default());
    world.ok_in("bank", create_volume("db", GIB));
    let id = back_up(&mut world, &["db"]).backup;
    world.ok_in("bank", delete_volume("db"));
    world.ok_in("shop", create_volume(name, GIB));
    let stored = proto::BackupManifestVolume {
        name: "db".into(),
        size_bytes: GIB,
        project: "bank".into(),
        ..Default::default()
    };
    let manifest = Some(proto::BackupManifest { id, volumes: vec![stored], ..Default::default() });
    let names = [("db".to_owned(), name.to_owned())].into();
    let outcome = world.apply(
        Action::StartRestore(proto::StartRestore { manifest, names, in_place: true, ..Default::default() }).into(),
    );
    (world, outcome)
}

#[test]
fn a_restore_into_a_named_volume_of_another_project_is_the_job_of_neither() {
    let (world, outcome) = restore_into("orders");
    assert_eq!(outcome.error(), None);
    assert_eq!(Vec::from_iter(world.state.backups().all_backup_jobs().map(|job| job.project.as_str())), [""]);
}

#[test]
#[should_panic(expected = "gets another project's data")]
fn a_restore_into_a_namesake_is_found() {
    PLANTED.set(Some(ProjectBug::RestoresByName));
    restore_into("db");
}

#[test]
fn a_snapshot_of_a_deleted_snapshot_stays_with_the_volume_whose_name_it_has() {
    let mut world = cluster(&Default::default());
    world.ok_in("shop", create_volume("v", GIB));
    world.cut_in("shop", begin(&[("v", "a")]));
    world.ok_in("shop", thaw("v@a"));
    world.cut_in("shop", begin(&[("v@a", "x")]));
    world.cut_in("shop", begin(&[("v", "b")]));
    world.ok_in("shop", delete_volume("v@a"));
    assert_eq!(world.refused(assign("bank", EntityKind::Volume, "v@a@x")), ErrorCode::InUse);
    world.ok_in("shop", delete_volume("v"));
    world.ok(assign("bank", EntityKind::Volume, "v@a@x"));
    assert_eq!(volume(&world, "v@b").project, "bank");
}
