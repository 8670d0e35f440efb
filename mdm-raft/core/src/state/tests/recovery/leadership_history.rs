//! Tests of the Raft log's leadership history: telling diverged histories apart, and accounting for deleted volumes.

use pflex_proto::{
    ids::{ClusterGeneration, Revision, VolumeId},
    mdm_history_position::{HistoryPosition, LeadershipMark},
};

use super::restored;
use crate::{
    command::{Body, ErrorCode, proto},
    state::{
        State, Table,
        model::HistoryMatch,
        tests::testing::world::{self, GIB, World, create_volume},
    },
};

fn begin(mark: u64) -> Body {
    Body::BeginLeadership(proto::BeginLeadership { mark, since_last_command: true, election: None })
}

fn delete(volume: &str) -> Body {
    world::delete(proto::Object::Volume, volume)
}

fn with_volumes(names: &[&str]) -> World {
    let mut world = World::with_sds(2);
    names.iter().for_each(|name| drop(world.ok(create_volume(name, GIB))));
    world
}

/// Returns the last allocated volume id and the ranges that are neither live nor deleted.
fn accounts(state: &State) -> Option<(u64, Vec<(u64, u64)>)> {
    let (last, unaccounted) = state.recovery().volume_id_accounting()?;
    Some((last.get(), unaccounted.iter().map(|(first, last)| (first.get(), last.get())).collect()))
}

/// Returns the state as a build without lineage support would store it: the position lacks `keeps_lineage`.
fn as_older_builds_write(world: &World) -> State {
    const POSITION: &[u8] = b"position";
    let mut store = world.store.clone();
    let rows = |key: &[u8]| (Table::Config, key.to_vec());
    // The stored Raft position row in format 1: field 1 is the revision, field 2 the log time.
    store.insert(rows(POSITION), vec![1, 0x08, 200, 1, 0x10, 0xe8, 0x07]);
    let rows = store.into_iter().map(|((table, key), value)| (table, key.into(), value.into()));
    State::load(rows).unwrap()
}

/// In the lost history this revision was a command. Here it is a Raft-internal entry, written before the command that
/// records the new leadership.
#[test]
fn revisions_between_an_election_and_its_mark_belong_to_no_earlier_leadership() {
    let mut older = with_volumes(&["a"]);
    older.ok(begin(7));
    let lost = older.state.revision().next();
    let followed = HistoryPosition { revision: lost, ..older.state.recovery().log_point() };
    let state = older.state.clone();
    let revision = lost.get();
    let now = older.now;
    let mut before = World { state, revision, now, ..World::default() };
    older.revision = lost.get();
    older.ok(begin(8));
    assert_eq!(older.state.recovery().compare_history(&followed), HistoryMatch::Diverged);
    // A command from an earlier build keeps its weaker meaning, so that all members replay it identically.
    before.ok(Body::BeginLeadership(proto::BeginLeadership { mark: 8, since_last_command: false, election: None }));
    assert_eq!(before.state.recovery().compare_history(&followed), HistoryMatch::Contains);
}

#[test]
fn diverged_histories_are_distinguished() {
    let mut world = with_volumes(&["a"]);
    world.ok(begin(7));
    let common = world.state.revision();
    let mut older = World { state: world.state.clone(), revision: world.revision, now: world.now, ..World::default() };
    world.ok(create_volume("b", GIB));
    let followed = world.state.recovery().log_point();
    assert_eq!((followed.revision, followed.leadership), (world.state.revision(), LeadershipMark(7)));
    assert_eq!(world.state.recovery().compare_history(&followed), HistoryMatch::Contains);
    assert_eq!(older.state.recovery().compare_history(&followed), HistoryMatch::Behind);

    // The rolled-back MDM continues and reaches the same revision.
    older.ok(begin(8));
    older.ok(begin(8));
    while older.state.revision() <= followed.revision {
        older
            .ok(Body::CreateDomain(proto::CreateDomain { name: format!("d{}", older.revision), if_not_exists: false }));
    }
    assert_eq!(older.state.recovery().compare_history(&followed), HistoryMatch::Diverged);
    assert_eq!(
        older.state.recovery().compare_history(&HistoryPosition { revision: common, ..followed }),
        HistoryMatch::Contains
    );
    assert_eq!(world.state.recovery().compare_history(&older.state.recovery().log_point()), HistoryMatch::Behind);
    world.ok(begin(9));
    assert_eq!(
        world.state.recovery().compare_history(&followed),
        HistoryMatch::Contains,
        "earlier leaderships are remembered"
    );
    assert_eq!(world.refused(begin(0)), ErrorCode::Invalid);
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_deleted_volume_is_accounted_for_without_a_row_of_its_own() {
    let mut world = with_volumes(&["a", "b", "c"]);
    let size = |world: &World| world.store.iter().map(|((_, key), value)| key.len() + value.len()).sum::<usize>();
    let volumes = |world: &World| world.store.keys().filter(|(table, _)| *table == Table::Volumes).count();
    assert_eq!(accounts(&world.state), Some((3, vec![])));
    world.ok(delete("b"));
    assert_eq!((accounts(&world.state), volumes(&world)), (Some((3, vec![])), 2));
    assert!(size(&world) > 0);
}

#[test]
fn volumes_missing_before_accounting_began_do_not_count_as_deleted() {
    let mut world = with_volumes(&["a", "b", "c", "d"]);
    world.ok(delete("b"));
    let state = as_older_builds_write(&world);
    assert_eq!(accounts(&state), None, "no accounting before the first leadership");
    let point =
        HistoryPosition { generation: ClusterGeneration(1), revision: state.revision(), leadership: LeadershipMark(5) };
    assert_eq!(
        state.recovery().compare_history(&point),
        HistoryMatch::Contains,
        "an older build's position is accepted"
    );
    let mut world = World { state, revision: 200, now: 2_000, store: world.store, ..World::default() };
    world.ok(begin(7));
    assert_eq!(accounts(&world.state), Some((4, vec![(2, 2)])));
    world.ok(delete("d"));
    world.ok(begin(8));
    assert_eq!(accounts(&world.state), Some((4, vec![(2, 2)])), "d was deleted by a command");
    assert_eq!(
        world.state.recovery().compare_history(&point),
        HistoryMatch::Contains,
        "deletions before the first leadership are unknown"
    );
    assert!(world.reloaded() == world.state);
}

#[test]
fn volumes_newer_than_the_backup_do_not_count_as_deleted() {
    let mut before = with_volumes(&["a", "b"]);
    before.ok(begin(7));
    before.ok(delete("a"));
    let backup = before.state.dump();
    before.ok(create_volume("c", GIB));
    let followed = before.state.recovery().log_point();
    let world = restored(&backup);
    let last = 2 + State::RESTORE_SKIP;
    assert_eq!(accounts(&world.state), Some((last, vec![(3, last)])));
    assert_eq!(
        world.state.recovery().compare_history(&followed),
        HistoryMatch::Contains,
        "generations are compared separately"
    );
    assert!(world.state.recovery().log_point().is_after(&followed));
    let next = HistoryPosition { revision: Revision(5), ..world.state.recovery().log_point() };
    assert_eq!(world.state.recovery().compare_history(&next), HistoryMatch::Contains);
    assert!(VolumeId(last) > VolumeId(3));
}
