//! Tests of complete holders: proposals, failures, resets, maintenance and forced promotion.

use pflex_proto::ids::{LogTime, PgId, PgIndex, SdsId};

use super::{assert_found, complete, current, id, join, listed, message, one_pg, propose, resume, seal_without, stop};
use crate::{
    command::{Body, ErrorCode, proto},
    state::{
        MapChange, PgState, State,
        model::Pg,
        tests::{
            pg::{
                forced_promotion::{freeze, promote},
                min_in_sync::set_minimum,
            },
            snapshot::lifecycle::refused,
            testing::world::{POOL, World, register_sds},
            topology::{
                device_reset::{ask, start_without},
                maintenance::{enter, exit},
            },
        },
    },
};

fn standing(world: &World) -> (PgState, Option<usize>) {
    (world.state.pg_state(world.pg(0)), world.state.erasure().failures_survived(world.pg(0)))
}

fn restart_empty(n: u8, process: u8, incarnation: u64) -> Body {
    let Body::RegisterComponent(mut register) = register_sds(n, process, incarnation) else { unreachable!() };
    register.devices[0].empty = true;
    Body::RegisterComponent(register)
}

#[test]
fn a_holder_that_is_down_stays_complete_until_its_primary_seals_without_it() {
    let (mut world, devices) = one_pg((4, 2), 6);
    let before = world.pg(0).clone();
    stop(&mut world, &devices[5..]);
    assert_eq!((world.pg(0), standing(&world)), (&before, (PgState::Degraded, Some(1))));
    assert_found(&world, "1 of 1 placement groups are degraded, and all survive another failure");
    world.ok(register_sds(devices[5], 50, 2));
    assert_eq!((world.pg(0), standing(&world)), (&before, (PgState::Active, Some(2))));

    seal_without(&mut world, devices[5]);
    assert_eq!(world.pg(0).config.epoch, before.config.epoch.next());
    assert!(world.last.as_ref().unwrap().events.iter().any(|event| matches!(event.change, MapChange::Pg(_))));
    assert!(world.state.event(world.last_revision).unwrap().what.contains("are incomplete"));
    assert!(world.state.rebuild().open_rebuild(POOL).is_some() && world.reloaded() == world.state);
    let why = world.why("pg 1.0").remove(0);
    let told = format!("its holder of position 5 on device {} is incomplete;", devices[5]);
    assert!(why.causes.iter().any(|cause| cause.what.starts_with(&told)), "{why:?}");

    complete(&mut world, devices[5]).unwrap();
    assert_eq!(world.pg(0).config.epoch, before.config.epoch.next().next());
    assert_eq!((standing(&world), world.state.rebuild().open_rebuild(POOL)), ((PgState::Active, Some(2)), None));
}

#[test]
fn failures_are_counted_down_to_k_holders() {
    let (mut world, devices) = one_pg((4, 2), 6);
    stop(&mut world, &devices[4..]);
    assert_eq!(standing(&world), (PgState::Degraded, Some(0)));
    assert_found(&world, "some survive no further failure");
    stop(&mut world, &devices[3..4]);
    assert_eq!(standing(&world), (PgState::Unavailable, None));
    assert_found(&world, "or fewer than 4 holders of shards");

    // Replicas that are out of sync count too, although all shards are there.
    resume(&mut world, &devices[3..]);
    stop(&mut world, &devices[1..3]);
    resume(&mut world, &devices[1..3]);
    assert_eq!(
        (world.state.erasure().complete_positions(world.pg(0)), standing(&world)),
        (6, (PgState::Degraded, Some(0)))
    );
}

#[test]
fn a_proposal_about_holders_is_checked() {
    let (mut world, devices) = one_pg((4, 2), 7);
    let holder = devices[4];
    let outsider = devices[6];
    seal_without(&mut world, holder);
    let audited = message(current(&world.state, id(holder)));
    let before = world.pg(0).clone();
    let rejects = |result: Result<(), String>, words: &str| assert!(result.unwrap_err().contains(words), "{words}");
    rejects(join(&mut world, holder), "is not assigned a replica");
    rejects(complete(&mut world, outsider), "not one of its holders");
    rejects(propose(&mut world, |it| it.incomplete_device_ids = vec![outsider.into()]), "not one of its holders");
    rejects(
        propose(&mut world, |it| (it.activate, it.incomplete_device_ids) = (true, vec![holder.into()])),
        "activation",
    );
    rejects(propose(&mut world, |it| (it.expected_epoch, it.complete_holders) = (1, vec![audited])), "has changed");
    let both = |it: &mut proto::Proposal| {
        (it.complete_holders, it.incomplete_device_ids) = (vec![audited], vec![holder.into()])
    };
    rejects(propose(&mut world, both), "both complete and incomplete");
    stop(&mut world, &[holder]);
    rejects(complete(&mut world, holder), "is down");
    world.ok(register_sds(holder, 50, 2));
    rejects(propose(&mut world, |it| it.complete_holders = vec![audited]), "current incarnation");
    assert_eq!(world.pg(0), &before);

    world.manual_activation = true;
    stop(&mut world, &devices[1..2]);
    rejects(complete(&mut world, holder), "not activated");
    rejects(propose(&mut World::with_sds(2), |it| it.incomplete_device_ids = vec![1]), "not erasure-coded");
}

