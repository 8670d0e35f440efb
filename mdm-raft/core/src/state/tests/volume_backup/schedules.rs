//! Tests of backup schedules and scheduled metadata backups.

use pflex_proto::ids::LogTime;

use super::*;
use crate::{
    command::ErrorCode,
    health::{Noun, Severity, backups},
    planner::{
        schedules::Clocks,
        volume_backup::due::{due_backups, is_metadata_overdue, is_overdue},
    },
    state::{
        limits::MAX_SNAPSHOTS_PER_VOLUME,
        model::BackupJobKind,
        tests::{
            snapshot::{
                barrier::take_snapshots,
                schedule_commands::{assign_policy, delete_policy, due, rename_policy, set_policy},
            },
            testing::world::delete,
        },
    },
};

const MINUTE: u64 = 60_000;
/// The wall clock of all the fixture's commands.
pub(super) const WALL_MS: u64 = 1_700_000_000_000;

pub(in crate::state::tests) fn set_schedule(schedule: &str, every_minutes: u32, last: u32) -> Body {
    let keep = Some(proto::BackupRetention { last, ..Default::default() });
    let set = proto::SetBackupSchedule { schedule: schedule.into(), target: String::new(), every_minutes, keep };
    Action::SetSchedule(set).into()
}

pub(super) fn remove_schedule(schedule: &str) -> Body {
    Action::RemoveSchedule(proto::RemoveBackupSchedule { schedule: schedule.into(), target: String::new() }).into()
}

/// Returns a cluster whose volumes are snapshotted every minute by schedule `s`, and backed up at this interval.
fn scheduled(every_minutes: u32) -> World {
    let mut world = cluster();
    for body in [
        set_policy("s", 1, &[2]),
        assign_policy("v", "s"),
        assign_policy("w", "s"),
        set_schedule("s", every_minutes, 3),
    ] {
        world.ok(body);
    }
    world
}

fn take_scheduled_snapshots(world: &mut World, minute: u64) {
    world.now = minute * MINUTE;
    for tick in due(&world.state, LogTime(world.now)) {
        if let Answer::Created(barrier) = world.ok(tick) {
            world.ok(end(barrier.id, 1));
        }
    }
}

/// Starts and assigns the backup that is due at this wall-clock time, if there is one.
fn start_due(world: &mut World, wall_ms: u64) -> Option<BackupJob> {
    let action = due_backups(&world.state, Clocks { log: LogTime(world.now), wall_ms }).pop()?;
    let id = start(world, action.clone().into());
    assert_eq!(world.refused(action.into()), ErrorCode::Stale, "it starts only once");
    assign(world);
    Some(job(world, id))
}

/// Finishes a scheduled backup, and returns its running prune.
fn succeed_and_prune(world: &mut World, backup: &BackupJob) -> BackupJob {
    succeed(world, backup.id);
    let [prune] = assign(world)[..] else { panic!("exactly the prune must run") };
    let prune = job(world, prune);
    assert_eq!((prune.kind, &prune.schedule), (BackupJobKind::Prune, &backup.schedule));
    prune
}

#[test]
fn a_schedule_backs_up_at_its_own_interval_and_then_prunes() {
    let mut world = scheduled(3);
    let mut runs = Vec::new();
    for minute in 1..=8 {
        take_scheduled_snapshots(&mut world, minute);
        let Some(backup) = start_due(&mut world, WALL_MS) else { continue };
        assert_eq!((backup.volumes.len(), base(&backup).is_some()), (2, minute > 1));
        let prune = succeed_and_prune(&mut world, &backup);
        assert_eq!(world.state.backups().retention_of(&prune).unwrap().last, 3);
        succeed(&mut world, prune.id);
        runs.push(backup.run);
    }
    assert_eq!(runs, [1, 4, 7]);
}

#[test]
fn a_slow_backup_is_followed_by_one_of_the_newest_complete_run() {
    let mut world = scheduled(0);
    take_scheduled_snapshots(&mut world, 1);
    let slow = start_due(&mut world, WALL_MS).unwrap();
    for minute in 2..=5 {
        take_scheduled_snapshots(&mut world, minute);
        assert_eq!(start_due(&mut world, WALL_MS), None);
    }
    assert!(world.state.volume_by_name("v@s.1").is_none(), "the backup does not hold up the snapshots' retention");
    world.ok(delete(proto::Object::Volume, "w@s.5"));
    let prune = succeed_and_prune(&mut world, &slow);
    let next = start_due(&mut world, WALL_MS).unwrap();
    assert_eq!((next.run, next.worker), (4, None), "it waits for the prune");

    world.ok(cancel(next.id));
    succeed(&mut world, prune.id);
    assert_eq!(start_due(&mut world, WALL_MS), None, "a cancelled run is skipped");
}

