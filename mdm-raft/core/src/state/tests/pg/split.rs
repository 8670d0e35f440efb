//! Tests of placement group (PG) splits (safety rule S25): both children inherit the parent's configuration in the next
//! epoch, and a process without split support blocks the split.

use pflex_proto::ids::{ClientId, DeviceId, Epoch, PgId, PgIndex, Revision};
use prost::Message as _;

use super::forced_promotion::{freeze, in_sync_replica_down, promote, unfreeze};
use crate::{
    command::{Body, ErrorCode, Request, proto},
    messages,
    planner::primary_balance::BalancerState,
    state::{
        MapChange, PgState,
        limits::MAX_PGS_PER_POOL,
        model::{JobState, Pg, Pool, Setting},
        tests::{
            rebuild::{
                jobs::{complete_all_resyncs, complete_resync},
                replica_moves::{move_in_flight, now, rebalance},
            },
            recovery::{comes_back, end, report, restored},
            testing::{
                leader_actions::{rejection_text, results, set, settle},
                world::{
                    GIB, POOL, World, batch_verdicts, code, create_pool, create_sdc, create_sds, create_volume, lost,
                    map, member, opened, register_sdc, register_sds, returned, split_pgs, unmap,
                },
            },
        },
    },
};

/// Builds a test cluster with three servers and a volume.
fn three() -> World {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    world
}

fn pool(world: &World) -> &Pool {
    world.state.pool(POOL).unwrap()
}

fn pgs(world: &World) -> Vec<Pg> {
    world.state.pgs_of(POOL).cloned().collect()
}

/// Asserts that each PG equals its parent, with the next epoch and the revision of the last command.
#[track_caller]
fn assert_children_of(world: &World, before: &[Pg]) {
    let after = pgs(world);
    assert_eq!(after.len(), before.len() * 2);
    for (index, pg) in (0..).zip(&after) {
        let mut parent = before[index as usize % before.len()].clone();
        parent.config.epoch = parent.config.epoch.next();
        parent.since = world.last_revision;
        parent.id = PgId { pool: POOL, index: PgIndex(index) };
        assert_eq!(*pg, parent);
    }
    assert!(world.reloaded() == world.state);
}

/// Turns a registration into one from a build without split support.
fn without_split_support(body: Body) -> Body {
    let Body::RegisterComponent(start) = body else { unreachable!() };
    Body::RegisterComponent(proto::RegisterComponent { follows_doubling: false, ..start })
}

/// Registers SDS `n` with a store that has `pg_count` PGs.
fn register_with_pg_count(n: u8, process: u8, incarnation: u64, pg_count: u32) -> Body {
    let Body::RegisterComponent(mut start) = register_sds(n, process, incarnation) else { unreachable!() };
    start.devices[0].pg_count = pg_count;
    start.devices[0].sorted_pool_id = POOL.get();
    Body::RegisterComponent(start)
}

#[test]
fn both_children_equal_their_parent_one_epoch_later() {
    let mut world = three();
    let before = pgs(&world);
    world.ok(split_pgs(16));
    assert_children_of(&world, &before);
    assert_eq!((pool(&world).pg_count, pool(&world).first_pg_count), (16, 8));
    assert!(pgs(&world).iter().all(|pg| pg.is_activated() && world.state.pg_state(pg) == PgState::Active));

    let event = world.state.event(world.last_revision).unwrap();
    assert_eq!((event.kind.as_str(), event.object.as_str()), ("pool.double", "pool p"));
    let message = "the placement groups of pool p were split from 8 to 16; 16 placement groups reconfigured";
    assert_eq!(event.what, message);

    let again = pgs(&world);
    world.ok(split_pgs(32));
    assert_children_of(&world, &again);
    assert_eq!((pool(&world).pg_count, pool(&world).first_pg_count), (32, 8));
}

