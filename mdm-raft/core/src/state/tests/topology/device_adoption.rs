//! Tests of disks that move to another server (safety rule S37).

use pflex_proto::ids::{DeviceId, LogTime, SdsId};

use super::maintenance::{enter, exit};
use crate::{
    command::{Body, ErrorCode, proto},
    messages::full_map,
    planner::primary_balance::BalancerState,
    state::{
        PgState,
        model::Setting,
        tests::{
            rebuild::jobs::complete_all_resyncs,
            recovery::{catalogs::upload, end, report, restored},
            testing::{
                leader_actions::{refused, rejection_text, run_planner, set, step},
                world::{GIB, POOL, World, create_volume, lost, opened, register_sds, returned},
            },
        },
    },
};

const MOVED: DeviceId = DeviceId(1);

/// Server 2, as `process`, asks for device 1 of server 1.
fn request(process: u8, incarnation: u64) -> proto::AdoptDevice {
    let process_id = vec![process; 16];
    let uuid = vec![1; 16];
    proto::AdoptDevice { sds_id: 2, process_id, uuid, incarnation, path: "/dev/moved".into(), from_sds_id: 1 }
}

fn adopt() -> Body {
    Body::AdoptDevice(request(2, 1))
}

fn register(n: u8, process: u8, devices: &[(u8, u64)]) -> Body {
    let Body::RegisterComponent(register) = register_sds(n, process, 1) else { unreachable!() };
    let devices = devices.iter().map(|(device, incarnation)| opened(*device, *incarnation)).collect();
    Body::RegisterComponent(proto::RegisterComponent { devices, ..register })
}

fn with_volume(servers: u8) -> World {
    let mut world = World::with_sds(servers);
    world.ok(create_volume("v", GIB));
    world.ok(set(Setting::RebalanceAuto, 0));
    world
}

/// Moves device 1 to server 2, and lets it catch up.
fn move_disk(world: &mut World) {
    world.ok(register(1, 11, &[]));
    world.ok(adopt());
    world.ok(register(2, 2, &[(2, 1), (1, 1_002)]));
    complete_all_resyncs(world);
}

fn colocation(world: &World) -> Option<String> {
    world.findings().into_iter().find(|finding| finding.contains("several replicas on one server"))
}

#[test]
fn a_moved_disk_keeps_its_replicas_and_those_on_one_server_are_separated() {
    let mut world = with_volume(3);
    let replicas = |world: &World| world.state.all_pgs().map(|pg| pg.replicas.clone()).collect::<Vec<_>>();
    let before = replicas(&world);
    move_disk(&mut world);
    assert_eq!(replicas(&world), before);
    assert!(world.reloaded() == world.state);
    let shared = world.state.rebuild().colocated_in(POOL).count();
    assert!(shared > 0 && colocation(&world).is_some_and(|it| it.contains(&format!("{shared} of 8"))));

    let mut planner = BalancerState::default();
    let mut moves = 0;
    for _ in 0..20 {
        world.now += 1_000;
        moves += run_planner(&mut world, &mut planner);
        assert!(world.state.all_pgs().all(|pg| pg.config.in_sync.len() == 2), "no move reduces redundancy");
        assert_eq!(colocation(&world).is_some(), world.state.rebuild().colocated_in(POOL).next().is_some());
        complete_all_resyncs(&mut world);
    }
    assert_eq!((moves, colocation(&world)), (shared, None));

    let moves = vec![step(world.pg(0), world.pg(0).replicas[0].get(), 3)];
    let needless = proto::MoveCopies { pool_id: POOL.get(), kind: proto::MoveKind::Separate.into(), moves, left: 0 };
    assert_eq!(Body::MoveCopies(needless.clone()).since(), 10);
    refused(&mut world, Body::MoveCopies(needless), "need not leave");
}

#[test]
fn the_finding_says_when_there_is_nowhere_to_move() {
    let mut world = with_volume(2);
    move_disk(&mut world);
    assert_eq!(run_planner(&mut world, &mut BalancerState::default()), 0);
    assert!(colocation(&world).is_some_and(|it| it.contains("for 8 no other has a device")), "{:?}", world.findings());
}

#[test]
fn a_pool_without_data_is_placed_again() {
    let mut world = World::with_sds(3);
    move_disk(&mut world);
    assert_eq!(colocation(&world), None);
}

