//! The recovery from a survivor, whose log has entries that it does not know to be committed.

use pflex_proto::ids::{LogTime, MdmId, Revision, StoreUuid};

use super::{begun, catalogs::returns, end};
use crate::{
    command::{Body, Command},
    state::{
        State,
        tests::testing::world::{GIB, World, create_volume, lost, member, returned, split_pgs},
    },
};

fn recovered(applied: State, tail: Vec<Body>) -> World {
    let entry = |(index, body)| (Revision(index), LogTime(2_000), Command::internal(0, body));
    let tail: Vec<_> = (applied.revision().get() + 1..).zip(tail).map(entry).collect();
    let restored = applied.into_restored(&tail, (MdmId(1), StoreUuid::default()), &[], 1_800_000_000, [1; 32]).unwrap();
    restored.state.invariants().check().unwrap();
    begun(&restored)
}

#[test]
fn the_whole_log_takes_effect() {
    let world = recovered(World::with_sds(2).state, vec![create_volume("v", GIB), split_pgs(16)]);
    assert!(world.state.volume_by_name("v").is_some());
    assert_eq!(world.state.all_pgs().count(), 16);
}

#[test]
fn entries_that_a_later_leader_replaced_do_not_outrank_the_servers() {
    let mut real = World::with_sds(2);
    real.ok(create_volume("v", GIB));
    // The survivor was a deposed leader, which saw server 2 fail again and again.
    let flapping = [lost(2, 2), returned(2, 2, 1), lost(1, 1), returned(1, 1, 1), lost(2, 2)];
    let tail = [create_volume("phantom", GIB)].into_iter().chain(flapping.iter().cycle().take(20).cloned()).collect();
    let mut world = recovered(real.state.clone(), tail);
    real.ok(create_volume("w", GIB));
    real.ok(lost(1, 1));

    returns(&mut world, 1..=2, &real.state);
    world.ok(end(&[]));
    assert!(world.state.all_pgs().all(|pg| pg.config.in_sync == [member(2, 2)]), "only server 2 has all writes");
    assert_eq!(world.state.all_volumes().map(|it| it.name.as_str()).collect::<Vec<_>>(), ["v", "w"]);
}
