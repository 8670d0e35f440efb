//! Tests of how the leader drives snapshot barrier attempts: the messages, the retries, and when it gives up.

use pflex_proto::ids::{LogTime, Member, Revision, SdsId};

use super::barrier::begin;
use crate::{
    command::{Answer, Body, proto},
    planner::barrier::{AttemptId, AttemptInput, AttemptResult, BarrierAttempt, BarrierCoordinator, Order, Step},
    state::{
        model::BarrierId,
        tests::testing::world::{GIB, World, create_volume, lost, member},
    },
};

const ID: AttemptId = AttemptId { barrier: BarrierId(1), attempt: 1 };

fn begun() -> World {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    let Answer::Created(created) = world.ok(begin(&[("v", "a")])) else { panic!() };
    assert_eq!(created.id, 1);
    world
}

fn running_attempt(world: &World) -> BarrierAttempt {
    BarrierAttempt::begin(world.state.snapshots().barrier(BarrierId(1)).unwrap(), &world.state)
}

fn primaries() -> [Member; 3] {
    [1, 2, 3].map(|n| member(n, 1))
}

/// Returns a snapshot barrier attempt in which all primaries have paused writes and are being told to resume.
fn closed(world: &World) -> BarrierAttempt {
    let mut attempt_state = running_attempt(world);
    (1..=3).for_each(|n| drop(attempt_state.handle(AttemptInput::Prepared(SdsId(n)))));
    primaries().into_iter().for_each(|primary| drop(attempt_state.handle(AttemptInput::Closed(primary))));
    assert_eq!(attempt_state.step(), Step::Opening);
    attempt_state
}

#[test]
fn writes_pause_after_all_prepared_and_resume_after_all_paused() {
    let world = begun();
    let mut attempt_state = running_attempt(&world);
    let since = world.state.snapshots().barrier(BarrierId(1)).unwrap().since;
    assert_eq!(attempt_state.orders(), [1, 2, 3].map(|n| Order::Prepare(SdsId(n), since)));
    for early in [
        AttemptInput::Closed(member(1, 1)),
        AttemptInput::Opened(member(1, 1), true),
        AttemptInput::Settled(member(1, 1), None),
    ] {
        assert_eq!(attempt_state.handle(early), []);
    }
    assert_eq!(attempt_state.handle(AttemptInput::Prepared(SdsId(1))), []);
    assert_eq!(attempt_state.handle(AttemptInput::Prepared(SdsId(1))), [], "a duplicate reply counts once");
    assert_eq!(attempt_state.handle(AttemptInput::Prepared(SdsId(9))), [], "an unknown server is ignored");
    assert_eq!(attempt_state.handle(AttemptInput::Prepared(SdsId(3))), []);
    assert_eq!(attempt_state.handle(AttemptInput::Prepared(SdsId(2))), primaries().map(Order::Close));

    assert_eq!(attempt_state.handle(AttemptInput::Closed(member(2, 1))), []);
    assert_eq!(attempt_state.handle(AttemptInput::Closed(member(2, 1))), []);
    assert_eq!(attempt_state.handle(AttemptInput::Closed(member(1, 7))), [], "another incarnation is ignored");
    assert_eq!(
        attempt_state.orders(),
        [Order::Close(member(1, 1)), Order::Close(member(3, 1))],
        "a repeated request gets the same reply"
    );
    assert_eq!(attempt_state.handle(AttemptInput::Closed(member(1, 1))), []);
    assert_eq!(attempt_state.handle(AttemptInput::Closed(member(3, 1))), primaries().map(Order::Open));

    for primary in primaries() {
        assert_eq!(attempt_state.result(), None);
        attempt_state.handle(AttemptInput::Opened(primary, true));
        assert_eq!(attempt_state.result(), None, "the writes are not durable yet");
        attempt_state.handle(AttemptInput::Settled(primary, None));
    }
    assert_eq!(attempt_state.result(), Some(AttemptResult::Succeeded));
}