#[test]
fn the_last_replica_serves_from_its_new_server() {
    for policy in [proto::WritePolicy::Sync, proto::WritePolicy::Writeback] {
        let mut world = World::with_policy(3, policy);
        world.ok(create_volume("v", GIB));
        let pg = world.pg_between(1, 3);
        world.ok(lost(3, 3));
        world.ok(lost(1, 1));
        let volatility = world.pg(pg).config.volatility;
        world.now += 100_000;
        world.ok(adopt());
        let event = world.state.event(world.last_revision).unwrap();
        assert_eq!(event.kind, "device.move");
        assert!(event.what.starts_with("moved from server s1 to server s2, as /dev/moved"), "{}", event.what);
        assert_eq!(world.state.device(MOVED).unwrap().down_since, Some(LogTime(world.now)));
        // A repeated request changes nothing, and the former server cannot bring its copy back.
        world.ok(adopt());
        world.ok(returned(1, 1, 1));
        assert_eq!(world.refused(register_sds(1, 11, 5)), ErrorCode::Precondition);
        assert_eq!(world.state.pg_state(world.pg(pg)), PgState::Unavailable);

        world.ok(register(2, 2, &[(2, 1), (1, 1_002)]));
        let config = &world.pg(pg).config;
        assert_eq!((config.primary, config.in_sync[0].sds), (Some(MOVED), SdsId(2)));
        assert!(config.volatility > volatility, "what the former server had in memory is gone");
    }
}

#[test]
fn clones_stale_copies_and_unknown_disks_stay_where_they_are() {
    let mut world = with_volume(3);
    let assert_refused = |world: &mut World, request, words: &str| {
        let why = rejection_text(world, Body::AdoptDevice(request));
        assert!(why.contains(words), "{why}");
        assert_eq!(world.state.device(MOVED).unwrap().sds, SdsId(1));
    };
    assert_refused(&mut world, request(2, 1), "in service on server s1");
    world.ok(register_sds(1, 11, 2));
    complete_all_resyncs(&mut world);
    world.ok(enter("s2"));
    world.ok(lost(1, 11));
    assert_refused(&mut world, request(2, 2), "has left maintenance");
    world.ok(exit("s2"));
    assert_refused(&mut world, request(2, 1), "outdated copy");
    assert_refused(&mut world, request(9, 2), "not the one that registered last");
    assert_refused(&mut world, proto::AdoptDevice { uuid: vec![77; 16], ..request(2, 2) }, "does not know it");
    assert_refused(&mut world, proto::AdoptDevice { from_sds_id: 3, ..request(2, 2) }, "just moved");

    world.ok(Body::CreateDomain(proto::CreateDomain { name: "e".into(), if_not_exists: false }));
    world.ok(Body::CreateSds(proto::CreateSds { name: "s4".into(), domain: "e".into(), ..Default::default() }));
    world.ok(register(4, 4, &[]));
    assert_refused(&mut world, proto::AdoptDevice { sds_id: 4, ..request(4, 2) }, "another protection domain");
}

#[test]
fn a_restore_from_before_the_move_takes_it_from_the_catalogs() {
    let mut before = with_volume(3);
    let backup = before.state.dump();
    let stale = before.state.clone();
    move_disk(&mut before);
    // Some colocated replicas are moving, and others are not yet.
    before.ok(set(Setting::MovesPerDevice, 1));
    assert!(run_planner(&mut before, &mut BalancerState::default()) > 0);
    let known = &before.state;
    let mut world = restored(&backup);

    // The former server comes first, with a stale copy.
    world.ok(report(&world, &stale, 1, 101, 2));
    world.ok(register_sds(1, 101, 2));
    upload(&mut world, 2, &full_map(known, known.revision()));
    assert!(world.state.device(MOVED).is_some_and(|it| it.sds == SdsId(2) && it.awaited && !it.alive));
    let Body::ReportGroups(moved) = report(&world, known, 1, 102, 1_003) else { unreachable!() };
    world.ok(Body::ReportGroups(proto::ReportGroups { sds: "s2".into(), ..moved }));
    for n in [2, 3] {
        world.ok(report(&world, known, n, 100 + n, 2));
    }
    world.ok(register(2, 102, &[(2, 2), (1, 1_003)]));
    world.ok(register_sds(3, 103, 2));
    world.ok(end(&[]));
    assert!(world.state.all_pgs().all(|pg| world.state.pg_state(pg) == PgState::Active));
    assert_eq!(world.state.rebuild().colocated_in(POOL).count(), known.rebuild().colocated_in(POOL).count());
}

#[test]
fn the_invariant_check_finds_a_replica_that_is_placed_beside_another() {
    let mut world = with_volume(3);
    world.ok(register(2, 2, &[(2, 1), (50, 1)]));
    let id = world.pg(world.pg_between(2, 3)).id;
    let mut state = world.state;
    state.pgs.update(id, |pg| pg.replicas[1] = DeviceId(4));
    assert!(state.invariants().check_step().is_err_and(|why| why.contains("two replicas in one fault domain")));
}
