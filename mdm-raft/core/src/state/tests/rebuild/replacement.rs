//! Tests of replacing lost replicas: which moves are valid, when the leader makes them, and that random clusters heal.

use std::collections::BTreeSet;

use pflex_proto::ids::{DeviceId, Incarnation, LogTime, PgId};
use rand::{RngExt as _, seq::IndexedRandom as _};

use super::jobs::{complete_all_resyncs, complete_resync};
use crate::{
    command::{Body, ErrorCode, proto},
    placement::FaultDomain,
    planner::{pool_alerts::placement_changes, rebuild::RebuildInputs},
    state::{
        RebuildOutlook,
        limits::MAX_MOVES,
        model::{JobState, Pg, Setting, Severity},
        tests::{
            recovery::restored,
            testing::{
                leader_actions::{all_accepted, first_on, refused, results, step, with_extra_sds},
                world::{
                    GIB, POOL, World, create_pool, create_sds, create_volume, lost, opened, register_sds, returned,
                },
            },
        },
    },
    test_seeds::{Seeds, rng},
};

const DELAY_MS: u64 = 600_000;

pub(crate) fn move_replicas(moves: Vec<proto::CopyMove>) -> Body {
    Body::MoveCopies(proto::MoveCopies { pool_id: POOL.get(), kind: proto::MoveKind::Lost.into(), moves, left: 0 })
}

/// Applies the moves that the leader would plan now for lost replicas, and returns their number.
fn run_planner(world: &mut World) -> usize {
    let plans =
        RebuildInputs::all(&world.state, LogTime(world.now)).iter().filter_map(RebuildInputs::command).collect();
    all_accepted(world, plans)
}

fn device(world: &World, n: u32) -> crate::state::model::Device {
    world.state.device(DeviceId(n)).expect("the device exists").clone()
}

#[test]
fn a_lost_replica_is_reassigned_in_one_epoch_and_resyncs_on_its_target() {
    let mut world = with_extra_sds(3);
    world.ok(lost(3, 3));
    let before = first_on(&world, 3);
    let [result] = results(&mut world, move_replicas(vec![step(&before, 3, 4)])).try_into().unwrap();
    assert!(result.accepted, "{}", result.why);
    let pg = world.state.pg(before.id).unwrap().clone();
    assert_eq!(pg.config.epoch, before.config.epoch.next());
    assert_eq!((&pg.config.in_sync, pg.config.primary), (&before.config.in_sync, before.config.primary));
    assert_eq!(pg.config.volatility, before.config.volatility, "no unflushed write is lost (S14)");
    assert_eq!(world.state.joiners(&pg).map(|device| device.id).collect::<Vec<_>>(), [DeviceId(4)]);
    assert_eq!(result.current.unwrap().replica_device_ids, pg.replicas.iter().map(|d| d.get()).collect::<Vec<_>>());

    let event = world.state.event(world.state.revision()).unwrap();
    assert_eq!((event.kind.as_str(), event.object.as_str(), event.who.as_str()), ("pg.move", "pool p", "the leader"));
    assert!(
        event.what.starts_with(
            "rebuilding 1 replica elsewhere: from device 3 on server s3 to device 4 on server s4; 1 placement group"
        ),
        "{}",
        event.what
    );
    assert_eq!(world.state.rebuild().open_rebuild(POOL).unwrap().state, JobState::Running);

    // The lost device returns and is not part of the placement group (PG).
    world.ok(returned(3, 3, 1));
    assert!(!world.state.pg(pg.id).unwrap().replicas.contains(&DeviceId(3)));
    complete_resync(&mut world, pg.id);
    assert!(world.state.pg(pg.id).unwrap().config.member(DeviceId(4)).is_some());
    complete_all_resyncs(&mut world);
    assert_eq!(world.state.rebuild().open_rebuild(POOL), None);
    assert!(world.reloaded() == world.state);
}

