//! Tests of forced promotion (safety rule S12).

use pflex_proto::ids::{DeviceId, PgId, PgIndex, VolatilityId};

use crate::{
    command::{Answer, Body, ErrorCode, proto},
    state::{
        PgState,
        model::Severity,
        tests::{
            snapshot::{barrier::take_snapshots, lifecycle::clone},
            testing::world::{
                GIB, POOL, World, create_sdc, create_volume, lost, map, member, register_sdc, register_sds, returned,
            },
        },
    },
};

pub(crate) fn freeze(index: u32, device_id: u32) -> Body {
    Body::FreezePg(proto::FreezePg { pool: "p".into(), index, device_id })
}

pub(crate) fn unfreeze(index: u32) -> Body {
    Body::UnfreezePg(proto::UnfreezePg { pool: "p".into(), index })
}

pub(crate) fn promote(world: &World, index: u32, device_id: u32) -> Body {
    let freeze = world.state.pgs().freeze_of(PgId { pool: POOL, index: PgIndex(index) });
    let frozen_at = freeze.map_or(0, |freeze| freeze.at.get());
    Body::PromotePg(proto::PromotePg { pool: "p".into(), index, device_id, frozen_at, why_safe: "waited".into() })
}

/// Loses the last in-sync replica of a PG, and promotes the stale one.
pub(crate) fn lose_data(world: &mut World) {
    let pg = world.pg_between(1, 2);
    for body in [lost(2, 2), lost(1, 1), returned(2, 2, 1), freeze(pg, 2)] {
        world.ok(body);
    }
    world.ok(promote(world, pg, 2));
}

fn tokens() -> Body {
    Body::IssueTokens(proto::IssueTokens { sdc_id: 1, process_id: vec![1; 16], volume_ids: vec![1], plans: vec![] })
}

/// Returns a placement group whose in-sync replica on SDS 1 is down, while the replica on SDS 2 is alive but stale.
pub(crate) fn in_sync_replica_down() -> (World, u32) {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    world.ok(create_sdc("c"));
    world.ok(register_sdc("c", 1));
    world.ok(map("v", "c"));
    let pg = world.pg_between(1, 2);
    world.ok(lost(2, 2));
    world.ok(lost(1, 1));
    world.ok(returned(2, 2, 1));
    assert_eq!(world.pg(pg).config.in_sync, [member(1, 1)]);
    assert_eq!(world.state.pg_state(world.pg(pg)), PgState::Unavailable);
    (world, pg)
}