#[test]
fn a_holder_that_returns_empty_or_with_older_files_is_incomplete() {
    let (mut world, devices) = one_pg((4, 2), 6);
    world.ok(restart_empty(devices[5], 50, 2));
    assert!(!world.pg(0).is_complete_holder(id(devices[5])));
    complete(&mut world, devices[5]).unwrap();
    world.ok(restart_empty(devices[5], 50, 2));
    assert!(world.pg(0).is_complete_holder(id(devices[5])), "a repeated registration loses nothing");

    stop(&mut world, &devices[3..5]);
    world.ok(start_without(devices[5], 51));
    assert!(!ask(&mut world, devices[5], 51).0);
    world.ok(Body::ResetDevice(proto::ResetDevice { device_id: devices[5].into(), as_it_is: true }));
    world.ok(register_sds(devices[5], 51, 3));
    assert!(!world.pg(0).is_complete_holder(id(devices[5])));
}

#[test]
fn a_refused_holder_is_reinitialised_only_beside_k_complete_ones_or_by_the_operator() {
    for is_by_operator in [false, true] {
        let (mut world, devices) = one_pg((4, 1), 5);
        stop(&mut world, &devices[3..4]);
        world.ok(start_without(devices[4], 50));
        let (is_allowed, why_not) = ask(&mut world, devices[4], 50);
        assert!(!is_allowed && why_not.contains("complete holders serve placement groups 1.0"), "{why_not}");
        assert!(world.pg(0).is_complete_holder(id(devices[4])));
        if is_by_operator {
            world.ok(Body::ResetDevice(proto::ResetDevice { device_id: devices[4].into(), as_it_is: false }));
            assert!(world.state.event(world.last_revision).unwrap().what.contains("needed its replica or its shards"));
        } else {
            resume(&mut world, &devices[3..4]);
        }
        assert!(ask(&mut world, devices[4], 50).0);
        assert!(!world.pg(0).is_complete_holder(id(devices[4])));
    }
}

#[test]
fn maintenance_leaves_enough_complete_holders_to_seal() {
    let (mut world, devices) = one_pg((4, 2), 7);
    let name = |position: usize| format!("s{}", devices[position]);
    world.ok(enter(&name(5)));
    refused(&mut world, enter(&name(4)), ErrorCode::Precondition, "would have 4 complete holders");
    world.ok(enter(&name(6)));
    world.ok(exit(&name(5)));
    seal_without(&mut world, devices[3]);
    refused(&mut world, enter(&name(4)), ErrorCode::Precondition, "and needs 5");
    world.ok(set_minimum(1));
    world.ok(enter(&name(4)));
}

#[test]
fn a_flapping_holder_is_readmitted_at_once_when_stripes_need_it() {
    let (mut world, devices) = one_pg((4, 1), 5);
    let flapping = devices[4];
    let is_delayed =
        |world: &World| world.state.health().sds_readmission_time(SdsId(flapping.into()), LogTime(world.now)).is_some();
    stop(&mut world, &[flapping]);
    for _ in 0..10 {
        if !is_delayed(&world) {
            resume(&mut world, &[flapping]);
            stop(&mut world, &[flapping]);
        }
    }
    assert!(is_delayed(&world));
    stop(&mut world, &devices[3..4]);
    assert!(!is_delayed(&world));
}

#[test]
fn only_a_replica_can_be_promoted_and_the_holders_stay() {
    let (mut world, devices) = one_pg((2, 1), 3);
    stop(&mut world, &[devices[1], devices[0]]);
    resume(&mut world, &devices[1..2]);
    let replicas = format!("its replicas are on devices {}, {}", devices[0], devices[1]);
    refused(&mut world, freeze(0, devices[2].into()), ErrorCode::Precondition, &replicas);
    world.ok(freeze(0, devices[1].into()));
    world.ok(promote(&world, 0, devices[1].into()));
    assert_eq!((world.pg(0).config.primary, listed(&world)), (Some(id(devices[1])), devices));
    assert_eq!(standing(&world), (PgState::Degraded, Some(0)));
}

#[test]
fn the_invariants_find_bad_holders() {
    let (mut world, devices) = one_pg((4, 2), 7);
    seal_without(&mut world, devices[5]);
    let found = |plant: &dyn Fn(&mut Pg), check: fn(&State) -> Result<(), String>, words: &str| {
        let mut state = world.state.clone();
        state.pgs.update(PgId { pool: POOL, index: PgIndex(0) }, |pg| {
            pg.config.epoch = pg.config.epoch.next();
            plant(pg);
        });
        state.refresh_totals();
        let verdict = check(&state);
        assert!(verdict.as_ref().is_err_and(|why| why.contains(words)), "planted {words:?}, found {verdict:?}");
    };
    let holder = current(&world.state, id(devices[3]));
    let outsider = id(devices[6]);
    found(
        &|pg| pg.config.in_sync[2] = holder,
        |state| state.invariants().check(),
        "in sync but not assigned a replica",
    );
    found(&|pg| pg.replicas[4] = outsider, |state| state.invariants().check(), "is complete but has no position");
    found(&|pg| pg.coding = None, |state| state.invariants().check(), "another scheme than its pool");
    found(&|pg| pg.replicas.swap(3, 4), |state| state.invariants().check_step(), "changed its position");
    let unaudited = |pg: &mut Pg| {
        pg.replicas[5] = outsider;
        pg.set_complete_holders(pg.replicas.iter().copied().collect());
    };
    found(&unaudited, |state| state.invariants().check_step(), "became complete without an audit");

    let mut state = world.state.clone();
    let since = state.rebuild().open_rebuild(POOL).unwrap().opened;
    state.sds.update(holder.sds, |sds| sds.maintenance = Some(since));
    assert!(state.invariants().check_step().is_err_and(|why| why.contains("cannot seal")));
}
