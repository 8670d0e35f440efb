//! Tests of the terms of the grace (safety rule S41).

use crate::{
    command::{Body, proto},
    state::{State, limits::MAX_GRACE_TERMS, tests::testing::world::World},
};

fn update(world: &mut World, length_s: u64, retired_revisions: Vec<u64>) -> Vec<u32> {
    let entry = proto::Setting { key: "grace.length_s".into(), value: length_s, to_default: false };
    world.ok(Body::ChangeSettings(proto::ChangeSettings { entries: vec![entry] }));
    world.ok(Body::UpdateGrace(proto::UpdateGrace { retired_revisions }));
    world.state.auth().grace_terms().iter().map(|terms| terms.length_s).collect()
}

#[test]
fn former_terms_stay_until_they_are_retired_and_their_number_is_bounded() {
    let mut world = World::with_sds(2);
    assert!(!world.state.auth().needs_grace_terms());
    assert_eq!(update(&mut world, 1, vec![]), [1]);
    assert_eq!(world.state.auth().grace_terms()[0].witness_ids, [1, 2]);
    assert_eq!(update(&mut world, 1, vec![]), [1]);
    assert_eq!(update(&mut world, 0, vec![]), [1, 0]);
    let all = |world: &World| world.state.auth().grace_terms().iter().map(|terms| terms.revision).collect();
    let revisions = all(&world);
    assert_eq!(update(&mut world, 0, revisions), [0], "the terms in force cannot be retired");

    let lengths = (1..20).map(|length_s| update(&mut world, length_s, vec![])).last().unwrap();
    assert_eq!(lengths.len(), MAX_GRACE_TERMS);
    let revisions = all(&world);
    assert_eq!(update(&mut world, 19, revisions), [7]);
    assert_eq!(update(&mut world, 19, vec![]), [7, 19]);
}

#[test]
fn a_restored_cluster_has_no_terms_during_its_recovery() {
    let mut world = World::with_sds(2);
    update(&mut world, 60, vec![]);
    let backup = world.state.dump().into_iter().filter(|row| crate::backup::is_backed_up(row.0));
    let restored = State::restored(backup, 1_000, [1; 32]).unwrap().state;
    assert!(restored.auth().grace_terms().is_empty() && !restored.auth().needs_grace_terms());
}
