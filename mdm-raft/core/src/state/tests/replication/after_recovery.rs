//! Tests of a standby whose MDMs are restored, from a backup that is older than its volumes or without one.

use super::site::{Site, command, pair};
use crate::{
    command::proto::replication_command::Action,
    state::tests::{
        recovery::{
            catalogs::{returns, without_backup},
            end, restored,
        },
        testing::world::World,
    },
};

/// Returns a standby at point 2 that is receiving point 3, and its MDMs as restored from a backup at point 1.
fn standby_and_backup() -> (Site, World) {
    let [mut primary, mut standby] = pair();
    primary.replicate(&mut standby, 1);
    let backup = restored(&standby.world.state.dump());
    primary.write(&primary.volume("db"), 0, 7);
    primary.replicate(&mut standby, 2);
    primary.write(&primary.volume("db"), 0, 8);
    primary.take_point(&standby, 3);
    primary.send(&mut standby, 3, Some(2), 1);
    (standby, backup)
}

fn recover(site: &mut Site, mut world: World) {
    returns(&mut world, 1..=2, &site.world.state);
    world.ok(end(&[]));
    site.world = world;
    assert_eq!(site.content()[0][0], 7);
}

#[test]
fn a_restored_standby_keeps_its_newest_point_and_can_fail_over() {
    let (mut standby, backup) = standby_and_backup();
    recover(&mut standby, backup);
    assert!(standby.row().is_standby && standby.row().point(2).is_some());
    assert_eq!(standby.internal_volumes(), 2, "the staging volumes are gone");
    standby.world.ok(command(Action::Failover("app".into())));
    assert!(!standby.volume("db").frozen && standby.content()[0][0] == 7);
}

#[test]
fn a_failover_after_the_backup_is_not_undone() {
    let (mut standby, backup) = standby_and_backup();
    standby.world.ok(command(Action::Failover("app".into())));
    recover(&mut standby, backup);
    assert!(!standby.row().is_standby);
}

#[test]
fn without_a_backup_standby_volumes_become_ordinary_ones() {
    let (mut standby, _) = standby_and_backup();
    let world = without_backup(&standby.world);
    recover(&mut standby, world);
    assert!(!standby.volume("db").frozen && standby.internal_volumes() == 0);
}
