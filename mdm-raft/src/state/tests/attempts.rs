//! Tests of how the leader drives snapshot barrier attempts: the messages, the retries, and when it gives up.

use pflex_proto::ids::{LogTime, Member, Revision, SdsId};

use super::{
    cuts::begin,
    world::{GIB, World, create_volume, lost, member},
};
use crate::{
    command::{Answer, Body, proto},
    state::model::CutId,
    upkeep::cuts::{AttemptId, Cuts, Cutting, Heard, Order, Step, Verdict},
};

const ID: AttemptId = AttemptId { cut: CutId(1), attempt: 1 };

fn begun() -> World {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    let Answer::Created(created) = world.ok(begin(&[("v", "a")])) else { panic!() };
    assert_eq!(created.id, 1);
    world
}

fn cutting(world: &World) -> Cutting {
    Cutting::begin(world.state.cut(CutId(1)).unwrap(), &world.state)
}

fn leads() -> [Member; 3] {
    [1, 2, 3].map(|n| member(n, 1))
}

/// Returns an attempt in which all primaries have paused writes and are being told to resume.
fn closed(world: &World) -> Cutting {
    let mut cutting = cutting(world);
    (1..=3).for_each(|n| drop(cutting.hear(Heard::Prepared(SdsId(n)))));
    leads().into_iter().for_each(|lead| drop(cutting.hear(Heard::Closed(lead))));
    assert_eq!(cutting.step(), Step::Opening);
    cutting
}

#[test]
fn nobody_closes_before_all_know_of_it_and_nobody_opens_before_all_have_closed() {
    let world = begun();
    let mut cutting = cutting(&world);
    let since = world.state.cut(CutId(1)).unwrap().since;
    assert_eq!(cutting.orders(), [1, 2, 3].map(|n| Order::Prepare(SdsId(n), since)));
    for early in [Heard::Closed(member(1, 1)), Heard::Opened(member(1, 1), true), Heard::Settled(member(1, 1))] {
        assert_eq!(cutting.hear(early), []);
    }
    assert_eq!(cutting.hear(Heard::Prepared(SdsId(1))), []);
    assert_eq!(cutting.hear(Heard::Prepared(SdsId(1))), [], "one answer counts once");
    assert_eq!(cutting.hear(Heard::Prepared(SdsId(9))), [], "and nobody's not at all");
    assert_eq!(cutting.hear(Heard::Prepared(SdsId(3))), []);
    assert_eq!(cutting.hear(Heard::Prepared(SdsId(2))), leads().map(Order::Close));

    assert_eq!(cutting.hear(Heard::Closed(member(2, 1))), []);
    assert_eq!(cutting.hear(Heard::Closed(member(2, 1))), []);
    assert_eq!(cutting.hear(Heard::Closed(member(1, 7))), [], "of another life");
    assert_eq!(
        cutting.orders(),
        [Order::Close(member(1, 1)), Order::Close(member(3, 1))],
        "said again when asked again"
    );
    assert_eq!(cutting.hear(Heard::Closed(member(1, 1))), []);
    assert_eq!(cutting.hear(Heard::Closed(member(3, 1))), leads().map(Order::Open));

    for lead in leads() {
        assert_eq!(cutting.verdict(), None);
        cutting.hear(Heard::Opened(lead, true));
        assert_eq!(cutting.verdict(), None, "it is not on disk yet");
        cutting.hear(Heard::Settled(lead));
    }
    assert_eq!(cutting.verdict(), Some(Verdict::Good));
}

#[test]
fn an_attempt_fails_when_a_gate_was_open_or_an_answer_does_not_come() {
    let world = begun();
    let failed = |cutting: &Cutting, words: &str| {
        let Some(Verdict::Failed(why)) = cutting.verdict() else { panic!("it goes on") };
        assert!(why.contains(words), "{why}");
        assert_eq!(cutting.orders(), []);
    };
    let mut one = closed(&world);
    one.hear(Heard::Opened(member(2, 1), false));
    failed(&one, "sds 2 device 2 incarnation 1 had to resume writes");
    one.hear(Heard::Opened(member(2, 1), true));
    failed(&one, "had to resume writes");

    let mut late = cutting(&world);
    late.hear(Heard::Prepared(SdsId(1)));
    late.hear(Heard::Late);
    failed(&late, "2 of 3 servers have not acknowledged the snapshot barrier, including server #2");
    let mut late = closed(&world);
    late.hear(Heard::Late);
    failed(&late, "sds 1 device 1 incarnation 1 has not confirmed that writes have resumed");
    let mut late = closed(&world);
    leads().into_iter().for_each(|lead| drop(late.hear(Heard::Opened(lead, true))));
    late.hear(Heard::Late);
    failed(&late, "has not confirmed that earlier writes are durable");
}