#[test]
fn a_stale_replica_is_promoted_only_after_a_freeze_and_the_loss_is_reported() {
    let (mut world, pg) = in_sync_replica_down();
    assert_eq!(world.refused(promote(&world, pg, 2)), ErrorCode::Precondition, "it is not frozen");
    world.ok(freeze(pg, 2));
    assert_eq!(world.pg(pg).config.primary, None);
    let Answer::TokensIssued(issued) = world.ok(tokens()) else { panic!() };
    assert!(issued.token_ids.is_empty() && issued.refused[0].why.contains("frozen"), "{issued:?}");
    assert!(world.findings().iter().any(|text| text.contains("frozen")));

    let epoch = world.pg(pg).config.epoch;
    world.ok(promote(&world, pg, 2));
    let config = &world.pg(pg).config;
    assert_eq!((config.primary, config.in_sync.clone()), (Some(DeviceId(2)), vec![member(2, 1)]));
    assert_eq!((config.epoch, config.volatility), (epoch.next(), VolatilityId(2)), "unflushed writes are lost (S14)");
    assert!(world.pg(pg).forced);
    let event = world.state.event(world.state.revision()).unwrap().clone();
    assert_eq!((event.severity, event.kind.as_str()), (Severity::Critical, "pg.promote"));
    assert!(event.what.contains("writes that only device 1 on server s1 had are lost"), "{}", event.what);
    let Answer::TokensIssued(issued) = world.ok(tokens()) else { panic!() };
    assert_eq!(issued.token_ids.len(), 1, "the pool is in use again");

    // The old replica returns and is stale, even though it is the same process.
    world.ok(returned(1, 1, 1));
    assert_eq!(world.pg(pg).config.in_sync, [member(2, 1)]);
    assert_eq!(world.pg(pg).config.primary, Some(DeviceId(2)));
    assert_eq!(world.state.joiners(world.pg(pg)).map(|d| d.id).collect::<Vec<_>>(), [DeviceId(1)]);
    let accepted = world.propose(
        2,
        2,
        proto::Proposal {
            pool_id: 1,
            index: pg,
            expected_epoch: world.pg(pg).config.epoch.get(),
            in_sync: vec![
                crate::state::tests::testing::world::member_message(2, 1),
                crate::state::tests::testing::world::member_message(1, 1),
            ],
            primary_device_id: 0,
            activate: false,
            lost_writes_device_id: 0,
            ..Default::default()
        },
    );
    assert!(accepted.accepted, "{}", accepted.why);
    assert!(!world.pg(pg).forced, "the promoted primary is serving");
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_promotion_names_the_volumes_and_stays_in_why_for_those_that_are_older() {
    let (mut world, pg) = in_sync_replica_down();
    let promoted_at = |world: &World, object: &str| {
        let words = format!("a forced promotion lost writes in pool p (PG 1.{pg})");
        world.why(object).remove(0).causes.into_iter().find(|cause| cause.what.starts_with(&words))?.revision
    };
    world.ok(create_volume("w", GIB));
    world.ok(freeze(pg, 2));
    assert_eq!(promoted_at(&world, "volume v"), None);
    world.ok(promote(&world, pg, 2));
    let revision = world.state.revision();
    let what = &world.state.event(revision).unwrap().what;
    assert!(what.contains("volumes of pool p (v, w) and their snapshots may have older data or zeros"), "{what}");

    world.ok(returned(1, 1, 1));
    world.ok(create_volume("later", GIB));
    let told = ["pool p", "volume v", "volume later"].map(|object| promoted_at(&world, object));
    assert_eq!(told, [Some(revision), Some(revision), None]);
}

#[test]
fn a_returning_in_sync_replica_cancels_the_promotion() {
    let (mut world, pg) = in_sync_replica_down();
    world.ok(freeze(pg, 2));
    let late = promote(&world, pg, 2);
    world.ok(returned(1, 1, 1));
    assert_eq!(world.pg(pg).config.primary, Some(DeviceId(1)), "the in-sync replica is back");
    assert_eq!(world.refused(late), ErrorCode::Precondition, "the promotion was cancelled");
    let Answer::TokensIssued(issued) = world.ok(tokens()) else { panic!() };
    assert_eq!(issued.token_ids.len(), 1);
}

#[test]
fn a_renewed_freeze_restarts_the_wait() {
    let (mut world, pg) = in_sync_replica_down();
    world.ok(freeze(pg, 2));
    let of_the_first = promote(&world, pg, 2);
    world.ok(freeze(pg, 2));
    assert_eq!(promote(&world, pg, 2), of_the_first, "a repeated freeze changes nothing");
    world.ok(unfreeze(pg));
    let Answer::TokensIssued(issued) = world.ok(tokens()) else { panic!() };
    assert_eq!(issued.token_ids.len(), 1, "tokens are issued again");
    assert_eq!(world.refused(unfreeze(pg)), ErrorCode::Precondition);
    world.ok(freeze(pg, 2));
    assert_eq!(
        world.refused(of_the_first),
        ErrorCode::Precondition,
        "tokens were issued since the freeze it waited for"
    );
}

#[test]
fn unnecessary_or_impossible_promotions_are_rejected() {
    let (mut world, pg) = in_sync_replica_down();
    assert_eq!(world.refused(freeze(pg, 3)), ErrorCode::Precondition, "device 3 has no replica");
    assert_eq!(world.refused(freeze(pg, 1)), ErrorCode::Precondition, "not in service");
    assert_eq!(world.refused(freeze(999, 2)), ErrorCode::NotFound);
    let healthy = world.state.all_pgs().find(|pg| pg.config.primary.is_some()).unwrap();
    let index = healthy.id.index.get();
    let device = healthy.replicas[0].get();
    assert_eq!(world.refused(freeze(index, device)), ErrorCode::Precondition, "the PG needs no promotion");
    world.ok(freeze(pg, 2));
    assert!(!world.state.pgs().old_replicas_are_dead(world.pg(pg)), "the old process may still be running");
}

#[test]
fn an_emptied_device_proves_that_its_old_replica_is_dead() {
    let (mut world, pg) = in_sync_replica_down();
    let Body::RegisterComponent(mut emptied) = register_sds(1, 11, 2) else { unreachable!() };
    emptied.devices[0].empty = true;
    world.ok(Body::RegisterComponent(emptied));
    assert_eq!(world.state.pg_state(world.pg(pg)), PgState::Unavailable);
    assert!(world.state.pgs().old_replicas_are_dead(world.pg(pg)));
    world.ok(freeze(pg, 2));
    world.ok(promote(&world, pg, 2));
    assert_eq!(world.pg(pg).config.in_sync, [member(2, 1)]);
}

#[test]
fn a_promotion_is_a_finding_until_it_is_acknowledged() {
    let is_reported = |world: &World| world.findings().iter().any(|text| text.contains("may be missing from v"));
    let acknowledge = |revision| Body::AcknowledgeLosses(proto::AcknowledgeLosses { revision });
    for is_tracked in [false, true] {
        let (mut world, pg) = in_sync_replica_down();
        if is_tracked {
            world.ok(Body::TrackLosses(proto::TrackLosses {}));
        }
        world.ok(freeze(pg, 2));
        let before = world.revision;
        world.ok(promote(&world, pg, 2));
        world.ok(returned(1, 1, 1));
        assert_eq!(is_reported(&world), is_tracked, "an MDM of release 0.5.0 would have other rows");
        world.ok(acknowledge(before));
        assert_eq!(is_reported(&world), is_tracked, "the administrator has not seen this loss");
        assert!(world.reloaded() == world.state);
        world.ok(acknowledge(world.revision));
        assert!(!is_reported(&world) && world.reloaded() == world.state);
    }
}

#[test]
fn a_clone_inherits_the_loss_of_its_origin_but_a_new_volume_does_not() {
    let (mut world, pg) = in_sync_replica_down();
    world.ok(Body::TrackLosses(proto::TrackLosses {}));
    world.ok(freeze(pg, 2));
    world.ok(promote(&world, pg, 2));
    world.ok(returned(1, 1, 1));
    take_snapshots(&mut world, &[("v", "later")]);
    world.ok(clone("v@later", "copy"));
    world.ok(create_volume("new", GIB));
    let ids = ["v", "copy"].map(|name| world.state.volume_by_name(name).unwrap().id.get());
    assert_eq!(world.state.health().data_losses()[0].volume_ids, ids);
}
