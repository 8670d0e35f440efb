//! Tests of backup jobs: their bases, their order and their workers.

use super::*;
use crate::{
    command::ErrorCode,
    state::{
        JobWait,
        limits::{MAX_BACKUP_JOBS_KEPT, MAX_BACKUP_JOBS_PER_VOLUME},
        tests::{
            health::{content_checks, verification::rewrite_replicas},
            pg::forced_promotion::lose_data,
            snapshot::{
                barrier::{abandon, take_snapshots},
                lifecycle::clone,
            },
            testing::world::delete,
            topology::rename,
            volume::moves,
        },
    },
};

#[test]
fn each_backup_builds_on_the_previous_one_and_one_snapshot_is_kept() {
    let mut world = cluster();
    let ids = [start(&mut world, backup(&["v"])), start(&mut world, backup(&["id:1", "w"]))];
    assert_eq!(assign(&mut world), [ids[0]], "backups of one volume run in order");
    let first = succeed(&mut world, ids[0]);
    assert_eq!((base(&first), last_event(&world).0), (None, "backup.succeed"));
    assert_eq!((assign(&mut world), world.state.all_mappings().len()), (vec![ids[1]], 3));
    let second = succeed(&mut world, ids[1]);
    assert_eq!((base(&second), &second.volumes[1].base), (Some(&first.backup), &None));
    assert_eq!(internal_volumes(&world), ["v", "w"].map(|name| format!("{name}@.backup-{}", ids[1].0)));
    assert_eq!(world.state.all_mappings().len(), 0);

    world.ok(rename(proto::Object::Volume, "v", "x"));
    let third = back_up(&mut world, &["x"]);
    assert_eq!((third.volumes[0].name.as_str(), third.volumes[0].base.as_ref().unwrap().name.as_str()), ("x", "v"));
    let full = proto::StartBackup { sources: strings(&["x"]), full: true, ..Default::default() };
    let full = start(&mut world, Action::StartBackup(full).into());
    assign(&mut world);
    assert_eq!(base(&succeed(&mut world, full)), None);
    world.ok(delete(proto::Object::Volume, "x"));
    assert_eq!((internal_volumes(&world).len(), world.state.backups().all_volume_backups().count()), (1, 1));
}

#[test]
fn no_backup_builds_on_one_that_may_have_read_a_replica_which_was_overwritten() {
    let mut world = cluster();
    world.ok(content_checks::begin());
    back_up(&mut world, &["v", "w"]);
    rewrite_replicas(&mut world);
    let running = start(&mut world, backup(&["v", "w"]));
    assign(&mut world);
    rewrite_replicas(&mut world);
    let second = succeed(&mut world, running);
    assert!(base(&second).is_none() && second.volumes[1].base.is_some());
    let third = back_up(&mut world, &["v"]);
    assert_eq!(base(&third), None);
    assert_eq!(base(&back_up(&mut world, &["v"])), Some(&third.backup));
}

#[test]
fn no_backup_builds_on_one_from_before_a_data_loss() {
    let mut world = cluster();
    world.ok(content_checks::begin());
    back_up(&mut world, &["v"]);
    lose_data(&mut world);
    assert_eq!(base(&back_up(&mut world, &["v"])), None);
}

#[test]
fn a_snapshot_may_be_deleted_during_its_backup_which_becomes_the_base_of_its_volume() {
    let mut world = cluster();
    take_snapshots(&mut world, &[("v", "a")]);
    assert_eq!(world.refused(backup(&["v", "v@a"])), ErrorCode::Invalid);
    let id = start(&mut world, backup(&["v@a"]));
    world.ok(delete(proto::Object::Volume, "v@a"));
    assign(&mut world);
    let first = succeed(&mut world, id);
    assert_eq!((first.volumes[0].name.as_str(), result(&world, id)), ("v", BackupJobResult::Succeeded));
    assert_eq!(base(&back_up(&mut world, &["v"])), Some(&first.backup));

    take_snapshots(&mut world, &[("w", "a")]);
    world.ok(delete(proto::Object::Volume, "w"));
    assert_eq!(back_up(&mut world, &["w@a"]).volumes[0].name, "w");
}