#[test]
fn an_attempt_fails_when_a_gate_was_open_or_an_answer_does_not_come() {
    let world = begun();
    let failed = |attempt_state: &BarrierAttempt, words: &str| {
        let Some(AttemptResult::Failed(why)) = attempt_state.result() else { panic!("the attempt did not fail") };
        assert!(why.contains(words), "{why}");
        assert_eq!(attempt_state.orders(), []);
    };
    let mut one = closed(&world);
    one.handle(AttemptInput::Opened(member(2, 1), false));
    failed(&one, "sds 2 device 2 incarnation 1 had to resume writes");
    one.handle(AttemptInput::Opened(member(2, 1), true));
    failed(&one, "had to resume writes");

    let mut late = running_attempt(&world);
    late.handle(AttemptInput::Prepared(SdsId(1)));
    late.handle(AttemptInput::TimedOut);
    failed(&late, "2 of 3 servers have not acknowledged the snapshot barrier, including server #2");
    let mut late = closed(&world);
    late.handle(AttemptInput::TimedOut);
    failed(&late, "sds 1 device 1 incarnation 1 has not confirmed that writes have resumed");
    let mut late = closed(&world);
    primaries().into_iter().for_each(|primary| drop(late.handle(AttemptInput::Opened(primary, true))));
    late.handle(AttemptInput::TimedOut);
    failed(&late, "has not confirmed that earlier writes are durable");
}

#[test]
fn a_pg_without_a_primary_is_named() {
    let mut world = begun();
    (1..=2).for_each(|n| drop(world.ok(lost(n, n))));
    let mut barrier = world.state.snapshots().barrier(BarrierId(1)).unwrap().clone();
    barrier.void = None;
    let Some(AttemptResult::Failed(why)) = BarrierAttempt::begin(&barrier, &world.state).result() else {
        panic!("the attempt did not fail")
    };
    assert!(why.contains(" is unavailable (no primary)") && why.contains("placement group 1."), "{why}");
}

/// A test MDM leader that scans the open snapshot barriers and applies the resulting commands.
struct Leader {
    barriers: BarrierCoordinator,
    since: Revision,
}

impl Leader {
    fn new(world: &World) -> Self {
        Self { barriers: BarrierCoordinator::default(), since: world.state.revision().next() }
    }

    fn scan(&mut self, world: &mut World, at: u64) -> (usize, Vec<Body>) {
        let todo = self.barriers.poll(&world.state, self.since, LogTime(at));
        todo.commands.iter().for_each(|body| drop(world.ok(body.clone())));
        (todo.orders.len(), todo.commands)
    }
}

