//! Pending revocations (safety rule S20).

use pflex_proto::ids::{SdsId, VolumeId};

use crate::{
    command::{Body, ErrorCode, proto},
    state::{
        limits::REVOKED_WITHIN_MS,
        tests::{
            recovery::restored,
            testing::world::{GIB, World, create_sdc, create_volume, lost, map, unmap},
        },
    },
};

const VOLUME: VolumeId = VolumeId(1);

fn unmapped(has_adopted: bool) -> World {
    let mut world = World::with_sds(2);
    let adopt = has_adopted.then_some(Body::AdoptFormat(proto::AdoptFormat {}));
    for body in adopt.into_iter().chain([
        create_volume("v", GIB),
        create_sdc("a"),
        create_sdc("b"),
        map("v", "a"),
        unmap("v", "a"),
    ]) {
        world.ok(body);
    }
    world
}

fn exclusive(client: &str) -> Body {
    let volume = "v".into();
    let sdc = client.into();
    let access = proto::Access::ReadWrite.into();
    Body::MapVolumeIf(proto::MapVolumeIf { volume, sdc, access, exclusive: true, ..Default::default() })
}

fn end(confirmed_revision: u64) -> Body {
    Body::EndRevocations(proto::EndRevocations { volume_ids: vec![VOLUME.get()], confirmed_revision })
}

#[test]
fn another_client_waits_until_the_newest_revocation_is_confirmed() {
    let mut world = unmapped(true);
    let first = world.state.revision().get();
    world.ok(exclusive("a"));
    world.ok(unmap("v", "a"));
    world.ok(end(first));
    world.state = world.reloaded();
    assert_eq!(world.refused(exclusive("b")), ErrorCode::InUse);
    world.ok(end(world.state.revision().get()));
    world.ok(exclusive("b"));
}

#[test]
fn a_jump_of_log_time_does_not_end_a_revocation() {
    let mut world = unmapped(true);
    world.now += 2 * REVOKED_WITHIN_MS;
    world.ok(end(0));
    assert_eq!(world.refused(exclusive("b")), ErrorCode::InUse);
}

#[test]
fn nothing_is_recorded_while_an_older_mdm_may_apply_the_same_log() {
    let mut world = unmapped(false);
    assert_eq!(world.state.volumes().revocations_of(VOLUME), []);
    world.ok(exclusive("b"));
}

#[test]
fn a_server_is_replaced_only_without_in_sync_and_fallback_replicas() {
    let mut world = World { manual_activation: true, ..unmapped(true) };
    world.ok(lost(2, 2));
    assert_eq!(world.state.volumes().replaced_servers(), [].into(), "it is still a fallback");
    world.activate_all();
    assert_eq!(world.state.volumes().replaced_servers(), [SdsId(2)].into());
    assert_eq!(restored(&world.state.dump()).state.volumes().replaced_servers(), [].into());
    world.ok(lost(1, 1));
    assert_eq!(world.state.volumes().replaced_servers(), [SdsId(2)].into(), "the last one stays in sync");
}
