//! Tests of primary transfers: which are valid, and that returning or new servers get their share and then keep it.

use pflex_proto::ids::{DeviceId, LogTime, Revision};

use crate::{
    command::{Body, ErrorCode, proto},
    planner::primary_balance::BalancerState,
    state::{
        limits::MAX_MOVES,
        model::{Event, Pg},
        tests::{
            rebuild::jobs::complete_all_resyncs,
            testing::{
                leader_actions::{all_accepted, primaries_on, results},
                world::{GIB, POOL, World, create_pool, create_sds, create_volume, lost, register_sds, returned},
            },
            topology::maintenance::{enter, exit},
        },
    },
};

const SETTLED_MS: u64 = 5_000;

pub(crate) fn transfer_primaries(moves: Vec<proto::LeadMove>) -> Body {
    Body::MoveLeads(proto::MoveLeads { pool_id: POOL.get(), moves, into_reach: false })
}

fn step(pg: &Pg, to: u32) -> proto::LeadMove {
    proto::LeadMove { index: pg.id.index.get(), expected_epoch: pg.config.epoch.get(), to_device_id: to }
}

/// Applies the primary transfers that the leader would plan now, and returns their number.
fn run_planner(world: &mut World, planner_state: &mut BalancerState) -> usize {
    let plans = planner_state.commands(&world.state, LogTime(world.now));
    all_accepted(world, plans)
}

/// Runs the primary balancer once a second for `seconds`, and returns the number of primary transfers.
pub(crate) fn watch(world: &mut World, planner_state: &mut BalancerState, seconds: u64) -> usize {
    (0..seconds)
        .map(|_| {
            world.now += 1_000;
            run_planner(world, planner_state)
        })
        .sum()
}

/// Returns `n` SDSs with 64 placement groups and a volume.
pub(crate) fn cluster(n: u8) -> World {
    let mut world = World::new();
    world.ok(Body::CreateDomain(proto::CreateDomain { name: "d".into(), if_not_exists: false }));
    world.ok(create_pool("q", 2, 64));
    for i in 1..=n {
        world.ok(create_sds(&format!("s{i}")));
        let Body::RegisterComponent(mut start) = register_sds(i, i, 1) else { unreachable!() };
        start.devices[0].pool = "q".into();
        world.ok(Body::RegisterComponent(start));
    }
    world.ok(Body::CreateVolume(proto::CreateVolume {
        name: "v".into(),
        pool: "q".into(),
        size_bytes: GIB,
        ..Default::default()
    }));
    world
}

