//! Tests of maintenance mode: the safety check on entry, the behaviour during maintenance, and the exit.

use std::collections::BTreeSet;

use pflex_proto::ids::{DeviceId, LogTime, SdsId};

use crate::{
    command::{Body, ErrorCode, proto},
    planner::rebuild::RebuildInputs,
    state::{
        RebuildOutlook,
        model::{Component, JobState, Kind, Severity},
        tests::{
            rebuild::jobs::complete_all_resyncs,
            recovery::restored,
            testing::{
                leader_actions::{primaries_on, rejection_text},
                world::{GIB, POOL, World, create_pool, create_sds, create_volume, lost, register_sds, returned},
            },
        },
    },
};

/// Far beyond `rebuild.delay_ms`.
const LONG_MS: u64 = 10_000_000;

pub(crate) fn enter(name: &str) -> Body {
    Body::EnterMaintenance(proto::EnterMaintenance { name: name.into(), ..Default::default() })
}

pub(crate) fn exit(name: &str) -> Body {
    Body::ExitMaintenance(proto::ExitMaintenance { name: name.into() })
}

fn with(n: u8) -> World {
    let mut world = World::with_sds(n);
    world.ok(create_volume("v", GIB));
    world
}

fn moves(world: &World) -> usize {
    RebuildInputs::all(&world.state, LogTime(world.now)).iter().filter_map(RebuildInputs::command).count()
}

#[test]
fn primaries_move_away_in_one_epoch_and_replicas_stay_in_sync() {
    let mut world = with(3);
    let before: Vec<_> = world.state.all_pgs().cloned().collect();
    assert!(primaries_on(&world, 1) > 0);
    world.ok(enter("s1"));
    assert_eq!(primaries_on(&world, 1), 0);
    for (pg, before) in world.state.all_pgs().zip(&before) {
        assert_eq!((&pg.config.in_sync, &pg.replicas), (&before.config.in_sync, &before.replicas));
        let moved = before.config.primary == Some(DeviceId(1));
        assert_eq!(pg.config.epoch.get(), before.config.epoch.get() + u64::from(moved));
    }
    // Primary roles spread as evenly as the replica placement allows.
    assert!((3..=5).contains(&primaries_on(&world, 2)) && (3..=5).contains(&primaries_on(&world, 3)));
    let event = world.state.event(world.state.revision()).unwrap();
    assert_eq!((event.kind.as_str(), event.object.as_str()), ("sds.maintenance", "sds s1"));
    assert!(event.what.starts_with("is in maintenance: ") && event.what.contains("with a new primary"), "{event:?}");
    let [why] = world.why("sds s1").try_into().unwrap();
    assert!(
        why.state.as_str() == "in maintenance" && why.causes[1].what.starts_with("it is in maintenance: "),
        "{why:?}"
    );

    // Entering maintenance a second time changes nothing.
    let since = world.state.sds(SdsId(1)).unwrap().maintenance;
    world.now += 5_000;
    world.ok(enter("s1"));
    assert_eq!(world.state.sds(SdsId(1)).unwrap().maintenance, since);
    assert_eq!(world.last.as_ref().unwrap().rows.len(), 1, "only the position");
    assert!(world.reloaded() == world.state);

    world.ok(exit("s1"));
    assert!(!world.state.topology().is_in_maintenance(SdsId(1)) && world.reloaded() == world.state);
    assert_eq!(world.refused(exit("s1")), ErrorCode::Precondition);
    assert_eq!((world.refused(enter("s9")), world.refused(exit("s9"))), (ErrorCode::NotFound, ErrorCode::NotFound));
}