#[test]
fn invalid_moves_are_rejected_individually() {
    let mut world = with_extra_sds(3);
    world.ok(lost(3, 3));
    let pg = first_on(&world, 3);
    let other = pg.replicas.iter().find(|device| device.get() != 3).unwrap().get();
    let third = 3 - other;
    refused(
        &mut world,
        move_replicas(vec![proto::CopyMove { expected_epoch: pg.config.epoch.get() - 1, ..step(&pg, 3, 4) }]),
        "the epoch is",
    );
    refused(
        &mut world,
        move_replicas(vec![proto::CopyMove { index: 99, ..step(&pg, 3, 4) }]),
        "no such placement group",
    );
    refused(&mut world, move_replicas(vec![step(&pg, third, 4)]), "has no replica of it");
    refused(&mut world, move_replicas(vec![step(&pg, other, 4)]), "is in sync");
    refused(&mut world, move_replicas(vec![step(&pg, 3, other)]), "shares a fault domain");
    refused(&mut world, move_replicas(vec![step(&pg, 3, 3)]), "is down");
    refused(&mut world, move_replicas(vec![step(&pg, 3, 77)]), "there is no device 77");

    // A valid replica move among invalid ones, all for the same PG.
    let moves = vec![step(&pg, 3, other), step(&pg, 3, 4), step(&pg, 3, third)];
    let accepted: Vec<bool> = results(&mut world, move_replicas(moves)).iter().map(|result| result.accepted).collect();
    assert_eq!(accepted, [false, true, false]);

    let many = vec![step(&pg, 3, 4); MAX_MOVES + 1];
    assert_eq!(world.refused(move_replicas(many)), ErrorCode::Limit);
    let nameless = proto::MoveCopies { pool_id: POOL.get(), kind: 0, moves: vec![], left: 0 };
    assert_eq!(world.refused(Body::MoveCopies(nameless.clone())), ErrorCode::Invalid);
    assert_eq!(world.refused(Body::MoveCopies(proto::MoveCopies { pool_id: 9, ..nameless })), ErrorCode::NotFound);

    // The device is back in service, which raised no epoch. Its replica resyncs in place.
    let pg = first_on(&world, 3);
    world.ok(returned(3, 3, 1));
    refused(&mut world, move_replicas(vec![step(&pg, 3, 4)]), "is in service");

    // A PG's last replica is lost too: there is no resync source, and the lost replica holds the writes.
    world.ok(lost(3, 3));
    world.ok(lost(1, 1));
    world.ok(lost(2, 2));
    let unserved = world.state.all_pgs().find(|pg| pg.config.primary.is_none()).unwrap().clone();
    let from = unserved.replicas[0].get();
    refused(&mut world, move_replicas(vec![step(&unserved, from, 4)]), "has no primary");
}

#[test]
fn a_target_never_shares_a_fault_domain_with_a_replica_that_may_return() {
    let mut world = World::with_sds(0);
    world.ok(create_pool("q", 3, 8));
    for n in 1..=5_u8 {
        let fault_set = if n == 2 || n == 5 { "rack".to_owned() } else { String::new() };
        world.ok(Body::CreateSds(proto::CreateSds { name: format!("s{n}"), fault_set, ..Default::default() }));
        let Body::RegisterComponent(mut start) = register_sds(n, n, 1) else { unreachable!() };
        start.devices[0].pool = "q".into();
        world.ok(Body::RegisterComponent(start));
    }
    world.ok(Body::CreateVolume(proto::CreateVolume {
        name: "v".into(),
        pool: "q".into(),
        size_bytes: GIB,
        ..Default::default()
    }));
    let pg = world.state.all_pgs().find(|pg| [1, 2, 3].iter().all(|n| pg.replicas.contains(&DeviceId(*n))));
    let pg = pg.expect("a PG is on devices 1 to 3").clone();
    world.ok(lost(2, 2));
    world.ok(lost(3, 3));
    let pg = world.state.pg(pg.id).unwrap().clone();
    let from = if pg.config.primary == Some(DeviceId(1)) { 3 } else { panic!("1 is the only one left") };
    let in_q = |moves| Body::MoveCopies(proto::MoveCopies { pool_id: 2, kind: 1, moves, left: 0 });
    let [result] = results(&mut world, in_q(vec![step(&pg, from, 5)])).try_into().unwrap();
    assert!(result.why.contains("shares a fault domain with device 2"), "{result:?}");
    let [result] = results(&mut world, in_q(vec![step(&pg, 2, 5)])).try_into().unwrap();
    assert!(result.accepted, "{result:?}");
}