#[test]
fn a_base_follows_its_volume_into_a_new_tree() {
    let mut world = cluster();
    take_snapshots(&mut world, &[("v", "a")]);
    world.ok(clone("v@a", "c"));
    let first = back_up(&mut world, &["c"]);
    world.ok(moves::begin_move("c", ""));
    assert_eq!(world.refused(backup(&["c"])), ErrorCode::Precondition);
    moves::finish(&mut world);
    assert_eq!(base(&back_up(&mut world, &["c"])), Some(&first.backup));
}

#[test]
fn a_job_without_its_snapshots_fails_and_the_next_success_clears_the_failure() {
    let mut world = cluster();
    let Answer::Created(created) = world.ok(backup(&["v"])) else { panic!("no job was created") };
    let abandoned = job(&world, JobId(created.id));
    assert!(assign(&mut world).is_empty(), "it waits for its barrier");
    world.ok(abandon(abandoned.barrier.unwrap().0));
    let deleted = start(&mut world, backup(&["w"]));
    world.ok(delete(proto::Object::Volume, "w"));
    assert!(assign(&mut world).is_empty());
    assert_eq!(result(&world, deleted), BackupJobResult::Failed("volume w was deleted".into()));
    let failures =
        |world: &World| world.state.backups().all_volume_backups().map(|row| row.failure.clone()).collect::<String>();
    assert!(failures(&world).ends_with("its snapshot could not be taken: a group is not served"));
    back_up(&mut world, &["v"]);
    assert_eq!(failures(&world), "");
}

#[test]
fn jobs_go_to_the_least_busy_worker_and_leave_one_that_is_gone() {
    let mut world = cluster();
    let made = back_up(&mut world, &["v"]);
    let incremental = start(&mut world, backup(&["v"]));
    let verifications = [(); 4].map(|()| start(&mut world, verify_or_delete(&made, false)));
    assign(&mut world);
    let workers = |world: &World| {
        world.state.backups().all_backup_jobs().map(|job| job.worker.map_or(0, SdcId::get)).collect::<Vec<_>>()
    };
    assert_eq!(workers(&world), [1, 2, 1, 2, 0]);
    for id in verifications {
        world.ok(cancel(id));
    }
    let first_is = |presence| move |sdc| if sdc == SdcId(1) { presence } else { Presence::Alive };
    assign_with(&mut world, first_is(Presence::Unknown));
    assert_eq!(workers(&world), [1]);
    assign_with(&mut world, first_is(Presence::Gone));
    assert!(workers(&world) == [2] && world.state.all_mappings().all(|mapping| mapping.sdc == SdcId(2)));
    for sdc_id in [0, 1] {
        let late = proto::FinishBackupJob { job_id: incremental.0, sdc_id, ..Default::default() };
        assert_eq!(world.refused(Action::FinishJob(late).into()), ErrorCode::Precondition);
    }
    assert_eq!(base(&succeed(&mut world, incremental)), Some(&made.backup));
    assert_eq!(world.refused(cancel(incremental)), ErrorCode::Precondition);
}

#[test]
fn a_delete_waits_only_for_the_users_of_its_backup_and_is_not_overtaken() {
    let mut world = cluster();
    let made = back_up(&mut world, &["v"]);
    let [reader, deletion, later, unrelated] =
        [verify_or_delete(&made, false), verify_or_delete(&made, true), backup(&["v"]), backup(&["w"])]
            .map(|body| start(&mut world, body));
    assert_eq!(assign(&mut world), [reader, unrelated]);
    assert_eq!(world.state.backups().backup_job_wait(&job(&world, later)), Some(JobWait::Job(deletion)));
    succeed(&mut world, reader);
    assert_eq!(assign(&mut world), [deletion, unrelated]);
    let mut spared = [later, unrelated].map(|id| job(&world, id).backup);
    spared.sort();
    assert_eq!(world.state.backups().active_backups(made.target), spared);

    succeed(&mut world, unrelated);
    let during = start(&mut world, backup(&["w"]));
    assert_eq!(assign(&mut world), [deletion], "no backup starts during a delete");
    fail(&mut world, deletion);
    assert_eq!(assign(&mut world), [later, during]);
    assert_eq!(base(&job(&world, later)), None, "even a failed delete may have removed the base");

    let previous = succeed(&mut world, later);
    let builder = start(&mut world, backup(&["v"]));
    let deletion = start(&mut world, verify_or_delete(&previous, true));
    assert_eq!(assign(&mut world), [during, builder]);
    // The invariant check must catch a delete that runs beside a backup which builds on its victim.
    world.state.backups.jobs_mut().update(deletion, |job| job.worker = Some(SdcId(1)));
    assert!(world.state.invariants().check().unwrap_err().contains("conflict, and both run"));
}