#[test]
fn a_server_with_the_last_serving_replica_cannot_enter() {
    let mut world = with(3);
    world.ok(enter("s1"));
    // Placement groups on SDSs 1 and 2 would have no replica in service.
    let shared = |world: &World, other: u32| {
        let on = |n: u32| move |pg: &&crate::state::model::Pg| pg.config.member(DeviceId(n)).is_some();
        world.state.all_pgs().filter(on(1)).filter(on(other)).map(|pg| pg.id.to_string()).collect::<Vec<_>>()
    };
    let between = shared(&world, 2);
    assert!(!between.is_empty());
    let before = world.state.clone();
    let refusal = rejection_text(&mut world, enter("s2"));
    assert!(refusal.contains(&format!("{} would have no", between.join(", "))), "{refusal}, expected {between:?}");
    assert!(before.all_pgs().eq(world.state.all_pgs()), "a refusal changes nothing");

    // Maintenance is also rejected while another replica is out of sync, even if its server is up.
    world.ok(exit("s1"));
    world.ok(lost(3, 3));
    assert_eq!(world.refused(enter("s1")), ErrorCode::Precondition);
    world.ok(returned(3, 3, 1));
    assert_eq!(world.refused(enter("s1")), ErrorCode::Precondition);
    complete_all_resyncs(&mut world);
    world.ok(enter("s1"));

    // A repeated request for maintenance checks the current state, in which the other replicas are down.
    world.ok(lost(2, 2));
    assert_eq!(world.refused(enter("s1")), ErrorCode::Precondition);
    assert!(world.state.topology().is_in_maintenance(SdsId(1)), "it stays as it was");
}

#[test]
fn a_rejection_lists_ten_pgs_and_counts_the_rest() {
    let mut world = World::with_sds(0);
    world.ok(create_pool("q", 1, 32));
    world.ok(create_sds("s1"));
    let Body::RegisterComponent(mut start) = register_sds(1, 1, 1) else { unreachable!() };
    start.devices[0].pool = "q".into();
    world.ok(Body::RegisterComponent(start));
    let refusal = rejection_text(&mut world, enter("s1"));
    assert!(
        refusal.starts_with("placement groups 2.0, 2.1, ") && refusal.contains("2.9 and 22 more would"),
        "{refusal}"
    );
}

#[test]
fn two_servers_may_enter_if_every_pg_keeps_a_third_replica() {
    let mut world = World::with_sds(0);
    world.ok(create_pool("q", 3, 8));
    for n in 1..=3_u8 {
        world.ok(create_sds(&format!("s{n}")));
        let Body::RegisterComponent(mut start) = register_sds(n, n, 1) else { unreachable!() };
        start.devices[0].pool = "q".into();
        world.ok(Body::RegisterComponent(start));
    }
    world.ok(enter("s1"));
    world.ok(enter("s2"));
    assert!(world.state.all_pgs().all(|pg| pg.config.primary == Some(DeviceId(3))));
    assert_eq!(world.refused(enter("s3")), ErrorCode::Precondition);
    // Only servers in maintenance are left, and availability comes first.
    world.ok(lost(3, 3));
    assert!(world.state.all_pgs().all(|pg| pg.config.primary.is_some()));
}

#[test]
fn a_stop_in_maintenance_moves_nothing_and_is_no_warning() {
    let mut world = with(4);
    world.ok(enter("s1"));
    world.ok(lost(1, 1));
    let event = world.state.event(world.last_revision).unwrap();
    assert_eq!(event.severity, Severity::Info);
    assert!(event.what.starts_with("in maintenance: silent"), "{}", event.what);
    let job = world.state.rebuild().open_rebuild(POOL).unwrap();
    assert_eq!(job.state, JobState::Waiting);
    world.now += LONG_MS;
    let now = LogTime(world.now);
    assert_eq!(world.state.rebuild().rebuild_waits_for(POOL, now), ["server s1 is in maintenance"]);
    assert_eq!(moves(&world), 0);
    let replica_targets = world.state.rebuild().replica_targets(POOL, now);
    let pg = world.state.all_pgs().find(|pg| pg.replicas.contains(&DeviceId(1))).unwrap().clone();
    assert_eq!(
        world.state.rebuild().rebuild_outlook(&pg, DeviceId(1), &replica_targets),
        Some(RebuildOutlook::Maintenance)
    );

    // Repeated restarts of a server in maintenance do not count as flapping.
    let component = Component { kind: Kind::Sds, id: 1 };
    for incarnation in 2..8 {
        world.ok(register_sds(1, incarnation, incarnation.into()));
        assert_eq!(primaries_on(&world, 1), 0, "the server returns as a secondary");
        world.ok(lost(1, incarnation));
    }
    assert_eq!(world.state.failure_counts(component, LogTime(world.now)), [0; 3]);
    assert!(world.state.health().sds_readmission_time(SdsId(1), LogTime(world.now)).is_none());

    // The server stays down. The rebuild delay starts when the maintenance ends.
    world.ok(exit("s1"));
    assert_eq!(world.state.device(DeviceId(1)).unwrap().down_since, Some(LogTime(world.now)));
    assert_eq!(moves(&world), 0);
    let waits = world.state.rebuild().rebuild_waits_for(POOL, LogTime(world.now));
    assert_eq!(waits, ["server s1 is down; rebuild on other devices starts in 10m (rebuild.delay_ms)"]);
    world.now += LONG_MS;
    assert_eq!(moves(&world), 1);
    assert!(world.reloaded() == world.state);
}