/// A watcher of the cluster map applies all changes of a revision together, so it never sees the new PG count without
/// the PGs.
#[test]
fn the_pool_and_all_pgs_are_in_one_update() {
    let mut world = World::new();
    world.ok(Body::CreateDomain(proto::CreateDomain { name: "d".into(), if_not_exists: false }));
    world.ok(create_pool("p", 4, 64));
    for n in 1..=4 {
        world.ok(create_sds(&format!("s{n}")));
        world.ok(register_sds(n, n, 1));
    }
    for doublings in 7..=MAX_PGS_PER_POOL.ilog2() {
        world.ok(split_pgs(1 << doublings));
    }
    let events = &world.last.as_ref().unwrap().events;
    assert!(matches!(&events[0].change, MapChange::Pool(pool) if pool.pg_count == MAX_PGS_PER_POOL));
    let update = messages::update(Revision(world.revision), events);
    assert_eq!((update.pools.len(), update.pgs.len()), (1, MAX_PGS_PER_POOL as usize));
    assert_eq!(update.pools[0].first_pg_count, 64);
    // The size limit of a map update is 4 MiB. In a restored cluster, ids and epochs are five bytes longer.
    let longer = 4 * (3 * 5 + 5) + 10;
    assert!(update.encoded_len() + update.pgs.len() * longer < 4 << 20, "{} bytes", update.encoded_len());

    assert_eq!(world.refused(split_pgs(MAX_PGS_PER_POOL * 2)), ErrorCode::Limit);
}

#[test]
fn a_repeated_split_changes_nothing() {
    let mut world = three();
    world.ok(Body::OpenClientSession(proto::OpenClientSession { name: "t".into(), user_id: 0 }));
    let request = Request { client: ClientId(1), sequence: 1.into(), low_water: 0.into() };
    let first = world.apply_once(request, split_pgs(16));
    assert_eq!(code(&first), None);
    let before = pgs(&world);
    assert_eq!(world.apply_once(request, split_pgs(16)), first, "a retry gets the first answer");
    // A new request for the same count, from a caller that lost the first answer, succeeds without a change.
    world.ok(split_pgs(16));
    assert!(world.last.as_ref().unwrap().events.is_empty());
    assert_eq!(pgs(&world), before);
    assert!(world.state.event(world.last_revision).is_none(), "a no-op creates no event");
}

#[test]
fn invalid_pg_counts_are_rejected_with_the_valid_ones() {
    let mut world = three();
    for (asked, message) in [
        (0, "cannot change to 0 placement groups: it has 8, and the count can only double; use 16"),
        (4, "cannot change to 4 placement groups: it has 8, and the count can only double; use 16"),
        (12, "cannot change to 12 placement groups: it has 8, and the count can only double; use 16"),
        (32, "cannot change to 32 placement groups: it has 8, and the count can only double; use 16"),
        (32_768, "32768 placement groups exceed the maximum of 16384 (it has 8)"),
        (u32::MAX, "4294967295 placement groups exceed the maximum of 16384 (it has 8)"),
    ] {
        assert_eq!(rejection_text(&mut world, split_pgs(asked)), message);
    }
    let strange = Body::DoubleGroups(proto::DoubleGroups { pool: "q".into(), pg_count: 16, automatic: false });
    assert_eq!(world.refused(strange), ErrorCode::NotFound);
}

#[test]
fn an_unplaced_pool_only_changes_its_pg_count() {
    let mut world = World::with_sds(1);
    world.ok(split_pgs(16));
    assert_eq!((pool(&world).pg_count, pgs(&world).len()), (16, 0));
    world.ok(create_sds("s2"));
    world.ok(register_sds(2, 2, 1));
    assert_eq!(pgs(&world).len(), 16);
    // A placed pool without volumes splits like any other, and is placed again when a device is added.
    world.ok(split_pgs(32));
    world.ok(create_sds("s3"));
    world.ok(register_sds(3, 3, 1));
    assert_eq!(pgs(&world).len(), 32);
    assert!(world.state.rebuild().replicas_on(DeviceId(3)) > 16);
}