#[test]
fn nothing_builds_on_a_volume_whose_older_backup_is_damaged() {
    let mut world = cluster();
    let old = back_up(&mut world, &["v", "w"]);
    let newest = back_up(&mut world, &["v", "w"]);
    let [verification, running] = [verify_or_delete(&old, false), backup(&["v"])].map(|body| start(&mut world, body));
    assign(&mut world);
    let report =
        proto::FinishBackupJob { failure: "damaged".into(), damaged_volumes: strings(&["v"]), ..Default::default() };
    finish(&mut world, verification, report);
    assert!(matches!(result(&world, running), BackupJobResult::Failed(why) if why.contains(&old.backup)));
    assert_eq!(base(&back_up(&mut world, &["v"])), None);
    assert_eq!(base(&back_up(&mut world, &["w"])), Some(&newest.backup));
}

#[test]
fn a_backup_counts_as_damaged_until_it_passes_a_verification_or_is_deleted() {
    let mut world = cluster();
    let made = back_up(&mut world, &["v"]);
    let mut is_damaged_after = |delete, failure: &str, damaged| {
        let job = start(&mut world, verify_or_delete(&made, delete));
        assign(&mut world);
        finish(&mut world, job, proto::FinishBackupJob { failure: failure.into(), damaged, ..Default::default() });
        world.state.backups().backup_target(made.target).unwrap().damaged.contains_key(&made.backup)
    };
    assert!(!is_damaged_after(false, "access denied", false));
    for delete in [false, true] {
        assert!(is_damaged_after(false, "bad checksum", true));
        assert!(is_damaged_after(delete, "access denied", false));
        assert!(!is_damaged_after(delete, "", false));
    }
}

#[test]
fn the_queue_and_the_history_are_bounded_and_a_long_job_stays_in_the_history() {
    let mut world = cluster();
    let made = back_up(&mut world, &["w"]);
    let queued = [(); MAX_BACKUP_JOBS_PER_VOLUME].map(|()| start(&mut world, backup(&["v"])));
    assert_eq!(world.refused(backup(&["v"])), ErrorCode::Limit);
    for _ in 0..MAX_BACKUP_JOBS_KEPT {
        let id = start(&mut world, verify_or_delete(&made, false));
        world.ok(cancel(id));
    }
    for id in queued {
        world.ok(cancel(id));
    }
    assert_eq!(result(&world, queued[0]), BackupJobResult::Cancelled);
    assert_eq!(
        (world.state.backups().finished_backup_jobs().count(), internal_volumes(&world).len()),
        (MAX_BACKUP_JOBS_KEPT, 1)
    );
}

#[test]
fn the_jobs_of_one_target_do_not_take_all_slots() {
    let mut world = cluster();
    let made = back_up(&mut world, &["v"]);
    let stuck = [(); 5].map(|()| start(&mut world, verify_or_delete(&made, false)));
    world.ok(Action::SetTarget(new_target("other", &["c1"])).into());
    let other = proto::StartBackup { target: "other".into(), sources: strings(&["w"]), ..Default::default() };
    let other = start(&mut world, Action::StartBackup(other).into());
    assert_eq!(assign(&mut world), [&stuck[..4], &[other]].concat());
}

#[test]
fn damage_in_an_older_backup_has_the_newest_verified() {
    let mut world = cluster();
    world.ok(Body::AdoptFormat(proto::AdoptFormat {}));
    let [old, newest] = [(); 2].map(|()| back_up(&mut world, &["v"]));
    let verification = start(&mut world, verify_or_delete(&old, false));
    assign(&mut world);
    finish(
        &mut world,
        verification,
        proto::FinishBackupJob { failure: "damaged".into(), damaged_volumes: strings(&["v"]), ..Default::default() },
    );
    assert_eq!(Vec::from_iter(world.state.backups().all_backup_jobs().map(|job| &job.backup)), [&newest.backup]);
}