#[test]
fn no_replica_is_placed_on_a_server_in_maintenance() {
    let mut world = with(3);
    world.ok(create_sds("s4"));
    world.ok(register_sds(4, 4, 1));
    world.ok(enter("s4"));
    world.ok(lost(3, 3));
    world.now += LONG_MS;
    let plans: Vec<Body> =
        RebuildInputs::all(&world.state, LogTime(world.now)).iter().filter_map(RebuildInputs::command).collect();
    let to = |body: &Body| match body {
        Body::MoveCopies(moves) => moves.moves.iter().map(|step| step.to_device_id).collect::<BTreeSet<_>>(),
        other => panic!("{other:?}"),
    };
    assert!(plans.iter().all(|plan| !to(plan).contains(&4)), "{plans:?}");
    let pg = world.state.all_pgs().find(|pg| pg.replicas.contains(&DeviceId(3))).unwrap().clone();
    let step = |to_device_id| proto::CopyMove {
        index: pg.id.index.get(),
        expected_epoch: pg.config.epoch.get(),
        from_device_id: 3,
        to_device_id,
    };
    let result =
        |world: &mut World| match world.ok(crate::state::tests::rebuild::replacement::move_replicas(vec![step(4)])) {
            crate::command::Answer::Reconfigured(answer) => answer.results[0].clone(),
            other => panic!("{other:?}"),
        };
    let refused = result(&mut world);
    assert!(refused.why.contains("on a server in maintenance"), "{refused:?}");
    world.ok(exit("s4"));
    world.ok(enter("s3"));
    let refused = result(&mut world);
    assert!(refused.why.contains("server s3 is in maintenance, so its replicas do not move"), "{refused:?}");
    world.ok(exit("s3"));
    assert!(result(&mut world).accepted);
}

#[test]
fn a_pool_without_volumes_uses_the_server_again_afterwards() {
    let mut world = World::with_sds(2);
    world.ok(enter("s2"));
    world.ok(crate::state::tests::testing::world::delete(proto::Object::Pool, "p"));
    world.ok(create_pool("q", 2, 8));
    assert_eq!(world.state.all_pgs().count(), 0, "one server cannot hold two copies");
    world.ok(exit("s2"));
    assert_eq!(world.state.all_pgs().filter(|pg| pg.replicas.contains(&DeviceId(2))).count(), 8);
}

#[test]
fn a_restore_keeps_maintenance_and_rejects_new_entries() {
    let mut world = with(3);
    world.ok(enter("s1"));
    let mut world = restored(&world.state.dump());
    assert!(world.state.topology().is_in_maintenance(SdsId(1)));
    assert_eq!(world.refused(enter("s2")), ErrorCode::Precondition);
    assert!(rejection_text(&mut world, enter("s1")).contains("recovery"));
    world.ok(exit("s1"));
    assert!(world.reloaded() == world.state);
}