#[test]
fn a_process_without_split_support_blocks_the_split_and_is_named() {
    let mut world = three();
    world.ok(create_sdc("c"));
    world.ok(create_sdc("idle"));
    world.ok(without_split_support(register_sdc("c", 1)));
    world.ok(without_split_support(register_sdc("idle", 2)));
    world.ok(map("v", "c"));
    world.ok(without_split_support(register_sds(2, 12, 2)));
    let message = rejection_text(&mut world, split_pgs(16));
    assert!(message.contains("by server s2, client c; upgrade them first"), "{message}");
    // A server that is down still blocks the split, because the same process may return.
    world.ok(lost(2, 12));
    assert!(rejection_text(&mut world, split_pgs(16)).contains("server s2"));
    world.ok(register_sds(2, 13, 3));
    let message = rejection_text(&mut world, split_pgs(16));
    assert!(message.contains("by client c;"), "{message}");
    world.ok(register_sdc("c", 3));
    world.ok(split_pgs(16));

    // After the split, old builds cannot register or map volumes of the pool.
    let message = rejection_text(&mut world, without_split_support(register_sds(2, 14, 4)));
    assert!(
        message.contains("does not support split placement groups, and pool p was split from 8 to 16"),
        "{message}"
    );
    assert_eq!(world.refused(without_split_support(register_sdc("c", 4))), ErrorCode::Precondition);
    assert_eq!(world.refused(map("v", "idle")), ErrorCode::Precondition);
    world.ok(unmap("v", "c"));
    world.ok(without_split_support(register_sdc("c", 5)));
    world.ok(register_sdc("idle", 6));
    world.ok(map("v", "idle"));

    // Devices of a build without PG split support cannot be assigned to the split pool either.
    world.ok(create_pool("q", 1, 8));
    world.ok(create_sds("s4"));
    let Body::RegisterComponent(mut fourth) = without_split_support(register_sds(4, 4, 1)) else { unreachable!() };
    fourth.devices[0].pool = "p".into();
    assert_eq!(world.refused(Body::RegisterComponent(fourth.clone())), ErrorCode::Precondition);
    fourth.devices[0].pool = "q".into();
    world.ok(Body::RegisterComponent(fourth));
    assert_eq!(world.refused(crate::state::tests::topology::assign(4, "p")), ErrorCode::Precondition);
}

#[test]
fn a_frozen_pg_blocks_the_split_and_one_without_a_primary_does_not() {
    let (mut world, pg) = in_sync_replica_down();
    world.ok(freeze(pg, 2));
    let message = rejection_text(&mut world, split_pgs(16));
    assert!(message.contains(&format!("group 1.{pg} is frozen")) && message.contains("device 2"), "{message}");
    world.ok(unfreeze(pg));
    let before = pgs(&world);
    assert_eq!(world.pg(pg).config.primary, None);
    world.ok(split_pgs(16));
    assert_children_of(&world, &before);

    // After a split, each child PG recovers or is promoted independently.
    let other = pg + 8;
    world.ok(freeze(other, 2));
    world.ok(promote(&world, other, 2));
    assert_eq!(world.pg(other).config.primary, Some(DeviceId(2)));
    assert!(world.pg(other).forced && !world.pg(pg).forced);
    world.ok(split_pgs(32));
    assert!(world.pg(other).forced && world.pg(other + 16).forced, "both children inherit the forced flag");
    world.ok(returned(1, 1, 1));
    assert_eq!(world.pg(pg).config.in_sync, [member(1, 1)]);
    assert_eq!(world.pg(pg).config.primary, Some(DeviceId(1)));
}

