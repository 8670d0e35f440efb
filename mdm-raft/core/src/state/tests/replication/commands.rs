//! Tests of single rules: what users and peers may do, and what is cleaned up.

use pflex_proto::ids::{SdcId, VolumeId};

use super::site::{BLOCK, command, pair};
use crate::{
    command::{
        ErrorCode::{AlreadyExists, InUse, Limit, NotFound, Precondition},
        proto::{self, replication_command::Action, worker_step::Step},
    },
    state::{
        limits::MAX_SNAPSHOTS_PER_VOLUME,
        tests::{
            health::content_checks,
            pg::forced_promotion::lose_data,
            snapshot::{
                barrier::{begin, take_snapshots},
                lifecycle::{clone, delete_volume, refused},
            },
            testing::world::{create_volume, delete, map, unmap},
            topology::rename,
        },
    },
};

#[test]
fn replication_leaves_the_user_all_snapshots_and_records_no_routine_events() {
    let [mut primary, mut standby] = pair();
    primary.replicate(&mut standby, 1);
    for n in 0..MAX_SNAPSHOTS_PER_VOLUME {
        take_snapshots(&mut primary.world, &[("db", &format!("s{n}"))]);
    }
    refused(&mut primary.world, begin(&[("db", "more")]), Limit, "snapshots of one volume");
    let events = [&primary, &standby].map(|site| site.world.state.row_counts().events);
    (2..20).for_each(|id| primary.replicate(&mut standby, id));
    assert_eq!([&primary, &standby].map(|site| site.world.state.row_counts().events), events);
    assert_eq!([primary.internal_volumes(), standby.internal_volumes()], [2, 2]);
    // A run for each transfer would use up a tree's layer numbers within months.
    assert_eq!(standby.world.state.snapshots().tree(standby.volume("db").vtree).unwrap().layers.runs, 1);
}

#[test]
fn a_standby_builds_on_nothing_from_before_a_data_loss() {
    for has_base in [false, true] {
        let [mut primary, mut standby] = pair();
        standby.world.ok(content_checks::begin());
        let db = primary.volume("db");
        primary.write(&db, 0, 7);
        if has_base {
            primary.replicate(&mut standby, 1);
        }
        let base = has_base.then_some(1);
        primary.take_point(&standby, 2);
        primary.send(&mut standby, 2, base, usize::MAX);
        lose_data(&mut standby.world);
        standby.erase_data();

        let commit = standby.commit_command(2);
        refused(&mut standby.world, commit, Precondition, "may have lost data");
        if has_base {
            let incremental = primary.offer(&standby, 2, base);
            refused(&mut standby.world, incremental, Precondition, "lacks the base");
        }
        primary.send(&mut standby, 2, None, usize::MAX);
        standby.world.ok(standby.commit_command(2));
        assert_eq!(standby.content(), primary.content());
        primary.replicate(&mut standby, 3);
    }
}

#[test]
fn users_cannot_name_internal_volumes_or_change_standby_volumes() {
    let [mut primary, mut standby] = pair();
    primary.take_point(&standby, 1);
    primary.send(&mut standby, 1, None, 0);
    refused(&mut standby.world, create_volume("db", BLOCK), AlreadyExists, "replicated from a peer");
    refused(&mut standby.world, command(Action::Failover("app".into())), Precondition, "no usable data");
    standby.world.ok(standby.commit_command(1));
    let internal = primary.world.state.all_volumes().find(|volume| volume.is_internal()).unwrap().clone();
    let state = &primary.world.state;
    let of_users: usize = state.all_sdcs().map(|sdc| state.mapped_volume_count(sdc.id)).sum();
    assert_eq!((state.all_mappings().count(), of_users), (2, 0));
    for name in [internal.name.clone(), format!("id:{}", internal.id)] {
        refused(&mut primary.world, delete_volume(&name), NotFound, "no volume");
        refused(&mut primary.world, clone(&name, "copy"), NotFound, "no volume");
    }
    refused(&mut primary.world, delete_volume("db"), InUse, "replication app");
    refused(&mut standby.world, map("db", "c1"), Precondition, "standby");
    refused(&mut standby.world, begin(&[("db", "s")]), Precondition, "standby");
    standby.world.ok(rename(proto::Object::Volume, "db", "db2"));
    assert!(standby.world.state.all_volumes().all(|volume| !volume.name.starts_with("db@")));
    primary.replicate(&mut standby, 2);
    for site in [&mut primary, &mut standby] {
        site.world.ok(command(Action::Delete("app".into())));
        assert_eq!((site.internal_volumes(), site.world.state.all_mappings().count()), (0, 0));
        site.world.ok(map("wal", "c1"));
    }
}

