//! The step to content checks: when it is possible, whom it refuses, and that nothing undoes it.

use pflex_proto::ids::Revision;

use crate::{
    command::{Body, CONTENT_CHECKS_VERSION, ErrorCode, proto},
    messages::{full_map, update},
    state::tests::{
        recovery::{
            catalogs::{returns, without_backup},
            restored,
        },
        testing::world::{GIB, World, create_sds, create_volume, register_sds},
    },
};

pub(crate) fn begin() -> Body {
    Body::BeginContentChecks(proto::BeginContentChecks {})
}

fn starts(sds: u8, incarnation: u8, release: &str) -> Body {
    let Body::RegisterComponent(register) = register_sds(sds, 10 * incarnation + sds, incarnation.into()) else {
        unreachable!()
    };
    Body::RegisterComponent(proto::RegisterComponent { version: release.into(), ..register })
}

#[test]
fn they_begin_after_the_last_server_is_upgraded_and_then_refuse_older_ones() {
    let mut world = World::with_sds(2);
    world.ok(create_sds("never-started"));
    world.ok(starts(2, 2, "0.6.0"));
    assert_eq!(world.refused(begin()), ErrorCode::Precondition);
    assert!(!full_map(&world.state, Revision(1)).content_checks);

    world.ok(starts(2, 3, "0.7.0"));
    world.ok(begin());
    assert!(update(Revision(1), &world.last.as_ref().unwrap().events).content_checks_began);
    assert!(full_map(&world.reloaded(), Revision(1)).content_checks);
    let refusal = world.apply(starts(2, 4, "0.6.0"));
    assert!(refusal.error().unwrap().what.contains("run 0.7.0 or later"), "{refusal:?}");
    world.ok(starts(2, 4, "0.8.0"));
}

#[test]
fn a_restore_from_an_earlier_backup_or_from_none_gets_them_from_a_catalog() {
    let mut lost = World::with_sds(2);
    lost.ok(create_volume("db", GIB));
    let backup = lost.state.dump();
    lost.ok(begin());
    for mut world in [restored(&backup), without_backup(&lost)] {
        assert!(!world.state.has_content_checks());
        returns(&mut world, [1], &lost.state);
        assert!(world.state.has_content_checks());
        assert_eq!(world.state.position().command_version_used, CONTENT_CHECKS_VERSION);
    }
    assert!(restored(&lost.state.dump()).state.has_content_checks());
}