#[test]
fn failed_attempts_are_retried_with_backoff_until_the_deadline() {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    let mut leader = Leader::new(&world);
    world.ok(begin(&[("v", "a")]));
    let began = world.now;
    assert_eq!(leader.scan(&mut world, began), (3, vec![]), "three servers are to prepare");
    assert_eq!(leader.scan(&mut world, began + 1), (0, vec![]), "servers are notified once");
    let mut tries = Vec::new();
    for at in (began..).step_by(10) {
        let (_, commands) = leader.scan(&mut world, at);
        match commands.as_slice() {
            [] => {}
            [Body::RetryCut(retry)] => {
                tries.push(at - began);
                assert_eq!(retry.attempt as usize, tries.len());
            }
            [Body::AbandonCut(abandon)] => {
                assert!(abandon.why.contains("3 of 3 servers have not acknowledged"), "{}", abandon.why);
                assert!((30_000..31_000).contains(&(at - began)), "after {} ms", at - began);
                break;
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(tries, [10_110, 20_330], "attempts time out after 10 s, with a backoff of 100 and 200 ms");
    assert_eq!(world.state.snapshots().all_barriers().len(), 0);
}

#[test]
fn the_leader_waits_for_a_slow_primary_as_long_as_the_other_gates_can_stay_closed() {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    let mut leader = Leader::new(&world);
    world.ok(begin(&[("v", "a")]));
    let at = world.now;
    leader.scan(&mut world, at);
    (1..=3).for_each(|n| drop(leader.barriers.handle_reply(ID, AttemptInput::Prepared(SdsId(n)))));
    leader.scan(&mut world, at);
    leader.scan(&mut world, at + 640);
    let orders = primaries().map(|primary| leader.barriers.handle_reply(ID, AttemptInput::Closed(primary)));
    assert_eq!(orders.concat(), primaries().map(|primary| (ID, Order::Open(primary))));
}

#[test]
fn a_void_attempt_is_retried_and_a_valid_one_commits() {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    let mut leader = Leader::new(&world);
    world.ok(begin(&[("v", "a")]));
    let at = world.now;
    leader.scan(&mut world, at);
    world.ok(lost(3, 3));
    assert_eq!(leader.scan(&mut world, at + 10), (0, vec![]));
    assert_eq!(leader.barriers.handle_reply(ID, AttemptInput::Prepared(SdsId(1))), [], "the attempt has ended");
    let (orders, commands) = leader.scan(&mut world, at + 110);
    assert!(orders == 0 && matches!(&commands[..], [Body::RetryCut(_)]), "{commands:?}");
    let (orders, _) = leader.scan(&mut world, at + 120);
    assert_eq!(orders, 2, "the third server is down");
    let id = AttemptId { attempt: 2, ..ID };
    for heard in [AttemptInput::Prepared(SdsId(1)), AttemptInput::Prepared(SdsId(2))] {
        assert_eq!(leader.barriers.handle_reply(ID, heard), [], "a reply to the previous attempt");
        leader.barriers.handle_reply(id, heard);
    }
    let remaining_primaries = [member(1, 1), member(2, 1)];
    for heard in [
        AttemptInput::Closed,
        |primary| AttemptInput::Opened(primary, true),
        |primary| AttemptInput::Settled(primary, None),
    ] {
        remaining_primaries.iter().for_each(|primary| drop(leader.barriers.handle_reply(id, heard(*primary))));
    }
    let (_, commands) = leader.scan(&mut world, at + 130);
    assert_eq!(commands, [Body::EndCut(proto::EndCut { cut_id: 1, attempt: 2, unwritten_from_layer: 0 })]);
    assert!(world.state.volume_by_name("v@a").is_some());
}

#[test]
fn a_new_leader_retries_and_a_rejected_command_does_not_end_the_barrier() {
    let mut world = begun();
    let mut next = Leader::new(&world);
    let at = world.now;
    let (orders, commands) = next.scan(&mut world, at);
    assert_eq!((orders, commands), (0, vec![Body::RetryCut(proto::RetryCut { cut_id: 1, attempt: 1 })]));
    assert_eq!(next.scan(&mut world, at + 1).0, 3);
    let id = AttemptId { attempt: 2, ..ID };
    next.barriers.handle_rejection(ID, "of the attempt before".into(), LogTime(at + 2));
    next.barriers.handle_rejection(id, "there is no room for a layer".into(), LogTime(at + 2));
    assert_eq!(next.scan(&mut world, at + 201), (0, vec![]));
    let (_, commands) = next.scan(&mut world, at + 202);
    assert!(matches!(&commands[..], [Body::RetryCut(retry)] if retry.attempt == 2), "{commands:?}");
    next.scan(&mut world, at + 203);
    next.barriers.handle_rejection(
        AttemptId { attempt: 3, ..ID },
        "there is no room for a layer".into(),
        LogTime(at + 204),
    );
    let (_, commands) = next.scan(&mut world, at + 31_000);
    assert!(matches!(&commands[..], [Body::AbandonCut(abandon)] if abandon.why.contains("no room")), "{commands:?}");
}