#[test]
fn a_replica_move_continues_in_both_children() {
    let (mut world, moving) = move_in_flight();
    let before = pgs(&world);
    let moving = now(&world, &moving);
    world.ok(split_pgs(16));
    assert_children_of(&world, &before);
    let children = [moving.id, PgId { index: PgIndex(moving.id.index.get() + 8), ..moving.id }];
    for id in children {
        let pg = world.state.pg(id).unwrap();
        assert_eq!((pg.leaving, pg.move_target()), (moving.leaving, moving.move_target()));
        assert_eq!(world.state.joiners(pg).map(|device| device.id).collect::<Vec<_>>(), [DeviceId(4)]);
    }
    // After the split, a proposal for the parent PG has a stale epoch.
    let leader = moving.config.primary.unwrap().get();
    let mut in_sync: Vec<_> = moving.config.in_sync.iter().map(|m| (m.device.get(), m.incarnation.get())).collect();
    in_sync.push((4, 1));
    let late = proto::Proposal {
        pool_id: 1,
        index: moving.id.index.get(),
        expected_epoch: moving.config.epoch.get(),
        in_sync: in_sync
            .into_iter()
            .map(|(n, incarnation)| crate::state::tests::testing::world::member_message(n, incarnation))
            .collect(),
        ..Default::default()
    };
    assert!(!world.propose(leader as u8, leader as u8, late).accepted);
    // One child PG's replica move completes; the other's target fails.
    complete_resync(&mut world, children[0]);
    assert_eq!(world.state.pg(children[0]).unwrap().leaving, None);
    assert!(world.state.pg(children[0]).unwrap().replicas.contains(&DeviceId(4)));
    world.ok(lost(4, 4));
    assert_eq!(world.state.pg(children[1]).unwrap().replicas, before[moving.id.index.get() as usize].replicas[..2]);
}

#[test]
fn a_missing_replica_rejoins_both_children() {
    let mut world = three();
    world.ok(lost(2, 2));
    let before = pgs(&world);
    let lacking = before.iter().filter(|pg| !pg.is_fully_redundant()).count();
    world.ok(split_pgs(16));
    assert_children_of(&world, &before);
    let job = world.state.rebuild().open_rebuild(POOL).unwrap();
    assert_eq!((job.pgs_left as usize, job.state), (2 * lacking, JobState::Waiting));
    world.ok(returned(2, 2, 1));
    complete_all_resyncs(&mut world);
    assert!(pgs(&world).iter().all(|pg| world.state.pg_state(pg) == PgState::Active));
    assert_eq!(world.state.rebuild().open_rebuild(POOL), None);
}

/// The parent PG's fallback replicas are those of both children, and an activated PG needs no new activation (safety
/// rule S11).
#[test]
fn both_children_inherit_a_pending_activation() {
    let mut world = World { manual_activation: true, ..three() };
    let pg = world.pg_between(1, 2);
    world.ok(lost(1, 1));
    let before = pgs(&world);
    assert!(!world.pg(pg).is_activated());
    world.ok(split_pgs(16));
    assert_children_of(&world, &before);
    // One child PG is activated, and the other never is.
    let activation = |index: u32, epoch: Epoch| proto::Proposal {
        pool_id: 1,
        index,
        expected_epoch: epoch.get(),
        activate: true,
        ..Default::default()
    };
    let parent = before[pg as usize].config.epoch;
    assert!(!world.propose(2, 2, activation(pg, parent)).accepted, "that is the parent's epoch");
    assert!(world.propose(2, 2, activation(pg, parent.next())).accepted);
    world.ok(lost(2, 2));
    world.ok(returned(1, 1, 1));
    assert_eq!(world.pg(pg).config.primary, None, "1 may lack writes that 2 acknowledged");
    assert_eq!(world.pg(pg + 8).config.in_sync, [member(1, 1)], "this child was never activated");
    assert_eq!(world.pg(pg + 8).config.primary, Some(DeviceId(1)));
}

/// A replica that waits for another's unflushed writes waits in both child PGs, under the parent's volatility id
/// (safety rule S14).
#[test]
fn both_children_inherit_lost_unflushed_writes() {
    let mut world = World::with_policy(2, proto::WritePolicy::Writeback);
    world.ok(create_volume("v", GIB));
    world.ok(batch_verdicts([lost(1, 1), lost(2, 2)]));
    world.ok(register_sds(1, 11, 2));
    let before = pgs(&world);
    assert!(before.iter().all(|pg| pg.config.primary.is_none() && pg.lost_unflushed == [DeviceId(1)].into()));
    world.ok(split_pgs(16));
    assert_children_of(&world, &before);
    world.ok(returned(2, 2, 1));
    let went_on = |pg: &Pg| pg.config.in_sync == [member(2, 1)] && pg.config.volatility == before[0].config.volatility;
    assert!(pgs(&world).iter().all(went_on), "the replica with the unflushed writes serves");
}

