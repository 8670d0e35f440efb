//! Tests of snapshot schedule commands: each scheduled run (tick) runs once, and snapshots beyond the retention are
//! then deleted.

use pflex_proto::ids::LogTime;

use super::{
    barrier::{abandon, begin, end},
    lifecycle::protect,
};
use crate::{
    command::{Answer, Body, ErrorCode, proto},
    state::{
        State,
        model::{Minute, Policy, Severity},
        tests::testing::world::{GIB, World, create_sdc, create_volume, delete, map},
    },
};

const MINUTE: u64 = 60_000;

pub(crate) fn set_policy(name: &str, every_minutes: u32, keep: &[u32]) -> Body {
    Body::SetPolicy(proto::SetPolicy { name: name.into(), every_minutes, keep: keep.to_vec(), ..Default::default() })
}

pub(crate) fn assign_policy(volume: &str, policy: &str) -> Body {
    Body::FollowPolicy(proto::FollowPolicy { volume: volume.into(), policy: policy.into() })
}

pub(crate) fn rename_policy(name: &str, new_name: &str) -> Body {
    Body::ChangePolicy(proto::ChangePolicy { name: name.into(), new_name: Some(new_name.into()), ..Default::default() })
}

pub(crate) fn delete_policy(name: &str) -> Body {
    Body::DeletePolicy(proto::DeletePolicy { name: name.into() })
}

/// The `RunTick` of each snapshot schedule that has one due in log time, as a leader of release 0.3.0 proposes it.
pub(crate) fn due(state: &State, now: LogTime) -> Vec<Body> {
    let tick = |policy: &Policy| {
        let minute = policy.due(Minute::containing(now)).filter(|_| !state.is_recovering())?;
        Some(Body::RunTick(proto::RunTick { policy_id: policy.id.0, minute: minute.0 }))
    };
    state.snapshots().all_policies().filter_map(tick).collect()
}

/// Returns volumes `v` and `w` on schedule `p`, which runs every minute.
fn scheduled(keep: &[u32]) -> World {
    let mut world = World::with_sds(2);
    world.ok(set_policy("p", 1, keep));
    for name in ["v", "w"] {
        world.ok(create_volume(name, GIB));
        world.ok(assign_policy(name, "p"));
    }
    world
}

/// Applies the ticks that are due in this minute. Returns the id of the snapshot barrier, if one begins.
fn tick(world: &mut World, minute: u64) -> Option<u64> {
    world.now = minute * MINUTE + 7;
    let mut due = due(&world.state, LogTime(world.now));
    assert!(due.len() <= 1, "{due:?}");
    match world.ok(due.pop()?) {
        Answer::Created(barrier) => Some(barrier.id),
        _ => None,
    }
}

fn minutes(world: &World, volume: &str) -> Vec<u64> {
    let volume = world.state.volume_by_name(volume).unwrap();
    let mut minutes: Vec<u64> = world.state.snapshots_of(volume).filter_map(|one| Some(one.tick?.minute.0)).collect();
    minutes.sort_unstable();
    minutes
}

