//! Tests of `pflex why`: each state is explained, with the command that caused it.

use super::testing::world::{
    GIB, World, create_sdc, create_sds, create_volume, delete, lost, map, register_sdc, returned,
};
use crate::{
    command::{Body, proto},
    health::{self, Code},
    quorum::{MemberState, Quorum},
    state::Explanation,
};

fn explain(world: &World, words: &str) -> Explanation {
    let mut found = world.why(words);
    assert_eq!(found.len(), 1, "{words}: {found:?}");
    found.remove(0)
}

#[track_caller]
fn cause_revision(explanation: &Explanation, words: &str) -> u64 {
    let cause = explanation.causes.iter().find(|cause| cause.what.contains(words));
    let cause = cause.unwrap_or_else(|| panic!("no cause contains {words:?}: {explanation:#?}"));
    cause.revision.map_or(0, |revision| revision.get())
}

#[test]
fn a_down_server_explains_its_devices_pgs_pools_volumes_and_the_cluster() {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));

    assert_eq!(explain(&world, "pool p").state.as_str(), "ok");

    world.ok(lost(1, 1));
    let down_revision = world.last_revision.get();
    let sds = explain(&world, "sds s1");
    assert_eq!((sds.state.as_str(), cause_revision(&sds, "down")), ("lost", down_revision));
    assert_eq!(cause_revision(&explain(&world, "device 1"), "is down"), down_revision);
    let degraded = world.state.all_pgs().find(|pg| pg.config.in_sync.len() == 1).expect("some PGs lost a replica").id;
    let pg = explain(&world, &format!("pg {degraded}"));
    assert_eq!((pg.state.as_str(), cause_revision(&pg, "server s1")), ("degraded", down_revision));
    cause_revision(&pg, "out of sync: it lacks writes");
    for words in ["pool p", "volume v"] {
        assert_eq!(explain(&world, words).state.as_str(), "degraded", "{words}");
    }
    assert_eq!(cause_revision(&explain(&world, "volume v"), "last changed at revision"), down_revision);

    world.ok(lost(2, 2));
    assert_eq!(explain(&world, "v").state.as_str(), "unavailable", "a bare name is enough");
    cause_revision(&explain(&world, "pool p"), "no in-sync replica is in service");
    world.ok(returned(2, 2, 1));
    assert_eq!(explain(&world, "v").state.as_str(), "degraded");
}

#[test]
fn unregistered_unplaced_and_unmapped_objects_say_what_is_missing() {
    let mut world = World::with_sds(1);
    cause_revision(&explain(&world, "pool p"), "on 2 servers or fault sets for 2 copies, and has them on 1");
    world.ok(create_sds("s9"));
    assert_eq!(explain(&world, "s9").state.as_str(), "never seen");
    world.ok(create_sdc("c"));
    assert_eq!(explain(&world, "sdc c").state.as_str(), "never seen");
    assert!(world.why("volume nothing").is_empty() && world.why("").is_empty());
    assert!(world.why("pg 1").is_empty() && world.why("pg 9999999999.1").is_empty());

    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    cause_revision(&explain(&world, "volume v"), "not mapped to any client");
    world.ok(create_sdc("v"));
    world.ok(register_sdc("v", 1));
    world.ok(map("v", "v"));
    cause_revision(&explain(&world, "volume v"), "mapped to v");
    assert_eq!(world.why("v").len(), 2, "a volume and an SDC may share a name");

    assert!(!format!("{:?}", world.why("volume v")).contains("it is limited"));
    let limit =
        proto::LimitMapping { volume: "v".into(), sdc: "v".into(), iops_limit: Some(50), bandwidth_limit: None };
    world.ok(Body::LimitMapping(limit));
    cause_revision(&explain(&world, "volume v"), "it is limited to 50 IOPS on v");
}

#[test]
fn a_deletion_is_found_until_the_name_is_taken_again() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    world.ok(delete(proto::Object::Volume, "v"));
    let deletion = |world: &World, words: &str| {
        world.state.causes().deletion_of(words).map(|(object, event)| (object, event.revision))
    };
    for words in ["v", "volume v"] {
        assert_eq!(deletion(&world, words), Some(("volume v".to_owned(), world.last_revision)), "{words}");
    }
    assert_eq!([deletion(&world, "pool v"), deletion(&world, "w")], [None, None]);
    world.ok(create_volume("v", GIB));
    assert_eq!(deletion(&world, "v"), None);
}

#[test]
fn a_node_has_the_findings_of_its_own_daemons() {
    let mut world = World::with_sds(3);
    world.ok(lost(1, 1));
    let judged = |words: &str| {
        let quorum = Quorum::sample(&[MemberState::Up; 3], &[]);
        let mut findings = world.assess(&Default::default());
        let mut explanation = world.state.causes().why_nodes(words, &quorum, &mut findings).pop()?;
        let own = health::judge(&mut explanation, &findings, &world.state);
        Some((explanation.state.as_str(), own.iter().any(|finding| finding.code == Code::ServerDown)))
    };
    assert_eq!(judged("node s1"), Some(("degraded", true)), "its MDM is still active");
    assert_eq!(judged("node s2"), Some(("ACTIVE", false)));
    assert_eq!(judged("10.0.0.2"), judged("node s2"));
    assert_eq!([judged("node s9"), judged("volume s2"), judged("")], [None; 3]);
}

#[test]
fn a_volume_has_the_findings_of_its_pool_once_and_no_others() {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    world.ok(lost(1, 1));
    let told = |words| {
        let causes = explain(&world, words).causes;
        ["are degraded", "sds s1: down"].map(|text| causes.iter().filter(|it| it.what.contains(text)).count())
    };
    assert_eq!([told("pool p"), told("volume v"), told("sds s2")], [[1, 0], [1, 0], [0, 0]]);
}

#[test]
fn failures_are_counted_over_a_minute_an_hour_and_a_day() {
    let mut world = World::with_sds(2);
    for _ in 0..3 {
        world.ok(lost(1, 1));
        world.ok(returned(1, 1, 1));
        world.now += 50_000;
    }
    assert_eq!(world.state.causes().sds_failure_counts(1.into()), [2, 3, 3]);
    assert_eq!(world.state.causes().sds_failure_counts(2.into()), [0; 3]);
}