/// A split moves no replica. The rebalance then evens out the remaining skew and terminates.
#[test]
fn the_planner_rebalances_after_a_split() {
    let mut world = three();
    world.ok(set(Setting::RebalanceAuto, 0));
    let on = |world: &World| (1..=3).map(|n| world.state.rebuild().replicas_on(DeviceId(n))).collect::<Vec<_>>();
    let halved = on(&world);
    world.ok(split_pgs(16));
    world.ok(split_pgs(32));
    world.ok(split_pgs(64));
    let before = on(&world);
    assert_eq!(before, halved.iter().map(|copies| copies * 8).collect::<Vec<_>>());
    world.ok(set(Setting::RebalanceAuto, 1));
    let moved = settle(&mut world, &mut BalancerState::default());
    let after = on(&world);
    assert!(after.iter().all(|copies| (42..=43).contains(copies)), "{after:?}, {moved} moves from {before:?}");
    assert_eq!(moved, before.iter().zip(&after).map(|(was, is)| was.saturating_sub(*is)).sum::<usize>());
}

#[test]
fn a_rebalance_continues_across_a_split() {
    let mut world = three();
    world.ok(create_sds("s4"));
    world.ok(register_sds(4, 4, 1));
    world.ok(rebalance("p", 4, false));
    let mut planner_state = BalancerState::default();
    world.now += 1_000;
    crate::state::tests::testing::leader_actions::run_planner(&mut world, &mut planner_state);
    world.now += 6_000;
    assert!(crate::state::tests::testing::leader_actions::run_planner(&mut world, &mut planner_state) > 0);
    world.ok(split_pgs(16));
    settle(&mut world, &mut planner_state);
    assert_eq!((1..=4).map(|n| world.state.rebuild().replicas_on(DeviceId(n))).collect::<Vec<_>>(), [8; 4]);
    assert!(world.state.rebuild().all_jobs().all(|job| job.is_finished()));
}

// ---- Registration

#[test]
fn a_store_may_have_fewer_pgs_than_its_pool_but_never_more() {
    let mut world = three();
    world.ok(split_pgs(16));
    world.ok(register_with_pg_count(1, 11, 2, 0));
    world.ok(register_with_pg_count(1, 12, 3, 8));
    world.ok(register_with_pg_count(1, 13, 4, 16));
    let message = rejection_text(&mut world, register_with_pg_count(1, 14, 5, 32));
    assert!(
        message
            .starts_with("its store has 32 placement groups, but pool p has 16: the pool was split after the backup")
            && message.ends_with("remove the device, and add it again empty"),
        "{message}"
    );
    // A new device's store may not have more PGs than its pool either.
    let Body::RegisterComponent(mut start) = register_with_pg_count(1, 14, 5, 16) else { unreachable!() };
    start.devices.push(proto::OpenedDevice { pg_count: 64, sorted_pool_id: POOL.get(), ..opened(50, 1) });
    assert_eq!(world.refused(Body::RegisterComponent(start.clone())), ErrorCode::Precondition);
    // The PG count of a device that was drained in another pool is irrelevant.
    start.devices[1].sorted_pool_id = POOL.get() + 1;
    world.ok(Body::RegisterComponent(start));
}

// ---- Recovery (safety rule S19)