#[test]
fn a_devices_down_time_is_kept_until_it_returns() {
    let mut world = with_extra_sds(3);
    assert_eq!(device(&world, 3).down_since, None);
    world.ok(lost(3, 3));
    let at = Some(LogTime(world.now));
    world.now += 5_000;
    world.ok(lost(3, 3));
    assert_eq!(device(&world, 3).down_since, at, "a repeated verdict keeps the time");
    assert!(world.reloaded() == world.state);
    world.ok(returned(3, 3, 1));
    assert_eq!(device(&world, 3).down_since, None);

    // A start without the device takes it out of service, and the next start with it brings it back.
    let Body::RegisterComponent(mut bare) = register_sds(3, 30, 1) else { unreachable!() };
    bare.devices.clear();
    world.now += 1_000;
    world.ok(Body::RegisterComponent(bare.clone()));
    let at = Some(LogTime(world.now));
    world.now += 1_000;
    bare.process_id = vec![31; 16];
    world.ok(Body::RegisterComponent(bare));
    assert_eq!(device(&world, 3).down_since, at, "still out");
    world.ok(register_sds(3, 32, 2));
    assert_eq!(device(&world, 3).down_since, None);

    // A backup preserves `down_since`. Devices that were in service count as down from the restore.
    world.ok(lost(3, 32));
    let at = device(&world, 3).down_since;
    world.now += 7_000;
    world.ok(create_volume("w", GIB));
    let restored = restored(&world.state.dump());
    assert_eq!(device(&restored, 3).down_since, at);
    assert_eq!(device(&restored, 1).down_since, Some(LogTime(world.now)));
    assert_eq!(
        RebuildInputs::all(&restored.state, LogTime(u64::MAX)).len(),
        0,
        "nothing moves during a recovery (S19)"
    );
}

fn waits(world: &World) -> Vec<String> {
    world.state.rebuild().rebuild_waits_for(POOL, LogTime(world.now))
}

#[test]
fn the_leader_waits_for_the_delay_and_says_so() {
    let mut world = with_extra_sds(3);
    world.ok(lost(3, 3));
    let groups = world.state.all_pgs().filter(|pg| pg.replicas.contains(&DeviceId(3))).count();
    assert_eq!(run_planner(&mut world), 0);
    world.now += 1_500;
    assert_eq!(waits(&world), ["server s3 is down; rebuild on other devices starts in 9m59s (rebuild.delay_ms)"]);
    let why = format!("{:?}", world.state.causes().why_at("pool p", LogTime(world.now)));
    assert!(why.contains("its rebuild 1 is waiting: server s3 is down; rebuild on other devices starts in"), "{why}");
    let pg = first_on(&world, 3).id;
    let why = format!("{:?}", world.state.causes().why_at(&format!("pg {pg}"), LogTime(world.now)));
    assert!(why.contains("starts in 9m59s"), "{why}");

    // The device returns just before the rebuild delay ends, so it is resynced in place.
    world.now += DELAY_MS - 1_501;
    assert_eq!(run_planner(&mut world), 0);
    world.ok(returned(3, 3, 1));
    world.now += DELAY_MS;
    assert_eq!(run_planner(&mut world), 0, "nothing is lost");
    complete_all_resyncs(&mut world);

    // A second failure restarts the full rebuild delay.
    world.ok(lost(3, 3));
    world.now += DELAY_MS - 1;
    assert_eq!(run_planner(&mut world), 0);
    world.now += 1;
    assert_eq!(waits(&world), ["server s3 is down; rebuild on other devices is starting"]);
    let why = format!("{:?}", world.state.causes().why_at("device 3", LogTime(world.now)));
    assert!(why.contains(&format!("for {groups} replicas on it: rebuild on other devices is starting")), "{why}");
    assert_eq!(run_planner(&mut world), groups);
    assert_eq!((run_planner(&mut world), waits(&world)), (0, vec![]));
    assert_eq!(world.state.rebuild().open_rebuild(POOL).unwrap().state, JobState::Running);
    assert!(world.state.all_pgs().any(|pg| pg.replicas.contains(&DeviceId(4))), "the new device takes replicas");
    complete_all_resyncs(&mut world);
    assert_eq!(world.state.rebuild().open_rebuild(POOL), None);
    assert!(world.reloaded() == world.state);
}