#[test]
fn each_level_keeps_its_newest_snapshots() {
    let mut world = scheduled(&[3, 2]);
    for minute in 1..=12 {
        let before = minutes(&world, "v");
        let barrier = tick(&mut world, minute).expect("a tick");
        assert_eq!(minutes(&world, "v"), before, "nothing is pruned before the new snapshot exists");
        world.ok(end(barrier, 1));
    }
    for volume in ["v", "w"] {
        assert_eq!(minutes(&world, volume), [8, 9, 10, 11, 12]);
    }
    assert!(world.state.volume_by_name("v@p.12").is_some_and(|snapshot| snapshot.frozen));
    // The schedule does not delete a snapshot while it is mapped to a client.
    world.ok(create_sdc("c"));
    let Body::MapVolume(named) = map("v@p.8", "c") else { unreachable!() };
    world.ok(Body::MapVolume(proto::MapVolume { access: proto::Access::ReadOnly.into(), ..named }));
    world.ok(protect("w@p.8", 1_000 * MINUTE));
    let barrier = tick(&mut world, 13).unwrap();
    world.ok(end(barrier, 1));
    assert_eq!((minutes(&world, "v"), minutes(&world, "w")), (vec![8, 9, 10, 11, 12, 13], vec![8, 9, 10, 11, 12, 13]));
    world.ok(crate::state::tests::testing::world::unmap("v@p.8", "c"));
    let barrier = tick(&mut world, 14).unwrap();
    world.ok(end(barrier, 1));
    assert_eq!((minutes(&world, "v"), minutes(&world, "w")), (vec![9, 11, 12, 13, 14], vec![8, 9, 11, 12, 13, 14]));
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_tick_runs_once_and_only_the_newest_after_an_outage() {
    let mut world = scheduled(&[5]);
    let id = world.state.snapshots().policy_by_name("p").unwrap().id.0;
    let run = |minute| Body::RunTick(proto::RunTick { policy_id: id, minute });
    assert_eq!(tick(&mut world, 0), None, "a new schedule first runs at its next due time");
    let first = tick(&mut world, 1).unwrap();
    assert_eq!(tick(&mut world, 1), None);
    assert_eq!(world.refused(run(1)), ErrorCode::Stale, "from a leader that was deposed");
    assert_eq!(world.refused(run(2)), ErrorCode::Invalid, "it is not due");
    // The previous barrier is still open when the next tick is due, and the tick does not wait for it.
    assert_eq!(tick(&mut world, 2), None);
    let event = world.state.event(world.last_revision).unwrap();
    assert!(event.severity == Severity::Warning && event.what.contains("skipped v, w"), "{}", event.what);
    world.ok(abandon(first));
    let late = tick(&mut world, 9).unwrap();
    let event = world.state.event(world.last_revision).unwrap();
    assert!(event.severity == Severity::Warning && event.what.contains("missed 6 earlier runs"), "{}", event.what);
    world.ok(end(late, 1));
    assert_eq!(minutes(&world, "v"), [9]);
}

#[test]
fn a_blocked_volume_does_not_delay_the_others() {
    let mut world = scheduled(&[5]);
    world.ok(begin(&[("w", "by-hand")]));
    let barrier = tick(&mut world, 1).unwrap();
    let event = world.state.event(world.last_revision).unwrap();
    assert!(event.what.contains("of 1 volume are being taken; skipped w"), "{}", event.what);
    world.ok(end(barrier, 1));
    assert_eq!((minutes(&world, "v"), minutes(&world, "w")), (vec![1], vec![]));
}

#[test]
fn policies_are_checked_changed_and_deleted_and_snapshots_stay() {
    let mut world = scheduled(&[2]);
    for (every, keep) in [(0, &[1][..]), (1, &[]), (1, &[1, 0]), (1, &[126]), (1, &[1; 7]), (u32::MAX, &[1])] {
        assert_eq!(world.refused(set_policy("q", every, keep)), ErrorCode::Invalid, "every {every}, {keep:?}");
    }
    assert_eq!(world.refused(set_policy("a@b", 1, &[1])), ErrorCode::Invalid);
    assert_eq!(world.refused(assign_policy("v", "nobody")), ErrorCode::NotFound);
    let barrier = tick(&mut world, 1).unwrap();
    world.ok(end(barrier, 1));
    assert_eq!(world.refused(assign_policy("v@p.1", "p")), ErrorCode::Precondition);
    assert!(matches!(world.ok(set_policy("p", 5, &[2])), Answer::Created(set) if set.existed));
    assert_eq!(tick(&mut world, 4), None);
    world.ok(assign_policy("w", ""));
    let barrier = tick(&mut world, 5).unwrap();
    world.ok(delete_policy("p"));
    world.ok(end(barrier, 1));
    assert_eq!((minutes(&world, "v"), minutes(&world, "w")), (vec![1, 5], vec![1]));
    assert_eq!(world.refused(delete_policy("p")), ErrorCode::NotFound);
    for name in ["v@p.1", "v@p.5", "w@p.1", "v", "w"] {
        world.ok(delete(proto::Object::Volume, name));
    }
    assert!(!world.state.snapshots().has_layers() && world.reloaded() == world.state);
}