#[test]
fn primaries_return_after_maintenance_and_restart_and_then_stay() {
    let mut world = cluster(3);
    let mut planner_state = BalancerState::default();
    assert_eq!(watch(&mut world, &mut planner_state, 20), 0, "primaries start out balanced");
    world.ok(enter("s1"));
    watch(&mut world, &mut planner_state, 20);
    assert_eq!(primaries_on(&world, 1), 0, "no primaries during maintenance");
    world.ok(exit("s1"));
    assert_eq!(watch(&mut world, &mut planner_state, 4), 0, "the server must stay up for a while first");
    let moved = watch(&mut world, &mut planner_state, 10);
    assert!((20..=23).contains(&moved) && (20..=23).contains(&primaries_on(&world, 1)), "{moved}");
    assert!((2..=3).all(|n| (20..=23).contains(&primaries_on(&world, n))));
    assert_eq!(watch(&mut world, &mut planner_state, 60), 0);
    let is_transfer = |event: &Event| {
        event.kind == "pg.lead"
            && event.what.starts_with("rebalanced ")
            && event.what.contains(" to device 1 on server s1")
    };
    assert!(world.state.events_after(Revision(0)).any(is_transfer), "no event reports the transfer");

    // After a restart, the server regains primary roles in batches once its replicas are in sync.
    world.ok(lost(1, 1));
    world.ok(register_sds(1, 11, 2));
    assert_eq!(watch(&mut world, &mut planner_state, 20), 0, "a resyncing server gets no primaries");
    complete_all_resyncs(&mut world);
    world.now += 1_000;
    assert_eq!(run_planner(&mut world, &mut planner_state), 16, "transfers are batched");
    assert_eq!(watch(&mut world, &mut planner_state, 1), primaries_on(&world, 1) - 16);
    assert_eq!(watch(&mut world, &mut planner_state, 60), 0);
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_flapping_server_gets_no_primaries_and_nothing_moves_in_doubt() {
    let mut world = cluster(3);
    let mut planner_state = BalancerState::default();
    watch(&mut world, &mut planner_state, 6);
    for _ in 0..3 {
        world.ok(lost(1, 1));
        watch(&mut world, &mut planner_state, 3);
        world.ok(returned(1, 1, 1));
        complete_all_resyncs(&mut world);
        assert_eq!(watch(&mut world, &mut planner_state, 4), 0);
    }
    // After three failures within the hour, the server must stay up four times as long.
    assert_eq!(watch(&mut world, &mut planner_state, 15), 0);
    world.ok(Body::HoldEvictions(proto::HoldEvictions { node_id: 1, why: "many are silent".into() }));
    assert_eq!(watch(&mut world, &mut planner_state, 30), 0, "the mass-failure guard suspends transfers (S23)");
    assert!(watch(&mut world, &mut planner_state, 60) > 0);
    // A new leader does not know how long the server has been up.
    world.ok(enter("s1"));
    world.ok(exit("s1"));
    let mut other = BalancerState::default();
    assert_eq!(watch(&mut world, &mut other, SETTLED_MS / 1_000), 0);
}

#[test]
fn invalid_transfers_are_rejected_individually() {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    let pg = world.pg(0).clone();
    let primary = pg.replicas[0].get();
    let backup = pg.replicas[1].get();
    let third = 6 - primary - backup;
    let refused = |world: &mut World, step, words: &str| {
        let before = world.state.clone();
        let [result] = results(world, transfer_primaries(vec![step])).try_into().unwrap();
        assert!(!result.accepted && result.why.contains(words), "{words:?}: {result:?}");
        assert!(before.all_pgs().eq(world.state.all_pgs()), "a rejected transfer changed a PG");
    };
    refused(&mut world, step(&pg, primary), "is already its primary");
    refused(&mut world, step(&pg, third), "is out of sync");
    refused(&mut world, proto::LeadMove { expected_epoch: 77, ..step(&pg, backup) }, "the epoch is");
    refused(&mut world, proto::LeadMove { index: 99, ..step(&pg, backup) }, "no such placement group");
    world.ok(enter(&format!("s{backup}")));
    let now = world.pg(0).clone();
    refused(&mut world, step(&now, backup), "is in maintenance");
    world.ok(exit(&format!("s{backup}")));

    let [result] = results(&mut world, transfer_primaries(vec![step(&now, backup)])).try_into().unwrap();
    assert!(result.accepted, "{}", result.why);
    let after = world.pg(0).clone();
    assert_eq!((after.config.epoch, after.config.primary), (now.config.epoch.next(), Some(DeviceId(backup))));
    assert_eq!((&after.config.in_sync, &after.replicas), (&now.config.in_sync, &now.replicas));

    world.ok(lost(primary as u8, primary as u8));
    world.ok(lost(backup as u8, backup as u8));
    let now = world.pg(0).clone();
    refused(&mut world, step(&now, backup), "has no primary");
    assert_eq!(world.refused(transfer_primaries(vec![step(&now, backup); MAX_MOVES + 1])), ErrorCode::Limit);
    let nowhere = Body::MoveLeads(proto::MoveLeads { pool_id: 9, moves: vec![], into_reach: false });
    assert_eq!(world.refused(nowhere), ErrorCode::NotFound);
}