#[test]
fn a_failed_backup_is_retried_with_backoff_and_becomes_overdue() {
    let mut world = scheduled(0);
    take_scheduled_snapshots(&mut world, 1);
    for delay in [30_000, 60_000] {
        let backup = start_due(&mut world, WALL_MS).unwrap();
        fail(&mut world, backup.id);
        world.now += delay - 1;
        assert_eq!(start_due(&mut world, WALL_MS), None);
        world.now += 1;
    }
    let overdue = |world: &World, minutes: u64| {
        let schedule = world.state.backups().all_backup_schedules().next().unwrap();
        is_overdue(
            &world.state,
            schedule,
            world.state.snapshots().policy(schedule.policy).unwrap(),
            WALL_MS + minutes * MINUTE,
        )
    };
    assert!(!overdue(&world, 2) && overdue(&world, 3));
    world.ok(Body::ChangePolicy(proto::ChangePolicy { name: "s".into(), paused: Some(true), ..Default::default() }));
    assert!(!overdue(&world, 3) && start_due(&mut world, WALL_MS).is_none());
}

#[test]
fn a_backup_schedule_follows_its_snapshot_schedule() {
    let mut world = scheduled(0);
    assert_eq!(world.refused(set_schedule("s", 0, 0)), ErrorCode::Invalid, "it would keep nothing");
    assert_eq!(world.refused(remove_target("t")), ErrorCode::InUse);
    take_scheduled_snapshots(&mut world, 1);
    for body in [rename_policy("s", "r"), set_policy("s", 1, &[2]), set_schedule("s", 0, 1)] {
        world.ok(body);
    }
    let labels: Vec<_> = world.state.backups().all_backup_schedules().map(|schedule| schedule.label.as_str()).collect();
    assert_eq!(labels, ["s", "s.2"], "neither prunes the other's backups");

    let backup = start_due(&mut world, WALL_MS).unwrap();
    world.ok(delete_policy("r"));
    succeed(&mut world, backup.id);
    assert!(assign(&mut world).is_empty(), "a removed schedule prunes nothing");
    world.ok(remove_schedule("s"));
    assert_eq!(world.refused(remove_schedule("s")), ErrorCode::NotFound);
    world.ok(remove_target("t"));
}

#[test]
fn the_metadata_is_backed_up_and_pruned_on_schedule() {
    let mut world = cluster();
    assert_eq!(start_due(&mut world, WALL_MS), None);
    let set = proto::SetBackupTarget { name: "t".into(), metadata_every_minutes: Some(10), ..Default::default() };
    world.ok(Action::SetTarget(set).into());
    let backup = start_due(&mut world, WALL_MS).unwrap();
    let prune = succeed_and_prune(&mut world, &backup);
    assert_eq!((backup.kind, world.state.backups().retention_of(&prune).unwrap().last), (BackupJobKind::Metadata, 7));
    succeed(&mut world, prune.id);
    assert_eq!(start_due(&mut world, WALL_MS + 9 * MINUTE), None);
    let target = world.state.backups().backup_target(backup.target).unwrap();
    assert_eq!([20, 21].map(|minutes| is_metadata_overdue(target, WALL_MS + minutes * MINUTE)), [false, true]);

    let next = start_due(&mut world, WALL_MS + 10 * MINUTE).unwrap();
    world.ok(cancel(next.id));
    assert_eq!(start_due(&mut world, WALL_MS + 10 * MINUTE), None, "a cancelled one is not restarted at once");
}

#[test]
fn a_volume_at_its_snapshot_limit_is_reported_and_does_not_stop_the_others() {
    let mut world = scheduled(0);
    for n in 0..MAX_SNAPSHOTS_PER_VOLUME {
        take_snapshots(&mut world, &[("w", &format!("s{n}"))]);
    }
    take_scheduled_snapshots(&mut world, 1);
    let backup = start_due(&mut world, WALL_MS).unwrap();
    succeed(&mut world, backup.id);
    let found =
        backups::findings(&world.state, world.state.backups().backup_target(backup.target).unwrap(), None, WALL_MS);
    assert!(
        matches!(&found[..], [only] if only.related == [Noun::Volume.named("w")] && only.severity == Severity::Warning),
        "{found:?}"
    );
}

#[test]
fn each_newest_backup_is_verified_once_per_interval() {
    let mut world = cluster();
    world.ok(Action::SetTarget(proto::SetBackupTarget {
        name: "t".into(),
        verify_every_minutes: Some(120),
        ..Default::default()
    })
    .into());
    let made = [["v"], ["v"], ["w"]].map(|volumes| back_up(&mut world, &volumes).backup);
    let mut verified_at = |minute: u64, end: fn(&mut World, JobId) -> BackupJob| {
        world.wall_offset_ms = minute * MINUTE;
        let action = due_backups(&world.state, Clocks { log: LogTime(0), wall_ms: WALL_MS + minute * MINUTE }).pop()?;
        let id = start(&mut world, action.into());
        assign(&mut world);
        let backup = end(&mut world, id).backup;
        made.iter().position(|id| *id == backup)
    };
    assert_eq!(verified_at(0, fail), Some(2));
    assert_eq!(
        [0, 59, 60, 119, 120].map(|minute| verified_at(minute, succeed)),
        [Some(1), None, Some(2), None, Some(1)]
    );
}