#[test]
fn the_delay_is_a_setting_and_the_mass_failure_guard_suspends_moves() {
    let mut world = with_extra_sds(3);
    let set = |value| {
        let entry = proto::Setting { key: Setting::RebuildDelay.key().into(), value, to_default: false };
        Body::ChangeSettings(proto::ChangeSettings { entries: vec![entry] })
    };
    world.ok(set(200));
    world.ok(lost(3, 3));
    world.now += 199;
    assert_eq!(run_planner(&mut world), 0);
    world.now += 1;
    world.ok(Body::HoldEvictions(proto::HoldEvictions { node_id: 1, why: "many are silent".into() }));
    assert_eq!(run_planner(&mut world), 0);
    assert!(waits(&world)[0].contains("over half of the servers stopped sending heartbeats"), "{:?}", waits(&world));
    world.now += 60_000;
    assert!(run_planner(&mut world) > 0);
}

#[test]
fn without_another_fault_domain_nothing_moves_and_the_rebuild_says_so() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    world.ok(lost(2, 2));
    let words = "server s2 is down; no other fault domain has a device in service for 8 replicas";
    assert_eq!(waits(&world), [words]);
    world.now += DELAY_MS;
    assert_eq!((run_planner(&mut world), waits(&world)), (0, vec![words.to_owned()]));
    let pg = first_on(&world, 2);
    let replica_targets = world.state.rebuild().replica_targets(POOL, LogTime(world.now));
    assert_eq!(
        world.state.rebuild().rebuild_outlook(&pg, DeviceId(2), &replica_targets),
        Some(RebuildOutlook::NoFaultDomain)
    );

    // A server that is added later takes the replicas.
    world.ok(create_sds("s3"));
    world.ok(register_sds(3, 3, 1));
    assert_eq!(run_planner(&mut world), 8);
    complete_all_resyncs(&mut world);
    assert_eq!(world.state.rebuild().open_rebuild(POOL), None);
}

/// Returns the audit event that the leader creates if the state of replicas without a target has changed.
fn placement_event(world: &mut World) -> Option<(Severity, String)> {
    let replica_targets = placement_changes(&world.state, LogTime(world.now));
    if replica_targets.is_empty() {
        return None;
    }
    world.ok(Body::JudgeRoom(proto::JudgeRoom { pools: vec![], places: replica_targets }));
    assert!(world.reloaded() == world.state);
    let event = world.state.event(world.state.revision()).unwrap();
    assert_eq!((event.kind.as_str(), event.object.as_str()), ("pool.places", "pool p"));
    Some((event.severity, event.what.clone()))
}