#[test]
fn a_group_that_nobody_serves_is_named() {
    let mut world = begun();
    (1..=2).for_each(|n| drop(world.ok(lost(n, n))));
    let mut cut = world.state.cut(CutId(1)).unwrap().clone();
    cut.void = None;
    let Some(Verdict::Failed(why)) = Cutting::begin(&cut, &world.state).verdict() else { panic!("it goes on") };
    assert!(why.contains(" is unavailable (no primary)") && why.contains("placement group 1."), "{why}");
}

/// Runs the leader's barrier scans and applies the resulting commands.
struct Leader {
    cuts: Cuts,
    since: Revision,
}

impl Leader {
    fn new(world: &World) -> Self {
        Self { cuts: Cuts::default(), since: world.state.revision().next() }
    }

    fn look(&mut self, world: &mut World, at: u64) -> (usize, Vec<Body>) {
        let todo = self.cuts.look(&world.state, self.since, LogTime(at));
        todo.commands.iter().for_each(|body| drop(world.ok(body.clone())));
        (todo.orders.len(), todo.commands)
    }
}

#[test]
fn a_failed_attempt_is_followed_by_others_with_longer_pauses_until_it_is_enough() {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    let mut leader = Leader::new(&world);
    world.ok(begin(&[("v", "a")]));
    let began = world.now;
    assert_eq!(leader.look(&mut world, began), (3, vec![]), "three servers are to prepare");
    assert_eq!(leader.look(&mut world, began + 1), (0, vec![]), "they are told once");
    let mut tries = Vec::new();
    for at in (began..).step_by(10) {
        let (_, commands) = leader.look(&mut world, at);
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
    assert_eq!(tries, [10_110, 20_330], "nobody answers for ten seconds, and then it rests for 100 and 200 ms");
    assert_eq!(world.state.all_cuts().len(), 0);
}

#[test]
fn a_void_attempt_rests_and_is_tried_again_and_a_good_one_ends() {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    let mut leader = Leader::new(&world);
    world.ok(begin(&[("v", "a")]));
    let at = world.now;
    leader.look(&mut world, at);
    world.ok(lost(3, 3));
    assert_eq!(leader.look(&mut world, at + 10), (0, vec![]));
    assert_eq!(leader.cuts.hear(ID, Heard::Prepared(SdsId(1))), [], "it is over");
    let (orders, commands) = leader.look(&mut world, at + 110);
    assert!(orders == 0 && matches!(&commands[..], [Body::RetryCut(_)]), "{commands:?}");
    let (orders, _) = leader.look(&mut world, at + 120);
    assert_eq!(orders, 2, "the third is lost");
    let id = AttemptId { attempt: 2, ..ID };
    for heard in [Heard::Prepared(SdsId(1)), Heard::Prepared(SdsId(2))] {
        assert_eq!(leader.cuts.hear(ID, heard), [], "to the attempt before");
        leader.cuts.hear(id, heard);
    }
    let leads = [member(1, 1), member(2, 1)];
    for heard in [Heard::Closed, |lead| Heard::Opened(lead, true), Heard::Settled] {
        leads.iter().for_each(|lead| drop(leader.cuts.hear(id, heard(*lead))));
    }
    let (_, commands) = leader.look(&mut world, at + 130);
    assert_eq!(commands, [Body::EndCut(proto::EndCut { cut_id: 1, attempt: 2 })]);
    assert!(world.state.volume_by_name("v@a").is_some());
}

#[test]
fn a_new_leader_begins_another_attempt_and_a_refusal_is_no_end() {
    let mut world = begun();
    let mut next = Leader::new(&world);
    let at = world.now;
    let (orders, commands) = next.look(&mut world, at);
    assert_eq!((orders, commands), (0, vec![Body::RetryCut(proto::RetryCut { cut_id: 1, attempt: 1 })]));
    assert_eq!(next.look(&mut world, at + 1).0, 3);
    let id = AttemptId { attempt: 2, ..ID };
    next.cuts.refused(ID, "of the attempt before".into(), LogTime(at + 2));
    next.cuts.refused(id, "there is no room for a layer".into(), LogTime(at + 2));
    assert_eq!(next.look(&mut world, at + 201), (0, vec![]));
    let (_, commands) = next.look(&mut world, at + 202);
    assert!(matches!(&commands[..], [Body::RetryCut(retry)] if retry.attempt == 2), "{commands:?}");
    next.look(&mut world, at + 203);
    next.cuts.refused(AttemptId { attempt: 3, ..ID }, "there is no room for a layer".into(), LogTime(at + 204));
    let (_, commands) = next.look(&mut world, at + 31_000);
    assert!(matches!(&commands[..], [Body::AbandonCut(abandon)] if abandon.why.contains("no room")), "{commands:?}");
}
