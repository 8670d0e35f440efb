//! Tests of the findings about coded pools, and of `pflex why`.

use pflex_proto::pb::UnreadableChunk;

use super::{
    assert_found, coded, codes, fill_all,
    moves::{HOUR_MS, replace_lost},
    one_pg, resume, seal_without, stop,
};
use crate::{
    command::Body,
    health::{self, Code, Finding, MAX_DAMAGED_TREES, Noun, Severity},
    quorum::{MemberState, Quorum},
    state::{
        DeviceReports,
        tests::{
            snapshot::lifecycle::volume,
            testing::world::{GIB, POOL, World, create_volume, register_sds},
            topology::maintenance::enter,
        },
    },
};

fn found(world: &World) -> Vec<(Code, Severity)> {
    codes(world, &DeviceReports::default())
}

/// Returns the finding for 9,000 unreadable chunks on device 1, in these trees.
fn unreadable(world: &World, trees: &[u64]) -> Finding {
    let example = |tree: &u64| UnreadableChunk { device_id: 1, vtree_id: *tree, index: 5 };
    let found = health::assess(health::Observations {
        state: &world.state,
        now: world.state.log_time(),
        quorum: &Quorum::sample(&[MemberState::Up; 3], &[]),
        devices: &DeviceReports::default(),
        unreadable_chunks: [(super::id(1), 9_000)].into(),
        unreadable_examples: trees.iter().map(example).collect(),
        reported: Vec::new(),
    });
    found.into_iter().find(|finding| finding.code == Code::DataUnreadable).unwrap()
}

#[track_caller]
fn assert_why(world: &World, object: &str, words: &str) {
    let why = world.why(object).remove(0);
    assert!(why.causes.iter().any(|cause| cause.what.contains(words)), "{words:?}: {why:#?}");
}

#[test]
fn a_holder_that_is_down_or_incomplete_is_a_warning_that_counts_the_failures_left() {
    let (mut world, devices) = one_pg((4, 2), 8);
    assert_eq!(found(&world), []);
    assert_why(&world, "pool p", "have their 4+2 shards and 3 in-sync replicas, and all survive 2 failures");
    stop(&mut world, &devices[5..6]);
    assert_eq!(found(&world), [(Code::PgsDegraded, Severity::Warning)]);
    for object in ["pool p", "volume v"] {
        assert_why(&world, object, "are degraded, and all survive another failure");
        assert_why(&world, object, &format!("server s{} is down; rebuild on other devices starts in", devices[5]));
    }
    seal_without(&mut world, devices[4]);
    assert_eq!(found(&world), [(Code::PgsLastReplica, Severity::Warning)]);
    assert_why(&world, "pg 1.0", "4 of its 4+2 holders are complete and in service; it survives no further failure");
    resume(&mut world, &devices[5..6]);
    assert_eq!(found(&world), [(Code::PgsDegraded, Severity::Warning)]);
}

#[test]
fn too_few_shards_are_critical_and_name_the_volumes() {
    let (mut world, devices) = one_pg((4, 2), 9);
    seal_without(&mut world, devices[3]);
    stop(&mut world, &devices[4..6]);
    let critical = [Code::PgsUnavailable, Code::ShardsUnavailable].map(|code| (code, Severity::Critical));
    assert_eq!(found(&world), critical, "the fourth holder is incomplete");
    assert_eq!(world.why("volume v")[0].state.as_str(), "unavailable");
    assert_found(
        &world,
        "fewer than 4 complete holders of shards in service, so reads of sealed data wait, in volumes v",
    );
    assert_eq!(health::cluster_state(&world.assess(&DeviceReports::default()), false).as_str(), "unavailable");
    let waits = world.state.rebuild().rebuild_waits_for(POOL, world.state.log_time());
    assert_eq!(waits, ["1 placement group has too few holders in service to rebuild shards from"]);

    // Incomplete holders alone, as after a restore, may have all their shards.
    resume(&mut world, &devices[4..6]);
    devices[4..6].iter().for_each(|n| seal_without(&mut world, *n));
    assert_eq!(found(&world), [(Code::PgsLastReplica, Severity::Warning)]);
}

