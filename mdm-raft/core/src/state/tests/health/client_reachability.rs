//! Tests of servers that clients cannot reach: the events and status shown, and the effect on primary placement.

use crate::{
    command::{Body, proto},
    planner::primary_balance::BalancerState,
    state::{
        model::Severity,
        tests::{
            health,
            pg::primary_transfer::{cluster, watch},
            testing::{
                leader_actions::primaries_on,
                world::{World, create_sdc, lost, map, register_sdc, returned},
            },
        },
    },
};

/// Builds a client's report that it cannot reach `servers`, with IO to `volumes` waiting.
pub(crate) fn unreachable_report(sdc: u32, servers: &[u32], volumes: &[u64]) -> Body {
    let unreachable = |sds: &u32| proto::UnreachedSds {
        sds_id: *sds,
        since_log_ms: 1_000,
        why: "no connection within 1s".into(),
        volume_ids: volumes.to_vec(),
    };
    let client = proto::ClientReach { sdc_id: sdc, unreached: servers.iter().map(unreachable).collect() };
    Body::JudgeReach(proto::JudgeReach { clients: vec![client] })
}

fn recorded_events(world: &World) -> Vec<(Severity, String)> {
    let events = world.state.events.values().filter(|event| event.kind == "component.reach");
    events.map(|event| (event.severity, format!("{} {}", event.object, event.what))).collect()
}

/// Three servers and clients `a`, `b`, which use volume `v`.
fn with_clients() -> World {
    let mut world = cluster(3);
    for (n, name) in [(1, "a"), (2, "b")] {
        world.ok(create_sdc(name));
        world.ok(register_sdc(name, n));
        world.ok(map("v", name));
    }
    world
}

#[test]
fn a_client_that_does_not_reach_a_server_is_named_with_volume_server_and_time() {
    let mut world = with_clients();
    world.now = 22_000;
    world.ok(unreachable_report(1, &[2, 9], &[1]));
    let words = "cannot reach server s2 (no connection within 1s): IO to volume v has been stalled for 21 s; the \
                 server is not marked down, so check its host and the network between the two";
    assert_eq!(recorded_events(&world), [(Severity::Warning, format!("sdc a {words}"))]);
    let why = world.why("volume v").remove(0);
    assert_eq!((why.state.as_str(), &why.causes[0].what), ("waiting", &format!("sdc a: {words}")));
    assert!(world.why("sdc a")[0].causes.iter().any(|cause| cause.what == words));
    assert_eq!(world.state.health().unreachable_servers().count(), 1, "the status lists the server");
    assert_eq!(world.reloaded(), world.state);

    // The unreachable server's primary roles have moved, so none of the client's volumes waits for it.
    world.ok(unreachable_report(1, &[2], &[]));
    assert_eq!(recorded_events(&world).len(), 1, "no new event");
    assert_eq!(world.why("volume v")[0].state.as_str(), "ok");
    // A server that is down is no network problem, and a silent client's report is stale.
    world.ok(lost(2, 2));
    assert_eq!(world.state.health().unreachable_servers().count(), 0);
    world.ok(returned(2, 2, 1));
    world.ok(health::set(vec![health::entry(proto::Kind::Sdc, 1, proto::Status::Stale)]));
    assert_eq!(world.state.health().unreachable_servers().count(), 0);
    world.ok(health::set(vec![health::entry(proto::Kind::Sdc, 1, proto::Status::Active)]));
    assert_eq!(world.state.health().unreachable_servers().count(), 1);

    world.now = 41_000;
    world.ok(unreachable_report(1, &[], &[]));
    assert_eq!(
        recorded_events(&world)[1],
        (Severity::Info, "sdc a reaches server s2 again, or no longer needs it, after 40 s".into())
    );
}

#[test]
fn primaries_leave_an_unreachable_server_and_return_with_backoff() {
    let mut world = with_clients();
    let mut planner_state = BalancerState::default();
    assert_eq!(watch(&mut world, &mut planner_state, 20), 0);
    let before = primaries_on(&world, 2);
    world.ok(unreachable_report(1, &[2], &[1]));
    let moved = watch(&mut world, &mut planner_state, 4);
    assert!((before..before + 5).contains(&moved), "{moved} of {before}: its own, and a few between the others");
    assert_eq!(primaries_on(&world, 2), 0);
    assert_eq!(watch(&mut world, &mut planner_state, 60), 0, "balancing does not move the primaries back");
    let mut events = world.state.events.values().filter(|event| event.kind == "pg.lead");
    assert!(events.any(|event| event.what.contains(" off servers that clients cannot reach, to ")));

    let mut waited = Vec::new();
    for _ in 0..3 {
        world.ok(unreachable_report(1, &[], &[]));
        let seconds = (1..=300).find(|_| watch(&mut world, &mut planner_state, 1) > 0).expect("the primaries return");
        waited.push(seconds);
        watch(&mut world, &mut planner_state, 5);
        assert!(primaries_on(&world, 2) > 15);
        world.ok(unreachable_report(1, &[2], &[1]));
        watch(&mut world, &mut planner_state, 5);
        assert_eq!(primaries_on(&world, 2), 0);
    }
    assert!(waited[0] >= 10 && waited[1] >= 2 * waited[0] - 1 && waited[2] >= 2 * waited[1] - 1, "{waited:?}");
}

#[test]
fn primaries_move_only_if_it_helps_and_do_not_oscillate() {
    let mut world = with_clients();
    let mut planner_state = BalancerState::default();
    watch(&mut world, &mut planner_state, 20);
    // The client reaches no server.
    world.ok(unreachable_report(1, &[1, 2, 3], &[1]));
    assert_eq!(watch(&mut world, &mut planner_state, 60), 0);
    assert!(world.state.all_sds().all(|sds| sds.alive), "no server is declared down");
    // One client reaches only server 1 and the other only server 2. Server 3 loses its primary roles, and then nothing
    // moves.
    world.ok(unreachable_report(1, &[2, 3], &[1]));
    world.ok(unreachable_report(2, &[1, 3], &[1]));
    watch(&mut world, &mut planner_state, 10);
    assert_eq!(primaries_on(&world, 3), 0);
    assert_eq!(watch(&mut world, &mut planner_state, 600), 0);
}