#[test]
fn replicas_without_a_target_are_reported_once_with_the_remedy() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    world.ok(lost(2, 2));
    assert_eq!(placement_event(&mut world), None, "it may be back soon");
    world.now += DELAY_MS;
    let (severity, what) = placement_event(&mut world).unwrap();
    assert_eq!(severity, Severity::Warning);
    assert!(what.starts_with("the rebuild of 8 replicas is blocked: ") && what.ends_with("or add a server"), "{what}");
    assert_eq!(placement_event(&mut world), None);
    let why = format!("{:?}", world.findings());
    assert!(why.contains("no other fault domain has a device in service"), "{why}");

    world.ok(create_sds("s3"));
    world.ok(register_sds(3, 3, 1));
    assert_eq!(run_planner(&mut world), 8);
    assert_eq!(placement_event(&mut world), None, "the replicas are not resynced yet");
    complete_all_resyncs(&mut world);
    assert_eq!(placement_event(&mut world), Some((Severity::Info, "no replicas are missing any more".to_owned())));
    assert_eq!(placement_event(&mut world), None);
}

/// Returns a cluster with a volume and 3 to 64 servers of mixed sizes, sometimes in racks.
fn random_cluster(rng: &mut rand_chacha::ChaCha8Rng) -> (World, u8) {
    let count = rng.random_range(3..=64_u8);
    let racks = rng.random_bool(0.3) && count >= 12;
    let mut world = World::new();
    world.ok(Body::CreateDomain(proto::CreateDomain { name: "d".into(), if_not_exists: false }));
    for n in 1..=count {
        let fault_set = if racks { format!("rack{}", n % 6) } else { String::new() };
        world.ok(Body::CreateSds(proto::CreateSds { name: format!("s{n}"), fault_set, ..Default::default() }));
        let Body::RegisterComponent(mut start) = register_sds(n, n, 1) else { unreachable!() };
        start.devices =
            vec![proto::OpenedDevice { capacity_bytes: rng.random_range(1..=4) * 10 * GIB, ..opened(n, 1) }];
        world.ok(Body::RegisterComponent(start));
    }
    // Create the pool last, because an unused pool is placed again for each new server.
    world.ok(create_pool("p", rng.random_range(1..=3_u32).min(u32::from(count) - 1), 64));
    let all = world.state.all_devices().map(|device| device.id.get()).collect::<Vec<_>>();
    for device_id in all {
        world.apply(Body::AssignDevice(proto::AssignDevice { device_id, pool: "p".into(), if_not_exists: true }));
    }
    world.ok(create_volume("v", GIB));
    let off = proto::Setting { key: "readmission.most_ms".into(), value: 0, to_default: false };
    world.ok(Body::ChangeSettings(proto::ChangeSettings { entries: vec![off] }));
    (world, count)
}

/// Returns the served PGs with a missing replica for which a fault domain is available.
fn unfinished(world: &World) -> Vec<PgId> {
    let free: BTreeSet<FaultDomain> = world.state.candidates(POOL).iter().map(|candidate| candidate.domain).collect();
    let domain = |device: &DeviceId| world.state.sds(device.get().into()).unwrap().fault_domain();
    let open = |pg: &&Pg| {
        let lost = pg.replicas.iter().filter(|device| pg.config.member(**device).is_none());
        let stuck = |from: &DeviceId| {
            let others: BTreeSet<FaultDomain> = pg.replicas.iter().filter(|d| *d != from).map(domain).collect();
            free.is_subset(&others)
        };
        pg.config.primary.is_some() && lost.into_iter().any(|from| !stuck(from))
    };
    world.state.all_pgs().filter(open).map(|pg| pg.id).collect()
}

