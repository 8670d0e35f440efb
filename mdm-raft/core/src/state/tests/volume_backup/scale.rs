//! No command, planner or query about one object scans the rows of the others.

use pflex_base::scan_probe;
use pflex_proto::ids::{Revision, SdcId, VolumeId};

use super::{back_up, cluster, verify_or_delete};
use crate::{
    command::{
        Body,
        proto::{self, backup_command::Action},
    },
    planner::{
        flatten::FlattenPlanner,
        primary_balance::BalancerState,
        schedules::{Clocks, RunHistory, retention},
        volume_backup::due,
    },
    state::{
        model::Severity,
        tests::{
            snapshot::{
                barrier::take_snapshots,
                lifecycle::{clone, delete_volume},
                schedule_commands::{assign_policy, delete_policy, rename_policy, set_policy},
            },
            testing::world::{World, create_pool, create_sdc, create_volume, delete, map, register_sdc, unmap},
        },
    },
};

/// Each has a mapping, a snapshot and a backup.
const BYSTANDERS: usize = 70;
/// A scan of the bystanders' rows in any table reaches this, although the probe counts in steps.
const SCAN: usize = 32;

fn crowded() -> World {
    let mut world = cluster();
    let names: Vec<String> = (0..BYSTANDERS).map(|n| format!("b{n}")).collect();
    for name in &names {
        world.ok(create_volume(name, 1 << 20));
        world.ok(map(name, "c2"));
    }
    take_snapshots(&mut world, &names.iter().map(|name| (name.as_str(), "other.1")).collect::<Vec<_>>());
    back_up(&mut world, &names.iter().map(String::as_str).collect::<Vec<_>>());
    world
}

#[test]
fn work_about_one_object_does_not_scan_the_others() {
    let mut world = crowded();
    let mut scans = |work: &dyn Fn(&mut World)| {
        scan_probe::take_longest();
        work(&mut world);
        scan_probe::take_longest() >= SCAN
    };
    assert!(scans(&|world| _ = world.state.all_volumes().find(|volume| volume.name == "none")), "a planted scan");
    assert!(scans(&|world| _ = world.state.all_mappings().find(|it| it.sdc == SdcId(9))), "a planted scan");

    let keep = Some(proto::BackupRetention { last: 1, ..Default::default() });
    let backups = proto::SetBackupSchedule { schedule: "s".into(), target: "t".into(), keep, ..Default::default() };
    let rewrapped = vec![proto::RewrappedKey { old: vec![1], new: vec![2] }];
    let commands = [
        set_policy("s", 60, &[2]),
        assign_policy("v", "s"),
        Action::SetSchedule(backups).into(),
        set_policy("brief", 60, &[2]),
        rename_policy("brief", "briefer"),
        delete_policy("briefer"),
        clone("b0@other.1", "brief"),
        create_sdc("brief"),
        register_sdc("c1", 1),
        map("brief", "brief"),
        Body::ApproveSdc(proto::ApproveSdc { name: "brief".into(), approved: true }),
        Body::ApproveSdc(proto::ApproveSdc { name: "brief".into(), approved: false }),
        unmap("brief", "brief"),
        delete(proto::Object::Sdc, "brief"),
        delete_volume("brief"),
        create_pool("brief", 2, 8),
        delete(proto::Object::Pool, "brief"),
        Body::RewrapKeys(proto::RewrapKeys { keys: rewrapped }),
    ];
    for (n, command) in commands.iter().enumerate() {
        assert!(!scans(&|world| _ = world.ok(command.clone())), "command {n}");
    }
    assert!(!scans(&|world| take_snapshots(world, &[("v", "a")])), "a snapshot");
    assert!(!scans(&run_backup_and_delete_it), "a backup");
    assert!(!scans(&|world| plan(world)), "the planners");
    assert!(!scans(&|world| query(world)), "the queries");
}

fn run_backup_and_delete_it(world: &mut World) {
    let id = super::start(world, super::backup(&["w"]));
    let made = finish(world, id, Vec::new());
    let id = super::start(world, verify_or_delete(&made, true));
    finish(world, id, vec![made.backup]);
    assert!(world.state.backups().backups_of_volume(VolumeId(2)).next().is_none());
}

/// Unlike `super::assign`, this does not reload the state, which is a scan.
fn finish(world: &mut World, id: super::JobId, deleted_backups: Vec<String>) -> super::BackupJob {
    while let Some(action) = super::next_action(&world.state, |_, _| super::Presence::Alive) {
        world.ok(action.into());
    }
    super::finish(world, id, proto::FinishBackupJob { deleted_backups, ..Default::default() })
}

fn plan(World { state, .. }: &World) {
    let now = state.log_time();
    let policy = state.snapshots().policy_by_name("s").unwrap();
    let schedule = state.backups().all_backup_schedules().next().unwrap();
    due::due_backups(state, Clocks { log: now, wall_ms: 0 });
    assert!(due::is_overdue(state, schedule, policy, u64::MAX / 2));
    retention::pin_levels(state, policy, &mut RunHistory::load(state, policy));
    assert!(!FlattenPlanner::default().has_candidates(state));
    BalancerState::default().commands(state, now);
}

fn query(world: &World) {
    let state = &world.state;
    world.findings();
    for object in ["volume v", "sdc c2", "pool p", "sds s1"] {
        assert_eq!(state.causes().why_at(object, state.log_time()).len(), 1, "{object}");
    }
    assert_eq!(state.mapped_volume_count(SdcId(2)), BYSTANDERS);
    assert_eq!(state.snapshots_after(VolumeId(0), Some(VolumeId(1)), None).count(), 1);
    assert_eq!(state.first_snapshot_under("v").map(|it| it.name.as_str()), Some("v@a"));
    assert_eq!(
        state.find_events((Revision(0), Revision(u64::MAX)), Severity::Info, Some("volume w")).last().unwrap().kind,
        "volume.create"
    );
    assert_eq!(state.find_events((Revision(0), Revision(u64::MAX)), Severity::Critical, None).count(), 0);
    assert_eq!(state.largest_volume().map(|it| it.name.as_str()), Some("v@a"));
    assert!(state.most_mapped_volume(BYSTANDERS / 2).is_none());
}

#[test]
fn a_copy_of_the_state_does_not_see_later_commands() {
    let mut world = cluster();
    let copy = world.state.clone();
    let reloaded = world.reloaded();
    world.ok(map("v", "c1"));
    world.ok(delete_volume("w"));
    back_up(&mut world, &["v"]);
    assert!(copy == reloaded && copy != world.state);
    assert_eq!((copy.invariants().check(), copy.mapped_volume_count(SdcId(1))), (Ok(()), 0));
}

#[test]
fn the_volume_with_the_most_mappings_is_found_wherever_its_rows_are() {
    let mut world = cluster();
    for body in [create_sdc("c3"), map("w", "c1"), map("w", "c2"), map("w", "c3")] {
        world.ok(body);
    }
    for earlier in ["c1", "c2"] {
        world.ok(map("v", earlier));
        let most = |at_least| world.state.most_mapped_volume(at_least).map(|(it, count)| (it.name.as_str(), count));
        assert_eq!([1, 3, 4].map(most), [Some(("w", 3)), Some(("w", 3)), None]);
    }
}
