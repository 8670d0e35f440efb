//! Servers and clients that return after the recovery with writes of their own (safety rule S39).

use pflex_proto::ids::DeviceId;

use super::{begun, comes_back, end, report};
use crate::{
    command::{Body, proto},
    health::Code,
    state::{
        State,
        model::LossCause,
        tests::testing::world::{
            GIB, World, create_sdc, create_sds, create_volume, lost, map, register_sdc, register_sds,
        },
    },
};

/// Returns a cluster of three servers, and the one restored from it. Volume `v` is mapped to client `c`.
fn halves() -> (World, World) {
    let mut old = World::with_sds(3);
    for command in
        [create_volume("v", GIB), create_volume("w", GIB), create_sdc("c"), register_sdc("c", 1), map("v", "c")]
    {
        old.ok(command);
    }
    let backup = old.state.dump().into_iter().filter(|row| crate::backup::is_backed_up(row.0));
    let restored = State::restored(backup, 1_800_000_000, [1; 32]).unwrap();
    (old, begun(&restored.with_former_mdms(["10.0.0.1:8001".to_owned()])))
}

fn returns_late(real: &mut World, old: &World, n: u8, followed_former_mdms: bool) {
    let Body::ReportGroups(groups) = report(real, &old.state, n, 20 + n, 2) else { unreachable!() };
    real.ok(Body::ReportGroups(proto::ReportGroups { followed_former_mdms, ..groups }));
    real.ok(register_sds(n, 20 + n, 2));
    assert!(real.reloaded() == real.state);
}

fn causes(world: &World) -> Vec<LossCause> {
    world.state.health().data_losses().iter().map(|loss| loss.cause()).collect()
}

#[test]
fn a_late_server_is_a_loss_only_if_it_served_alone() {
    for (served_alone, followed, expected) in [
        (false, false, None),
        (false, true, None),
        (true, false, Some(LossCause::LateServer)),
        (true, true, Some(LossCause::AbandonedServer)),
    ] {
        let (mut old, mut real) = halves();
        [1, 2].into_iter().for_each(|n| comes_back(&mut real, &old.state, n));
        real.ok(end(&["s3"]));
        if served_alone {
            old.ok(lost(1, 1));
        }
        returns_late(&mut real, &old, 3, followed);
        assert_eq!(causes(&real), Vec::from_iter(expected), "alone: {served_alone}, followed: {followed}");
        assert!(real.state.all_pgs().all(|pg| pg.config.member(DeviceId(3)).is_none()), "its replicas are stale");
    }
}

#[test]
fn the_last_replica_of_a_pg_does_not_bring_abandoned_writes_into_a_pool_that_has_served() {
    for followed in [false, true] {
        let (mut old, mut real) = halves();
        // One PG is in sync only on server 3, and server 1 knows that.
        let pg = old.pg_between(3, 1);
        old.ok(lost(1, 1));
        [1, 2].into_iter().for_each(|n| comes_back(&mut real, &old.state, n));
        real.ok(end(&["s3"]));
        real.ok(end(&["s3"]));
        assert!(real.pg(pg).config.primary.is_none() && real.state.all_pgs().any(|pg| pg.config.primary.is_some()));
        returns_late(&mut real, &old, 3, followed);
        assert_eq!(real.pg(pg).config.primary, (!followed).then_some(DeviceId(3)));
        assert_eq!(causes(&real), Vec::from_iter(followed.then_some(LossCause::AbandonedServer)));
    }
}

#[test]
fn an_abandoned_client_loses_its_approval_once_the_recovery_has_ended() {
    let (old, mut real) = halves();
    let Body::RegisterComponent(register) = register_sdc("c", 2) else { unreachable!() };
    let register = Body::RegisterComponent(proto::RegisterComponent { followed_former_mdms: true, ..register });
    let is_approved = |world: &World| world.state.sdc_by_name("c").unwrap().approved;
    real.ok(register.clone());
    assert!(is_approved(&real), "its servers can still report");
    (1..=3).for_each(|n| comes_back(&mut real, &old.state, n));
    real.ok(end(&[]));
    real.ok(register);
    assert!(!is_approved(&real));
    let findings = real.assess(&Default::default());
    let loss = findings.iter().find(|finding| finding.code == Code::DataLost).unwrap();
    assert_eq!(loss.related, [crate::health::Noun::Volume.named("v")], "{}", loss.cause);
}

#[test]
fn a_trial_restore_stops_no_mdm() {
    let (old, mut real) = halves();
    real.ok(create_sds("new"));
    assert_eq!(real.state.former_mdms_to_stop(), [""; 0]);
    comes_back(&mut real, &old.state, 1);
    assert_eq!(real.state.former_mdms_to_stop(), ["10.0.0.1:8001"]);
}