#[test]
fn random_clusters_heal_by_themselves_and_only_what_is_lost_moves() {
    let mut moves = 0;
    for seed in Seeds::half_fixed(12) {
        let mut rng = rng(seed);
        let (mut world, count) = random_cluster(&mut rng);
        let mut incarnations = vec![1_u64; usize::from(count) + 1];
        for _ in 0..40 {
            world.now += rng.random_range(0..400_000_u64);
            let n = rng.random_range(1..=count);
            let alive = device(&world, n.into()).alive;
            let process = |incarnation: u64| n.wrapping_add((incarnation as u8).wrapping_sub(1).wrapping_mul(64));
            let incarnation = &mut incarnations[usize::from(n)];
            match (alive, rng.random_range(0..3_u32)) {
                (true, 0..=1) => drop(world.apply(lost(n, process(*incarnation)))),
                (false, 0) => drop(world.apply(returned(n, process(*incarnation), *incarnation))),
                (_, 2) => {
                    *incarnation += 1;
                    world.ok(register_sds(n, process(*incarnation), *incarnation));
                }
                _ => {}
            }
            world.activate_all();
            let before: Vec<Pg> = world.state.all_pgs().cloned().collect();
            moves += run_planner(&mut world);
            for (before, now) in before.iter().zip(world.state.all_pgs()) {
                for gone in before.replicas.iter().filter(|device| !now.replicas.contains(device)) {
                    let lost_at = device(&world, gone.get()).down_since.expect("only replicas on down devices move");
                    assert!(lost_at.get() + DELAY_MS <= world.now, "seed {seed}: {} moved from {gone} early", now.id);
                    assert!(
                        before.config.member(*gone).is_none(),
                        "seed {seed}: {} dropped an in-sync replica",
                        now.id
                    );
                }
            }
            if rng.random_bool(0.5) {
                complete_all_resyncs(&mut world);
            }
        }
        // Without further faults, the cluster heals as far as possible within a few scans.
        world.now += DELAY_MS;
        let polls = (0..10).take_while(|_| {
            let moved = run_planner(&mut world);
            complete_all_resyncs(&mut world);
            moved > 0
        });
        assert!(polls.count() < 10, "seed {seed}: the moves do not converge");
        assert_eq!(unfinished(&world), [], "seed {seed}: PGs that could be rebuilt are degraded");
        assert!(world.reloaded() == world.state, "seed {seed}");

        // The cluster heals completely once all servers are back.
        for n in 1..=count {
            incarnations[usize::from(n)] += 1;
            let incarnation = incarnations[usize::from(n)];
            world.ok(register_sds(
                n,
                n.wrapping_add((incarnation as u8).wrapping_sub(1).wrapping_mul(64)),
                incarnation,
            ));
        }
        complete_all_resyncs(&mut world);
        assert_eq!(world.state.rebuild().open_rebuild(POOL), None, "seed {seed}");
        assert!(device(&world, 1).incarnation > Incarnation(1));
    }
    assert!(moves > 0 || pflex_proto::test_seed::seed_from_env().is_some(), "nothing ever moved");
}

/// The state machine rejects the replica moves that a buggy planner would make.
#[test]
fn faulty_plans_are_detected() {
    type Bug = fn(&World, &Pg, &mut proto::CopyMove);
    let bugs: [(Bug, &str); 3] = [
        // A faulty plan: a replica move into the fault domain of a remaining replica.
        (|_, pg, step| step.to_device_id = pg.config.in_sync[0].device.get(), "shares a fault domain"),
        // A faulty plan: a rebuild that moves an in-sync replica.
        (|_, pg, step| step.from_device_id = pg.config.in_sync[0].device.get(), "is in sync"),
        // A faulty plan: a replica move planned at a stale PG epoch.
        (|_, _, step| step.expected_epoch -= 1, "the epoch is"),
    ];
    let mut world = with_extra_sds(3);
    world.ok(lost(3, 3));
    world.now += DELAY_MS;
    for (bug, words) in bugs {
        let Some(Body::MoveCopies(plan)) = RebuildInputs::all(&world.state, LogTime(world.now))[0].command() else {
            panic!("no move was planned")
        };
        let found = plan.moves.choose(&mut rng(1)).copied().map(|mut step| {
            let pg = world.state.all_pgs().find(|pg| pg.id.index.get() == step.index).unwrap().clone();
            bug(&world, &pg, &mut step);
            step
        });
        refused(&mut world, move_replicas(vec![found.unwrap()]), words);
    }
}