/// A PG on SDSs 1 and 2 is backed up with 8 PGs. Then SDS 2 fails, the pool splits, and only the first child resyncs
/// SDS 2.
#[test]
fn an_older_backup_recovers_a_pool_that_was_split_later() {
    let mut before = three();
    let pg = before.pg_between(1, 2);
    let backup = before.state.dump();
    before.ok(lost(2, 2));
    before.ok(split_pgs(16));
    before.ok(returned(2, 2, 1));
    complete_resync(&mut before, PgId { pool: POOL, index: PgIndex(pg) });
    assert_eq!(before.pg(pg).config.in_sync.len(), 2);
    assert_eq!(before.pg(pg + 8).config.in_sync, [member(1, 1)]);

    let mut world = restored(&backup);
    assert_eq!(world.refused(split_pgs(16)), ErrorCode::Precondition, "no split during a recovery");
    // The first recovery report with the higher PG count splits the pool. A registration alone does not, but is
    // accepted.
    comes_back(&mut world, &before.state, 3);
    assert_eq!((pool(&world).pg_count, pool(&world).first_pg_count, pgs(&world).len()), (16, 8, 16));
    let doubled = world.state.all_pgs().all(|pg| pg.config.primary.is_none());
    assert!(doubled && world.reloaded() == world.state);
    let Body::ReportGroups(message) = report(&world, &before.state, 2, 22, 2) else { unreachable!() };
    world.ok(Body::ReportGroups(message.clone()));
    world.ok(Body::ReportGroups(message));
    world.ok(register_with_pg_count(2, 22, 2, 16));
    comes_back(&mut world, &before.state, 1);
    assert_eq!(pgs(&world).len(), 16, "three reports cause one split");
    world.ok(end(&[]));
    assert_eq!(world.pg(pg).config.in_sync.len(), 2);
    assert_eq!(world.pg(pg + 8).config.in_sync, [member(1, 2)], "2 lacks what 1 has acknowledged there");
    assert!(world.state.all_pgs().all(|pg| pg.config.primary.is_some()));
    for known in before.state.all_pgs() {
        assert!(world.state.pg(known.id).unwrap().config.epoch > known.config.epoch);
    }
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_report_that_causes_a_split_is_audited() {
    let mut before = three();
    let backup = before.state.dump();
    before.ok(split_pgs(16));
    before.ok(split_pgs(32));
    let mut world = restored(&backup);
    let Body::ReportGroups(message) = report(&world, &before.state, 1, 21, 2) else { unreachable!() };
    world.ok(Body::ReportGroups(proto::ReportGroups { last: false, ..message.clone() }));
    assert_eq!(pgs(&world).len(), 32);
    let event = world.state.event(world.last_revision).unwrap();
    let words =
        "device 1 reported a change made after the backup: the placement groups of pool p were split from 8 to 32";
    assert!(event.kind == "cluster.report" && event.what.starts_with(words), "{event:?}");
    for (pg_count, what) in [(33, "no power of two"), (MAX_PGS_PER_POOL * 2, "more than there may be")] {
        let bad = proto::ReportGroups { pg_count, ..message.clone() };
        assert_eq!(world.refused(Body::ReportGroups(bad)), ErrorCode::Invalid, "{what}");
    }
}

/// All devices with replicas are lost. The one without replicas still reports the pool's PG count.
#[test]
fn a_device_without_replicas_also_reports_a_split() {
    let mut before = crate::state::tests::testing::leader_actions::with_extra_sds(3);
    let backup = before.state.dump();
    before.ok(split_pgs(16));
    let mut world = restored(&backup);
    let Body::ReportGroups(message) = report(&world, &before.state, 4, 24, 2) else { unreachable!() };
    assert_eq!((message.groups.as_slice(), message.pg_count), (&[][..], 16));
    let elsewhere = proto::ReportGroups { sorted_pool_id: POOL.get() + 70, last: false, ..message.clone() };
    world.ok(Body::ReportGroups(elsewhere));
    assert_eq!((pool(&world).pg_count, pgs(&world).len()), (8, 8), "an unknown pool is ignored");
    world.ok(Body::ReportGroups(message));
    assert_eq!((pool(&world).pg_count, pgs(&world).len()), (16, 16));
    world.ok(register_with_pg_count(4, 24, 2, 16));
    world.ok(end(&["s1", "s2", "s3"]));
    assert!(world.reloaded() == world.state);
}

/// A device that was down during the split has the only replica of a PG. Its report of the parent applies to both
/// children.
#[test]
fn a_device_that_missed_the_split_counts_in_both_children() {
    for reports_first in [true, false] {
        for pg_count in [0, 8] {
            let mut before = three();
            let pg = before.pg_between(1, 2);
            let backup = before.state.dump();
            before.ok(lost(1, 1));
            before.ok(lost(2, 2));
            let last = before.state.clone();
            assert_eq!(before.pg(pg).config.in_sync, [member(2, 1)]);
            before.ok(split_pgs(16));

            let mut world = restored(&backup);
            let say = |world: &mut World| {
                let Body::ReportGroups(message) = report(world, &last, 2, 22, 2) else { unreachable!() };
                world.ok(Body::ReportGroups(proto::ReportGroups { pg_count, ..message }));
                world.ok(register_with_pg_count(2, 22, 2, pg_count));
            };
            if reports_first {
                say(&mut world);
            }
            comes_back(&mut world, &before.state, 1);
            comes_back(&mut world, &before.state, 3);
            if !reports_first {
                say(&mut world);
            }
            world.ok(end(&[]));
            for index in [pg, pg + 8] {
                assert_eq!(world.pg(index).config.in_sync, [member(2, 2)], "1 lacks what 2 has, and 2 has it all");
                assert_eq!(world.pg(index).config.primary, Some(DeviceId(2)));
            }
        }
    }
}

/// A device that was declared lost reports a split after the recovery has ended, when the PG count can no longer
/// change.
#[test]
fn a_split_device_is_rejected_after_the_recovery() {
    let mut before = three();
    let backup = before.state.dump();
    before.ok(lost(1, 1));
    let last = before.state.clone();
    before.ok(split_pgs(16));
    let mut world = restored(&backup);
    comes_back(&mut world, &last, 2);
    comes_back(&mut world, &last, 3);
    world.ok(end(&["s1"]));
    let late = report(&world, &before.state, 1, 21, 2);
    let message = rejection_text(&mut world, late);
    assert!(message.contains("has 16 placement groups, but pool p has 8"), "{message}");
    assert_eq!(pgs(&world).len(), 8);

    // After a new split, a report from before the old one applies to both children.
    world.ok(split_pgs(16));
    comes_back(&mut world, &last, 1);
    assert!(pgs(&world).iter().all(|pg| pg.config.member(DeviceId(1)).is_none()), "1 had left the in-sync sets");
}

/// The pool splits after the recovery while a device is still awaited. Its report of the parent applies to both
/// children.
#[test]
fn an_awaited_replica_is_awaited_in_both_children() {
    let mut before = three();
    let pg = before.pg_between(1, 2);
    before.ok(lost(2, 2));
    let backup = before.state.dump();
    let mut world = restored(&backup);
    comes_back(&mut world, &before.state, 2);
    comes_back(&mut world, &before.state, 3);
    world.ok(end(&["s1"]));
    assert_eq!(world.pg(pg).config.primary, None, "only 1 has the data");
    world.ok(split_pgs(16));
    comes_back(&mut world, &before.state, 1);
    for index in [pg, pg + 8] {
        assert_eq!((world.pg(index).config.primary, world.pg(index).config.in_sync.len()), (Some(DeviceId(1)), 1));
    }
}

#[test]
fn recovery_of_a_split_pool_needs_split_support() {
    let mut before = three();
    let backup = before.state.dump();
    before.ok(split_pgs(16));
    let mut world = restored(&backup);
    let message = report(&world, &World::with_sds(3).state, 1, 21, 2);
    world.ok(message);
    world.ok(without_split_support(register_sds(1, 21, 2)));
    comes_back(&mut world, &before.state, 2);
    comes_back(&mut world, &before.state, 3);
    let message = rejection_text(&mut world, end(&[]));
    assert!(message.contains("by server s1; upgrade them first"), "{message}");
    world.ok(register_sds(1, 22, 3));
    world.ok(end(&[]));
}

#[test]
fn moves_of_both_children_check_each_epoch() {
    let (mut world, moving) = move_in_flight();
    world.ok(split_pgs(16));
    let moving = now(&world, &moving);
    let other = world.state.pg(PgId { index: PgIndex(moving.id.index.get() + 8), ..moving.id }).unwrap().clone();
    complete_resync(&mut world, moving.id);
    let steps = [moving, other].map(|pg| proto::LeadMove {
        index: pg.id.index.get(),
        expected_epoch: pg.config.epoch.get(),
        to_device_id: pg.config.in_sync[1].device.get(),
    });
    let accepted: Vec<bool> = results(&mut world, super::primary_transfer::transfer_primaries(steps.to_vec()))
        .iter()
        .map(|result| result.accepted)
        .collect();
    assert_eq!(accepted, [false, true], "only the first child has a new epoch");
}