#[test]
fn a_peer_never_overwrites_a_volume_of_the_other_cluster() {
    let [mut primary, mut standby] = pair();
    standby.world.ok(create_volume("wal", BLOCK));
    primary.take_point(&standby, 1);
    let offer = primary.offer(&standby, 1, None);
    refused(&mut standby.world, offer, Precondition, "already has this name");
    standby.world.ok(delete_volume("wal"));
    primary.replicate(&mut standby, 2);

    primary.take_point(&standby, 3);
    primary.send(&mut standby, 3, Some(2), 0);
    let offer = primary.offer(&standby, 3, Some(2));
    let commit = standby.commit_command(3);
    standby.world.ok(command(Action::Failover("app".into())));
    refused(&mut standby.world, commit, Precondition, "cancelled by a failover");
    refused(&mut standby.world, offer, Precondition, "primary too");
    refused(&mut primary.world, command(Action::Demote("app".into())), Precondition, "not known to be a primary");
}

#[test]
fn a_new_worker_continues_the_transfer_and_fences_the_old_one() {
    let [mut primary, mut standby] = pair();
    primary.take_point(&standby, 1);
    primary.send(&mut standby, 1, None, 0);
    let staging = VolumeId(standby.row().incoming.unwrap().volumes[0].staging_volume_id);
    let checkpoint = proto::CheckpointReceive { first_volume_id: staging.get(), volume_index: 1, offset: BLOCK };
    standby.run(1, Step::CheckpointReceive(checkpoint));
    let epoch = standby.world.state.volume(staging).unwrap().epoch;

    let mut offer = primary.offer(&standby, 1, None);
    let crate::command::Body::Replication(proto::ReplicationCommand { action: Some(Action::Step(step)) }) = &mut offer
    else {
        unreachable!()
    };
    step.sdc_id = 2;
    standby.world.ok(offer);
    let state = &standby.world.state;
    assert_eq!(standby.row().incoming.map(|it| (it.volume_index, it.offset)), Some((1, BLOCK)));
    assert_eq!(state.mappings_of(staging).map(|it| it.sdc).collect::<Vec<_>>(), [SdcId(2)]);
    assert!(state.volume(staging).unwrap().epoch > epoch);
    let commit = standby.commit_command(1);
    refused(&mut standby.world, commit, Precondition, "another worker");
    standby.world.ok(delete(proto::Object::Sdc, "c2"));
}

#[test]
fn only_a_point_taken_after_the_writers_stopped_ends_a_switchover() {
    let [mut primary, mut standby] = pair();
    let switchover = || command(Action::Switchover("app".into()));
    primary.world.ok(map("db", "c1"));
    refused(&mut primary.world, switchover(), InUse, "unmap it first");
    primary.world.ok(unmap("db", "c1"));
    primary.world.ok(switchover());
    refused(&mut primary.world, map("db", "c1"), Precondition, "switching over");
    primary.deliver(&mut standby, 1);

    // The operator cancels, writes and starts again, before the confirmation of the first final point arrives.
    primary.world.ok(command(Action::Failover("app".into())));
    primary.write(&primary.volume("db"), 0, 7);
    primary.world.ok(switchover());
    primary.run(1, Step::ConfirmPoint(proto::TransferTotals::default()));
    assert!(!primary.row().is_standby);

    primary.replicate(&mut standby, 2);
    let late = standby.step(&standby.row().uuid, 1, Step::AcceptHandover(proto::AcceptHandover {}));
    refused(&mut standby.world, late, Precondition, "final recovery point");
    standby.run(2, Step::AcceptHandover(proto::AcceptHandover {}));
    assert_eq!((primary.row().is_standby, standby.row().is_standby, standby.content()[0][0]), (true, false, 7));
}
