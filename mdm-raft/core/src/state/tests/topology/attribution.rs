//! Which findings maintenance explains, and which belong to one node's failure. Node N has server `sN` and MDM N.

use std::time::Duration;

use crate::{
    command::{Body, proto},
    health::{self, Code, Finding, Noun, Severity},
    quorum::{
        MemberState::{self, Unreachable, Up},
        Quorum,
    },
    state::tests::testing::world::{GIB, World, create_volume, lost, register_sds},
};

fn world() -> World {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    world
}

fn stop_in_turn(world: &mut World, number: u8) {
    world.ok(Body::EnterMaintenance(proto::EnterMaintenance { name: format!("s{number}"), ..Default::default() }));
    world.ok(lost(number, number));
}

/// Returns the findings above a notice.
fn faults(world: &World, voters: &[MemberState]) -> Vec<Finding> {
    let mut quorum = Quorum::sample(voters, &[]);
    quorum.members.iter_mut().for_each(|member| world.state.nodes().locate(member));
    let mut found = health::assess(health::Observations {
        state: &world.state,
        now: world.state.log_time(),
        quorum: &quorum,
        devices: &Default::default(),
        unreadable_chunks: Default::default(),
        unreadable_examples: Vec::new(),
        reported: Vec::new(),
    });
    found.retain(|finding| finding.severity > Severity::Info);
    found
}

fn codes(found: &[Finding], is_planned: bool) -> Vec<Code> {
    found.iter().filter(|finding| finding.is_planned == is_planned).map(|finding| finding.code).collect()
}

#[test]
fn a_turn_stays_a_warning_that_names_its_node_until_the_replicas_are_in_sync() {
    let mut world = world();
    stop_in_turn(&mut world, 2);
    let found = faults(&world, &[Up, Unreachable, Up]);
    assert_eq!(codes(&found, true), [Code::MdmDown, Code::QuorumAtRisk, Code::PgsLastReplica]);
    assert!(found.iter().all(|it| it.cause.ends_with("during the maintenance of s2")), "{found:?}");
    world.ok(register_sds(2, 12, 2));
    let found = faults(&world, &[Up; 3]);
    assert_eq!((codes(&found, true), codes(&found, false)), (vec![Code::PgsLastReplica], Vec::new()));
}

#[test]
fn a_failure_during_a_turn_is_not_planned() {
    let mut world = world();
    stop_in_turn(&mut world, 2);
    let found = faults(&world, &[Up, Unreachable, Up, Unreachable, Up]);
    assert_eq!(codes(&found, false), [Code::MdmDown, Code::QuorumAtRisk]);
    world.ok(lost(3, 3));
    let found = faults(&world, &[Up; 3]);
    assert!(codes(&found, true).is_empty() && codes(&found, false).contains(&Code::ServerDown), "{found:?}");
}

#[test]
fn the_findings_of_a_dead_node_are_part_of_its_servers_and_those_of_two_are_not() {
    let mut world = world();
    world.ok(lost(2, 2));
    let found = faults(&world, &[Up, Unreachable, Up]);
    assert_eq!(codes(&found, false), [Code::MdmDown, Code::QuorumAtRisk, Code::ServerDown, Code::PgsLastReplica]);
    assert!(found.iter().all(|it| it.part_of == Some(Noun::Sds.named("s2"))), "{found:?}");
    let is_settling = |seconds| found[0].clone().with_age(Duration::from_secs(seconds)).into_message(0).settling;
    assert!(is_settling(1) && !is_settling(60));
    world.ok(lost(3, 3));
    let found = faults(&world, &[Up; 3]);
    let of_pool: Vec<_> = found.iter().filter(|it| it.object.noun == Noun::Pool).collect();
    assert!(!of_pool.is_empty() && of_pool.iter().all(|it| it.part_of.is_none()), "{found:?}");
}