#[test]
fn a_pool_with_unavailable_pgs_cannot_heal_and_its_rebuild_has_no_eta() {
    let (mut world, devices) = one_pg((4, 2), 9);
    let outlook = |world: &World| {
        let state = &world.state;
        let pool = world.state.pool(POOL).unwrap();
        let eta_ms =
            state.rebuild().job_eta_ms(state.rebuild().open_rebuild(POOL).unwrap(), state.log_time(), Some(5_000));
        (state.capacity().coding_status(pool, &DeviceReports::default()).unwrap().can_heal, eta_ms)
    };
    seal_without(&mut world, devices[3]);
    stop(&mut world, &devices[4..5]);
    assert_eq!(outlook(&world), (true, Some(5_000)));
    stop(&mut world, &devices[5..6]);
    assert_eq!(outlook(&world), (false, None));
    resume(&mut world, &devices[5..6]);
    assert_eq!(outlook(&world), (true, Some(5_000)));
}

#[test]
fn the_texts_of_a_pool_with_one_server_left_are_well_formed() {
    let (mut world, devices) = one_pg((2, 1), 3);
    stop(&mut world, &devices[1..]);
    assert_found(&world, "have devices on 1 server or fault set, and a rebuild needs 3");
    assert_why(&world, "pool p", "; 1 placement group has too few holders");
}

#[test]
fn a_pool_that_cannot_heal_is_a_notice_until_something_is_lost() {
    let (mut world, devices) = one_pg((4, 2), 6);
    assert_eq!(found(&world), [(Code::CannotHeal, Severity::Info)]);
    stop(&mut world, &devices[5..]);
    assert!(found(&world).contains(&(Code::CannotHeal, Severity::Warning)));
    resume(&mut world, &devices[5..]);
    world.ok(enter(&format!("s{}", devices[5])));
    stop(&mut world, &devices[5..]);
    assert!(found(&world).contains(&(Code::CannotHeal, Severity::Info)), "a server in maintenance returns");
}

#[test]
fn a_pool_can_heal_until_its_spare_server_has_taken_over() {
    let (mut world, devices) = one_pg((4, 2), 7);
    stop(&mut world, &devices[5..6]);
    assert_eq!(found(&world), [(Code::PgsDegraded, Severity::Warning)]);
    world.now += HOUR_MS;
    assert_eq!(replace_lost(&mut world), 1);
    fill_all(&mut world);
    assert_eq!(found(&world), [(Code::CannotHeal, Severity::Info)]);
}

#[test]
fn a_host_with_more_holders_than_parity_shards_is_a_notice() {
    let mut world = coded((2, 2), 4, 1);
    for (n, is_found) in [(2, false), (3, true)] {
        let Body::RegisterComponent(mut register) = register_sds(n, 50 + n, 2) else { unreachable!() };
        register.addresses.as_mut().unwrap().data = format!("10.0.0.1:970{n}");
        world.ok(Body::RegisterComponent(register));
        assert_eq!(found(&world).contains(&(Code::SingleHost, Severity::Info)), is_found);
    }
    assert_found(&world, "3 of its 2+2 shards are on host 10.0.0.1");
}

#[test]
fn lost_stripes_concern_every_damaged_volume_in_a_short_finding() {
    let mut world = coded((2, 1), 3, 1);
    (1..=21).for_each(|n| drop(world.ok(create_volume(&format!("v{n}"), GIB))));
    let trees: Vec<u64> = (1..=20).map(|n| volume(&world, &format!("v{n}")).vtree.get()).collect();
    let finding = |trees: &[u64]| {
        let found = unreadable(&world, trees);
        (["v", "v20", "v21"].map(|name| found.related.contains(&Noun::Volume.named(name))), found.cause)
    };
    let (related, cause) = finding(&trees);
    assert_eq!(related, [false, true, false]);
    assert!(cause.contains("volume v8 at 5 MiB; and in 12 more volumes") && !cause.contains("cut"), "{cause}");

    // No volume has tree 0.
    let (related, cause) = finding(&[vec![0; MAX_DAMAGED_TREES - trees.len()], trees].concat());
    assert_eq!(related, [false, true, true]);
    assert!(cause.contains("the list is cut"), "{cause}");
}

#[test]
fn unreadable_data_is_a_lower_bound_and_blocks_resyncs_only_in_a_replicated_pool() {
    let mut replicated = World::with_sds(2);
    replicated.ok(create_volume("v", GIB));
    for (world, blocks_resyncs) in [(coded((2, 1), 3, 1), false), (replicated, true)] {
        let finding = unreadable(&world, &[volume(&world, "v").vtree.get()]);
        let text = finding.text();
        assert!(text.starts_with("at least 9000 ") && text.contains("restore the volume"), "{text}");
        assert_eq!(text.contains("resync"), blocks_resyncs, "{text}");
        assert!(finding.related.contains(&Noun::Pool.named("p")), "{finding:?}");
        assert_eq!(health::cluster_state(&[finding], false).as_str(), "unavailable");
    }
}
