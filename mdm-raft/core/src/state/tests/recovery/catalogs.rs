//! Restores in which the servers bring catalogs (stored cluster maps) that are newer than the backup, or come without a
//! backup (safety rule S19).

use pflex_proto::{
    ids::{ByteOffset, DeviceId, VolumeId},
    pb,
};
use prost::Message as _;

use super::{begun, end, report, restored};
use crate::{
    command::{Body, ErrorCode, proto},
    messages::full_map,
    state::{
        PgState, State,
        model::{Severity, Volume, VolumeData},
        tests::{
            snapshot::{
                barrier::{begin, take_snapshots},
                lifecycle::clone,
            },
            testing::world::{
                GIB, World, create_pool, create_sdc, create_sds, create_volume, delete, lost, map, register_sds,
                returned, split_pgs, unmap,
            },
            topology::rename,
            volume::moves::{begin_move, finish},
        },
    },
};

pub(super) fn catalog(state: &State) -> pb::ClusterMap {
    full_map(state, state.revision())
}

/// The commands with which server `n` uploads its stored cluster map (catalog) in three parts.
fn parts(world: &World, n: u8, catalog: &pb::ClusterMap) -> Vec<Body> {
    let bytes = catalog.encode_to_vec();
    let part = |(index, bytes): (u32, &[u8])| {
        Body::ReportCatalog(proto::ReportCatalog {
            sds: format!("s{n}"),
            process_id: vec![100 + n; 16],
            generation: world.state.cluster().unwrap().generation.get(),
            revision: catalog.revision,
            index,
            last: index == 2,
            bytes: bytes.to_vec(),
        })
    };
    (0..).zip(bytes.chunks(bytes.len().div_ceil(3))).map(part).collect()
}

pub(crate) fn upload(world: &mut World, n: u8, catalog: &pb::ClusterMap) {
    for part in parts(world, n, catalog) {
        world.ok(part);
        assert!(world.reloaded() == world.state);
    }
}

/// Sends the catalog and placement group reports of server `n`, which last saw `known`. Returns its registration
/// command.
fn reports(world: &mut World, n: u8, known: &State) -> Body {
    upload(world, n, &catalog(known));
    let device = known.all_devices().find(|device| device.uuid.as_bytes() == &[n; 16]).unwrap();
    let pool = known.pool(device.pool.unwrap()).unwrap();
    let incarnation = device.incarnation.get() + 1;
    let Body::ReportGroups(mut groups) = report(world, known, n, 100 + n, incarnation) else { unreachable!() };
    groups.sorted_pool_id = pool.id.get();
    groups.pg_count = pool.pg_count;
    groups.groups.iter_mut().for_each(|group| group.generation = known.cluster().unwrap().generation.get());
    world.ok(Body::ReportGroups(groups));
    register_sds(n, 100 + n, incarnation)
}

pub(crate) fn returns(world: &mut World, servers: impl IntoIterator<Item = u8>, known: &State) {
    for n in servers {
        let registration = reports(world, n, known);
        world.ok(registration);
    }
}

pub(crate) fn without_backup(lost: &World) -> World {
    let cluster = lost.state.cluster().unwrap().id;
    begun(&State::without_backup(cluster, false, Vec::new(), 1_800_000_000, [1; 32]).unwrap())
}

/// Asserts that volumes, pools and servers match the lost cluster, and that every volume shows its last writes.
#[track_caller]
pub(super) fn assert_same(world: &World, lost: &World) {
    let seen = |state: &State| {
        let volume = |it: &Volume| {
            let mappings: Vec<_> = state.mappings_of(it.id).cloned().collect();
            (
                it.id,
                it.name.clone(),
                it.size,
                it.pool,
                it.vtree,
                it.frozen,
                it.snapshot_of,
                it.wrapped_key.clone(),
                it.data,
                mappings,
            )
        };
        let pools = state.all_pools().map(|it| (it.id, it.name.clone(), it.copies, it.pg_count, it.write_policy));
        let servers = state.all_sds().map(|it| (it.id, it.name.clone(), it.domain));
        (state.all_volumes().map(volume).collect::<Vec<_>>(), pools.collect::<Vec<_>>(), servers.collect::<Vec<_>>())
    };
    assert!(lost.state.all_volumes().next().is_some());
    assert_eq!(seen(&world.state), seen(&lost.state));
    for before in lost.state.all_volumes() {
        let now = world.state.volume(before.id).unwrap();
        let tree = world.state.snapshots().tree(now.vtree).map(|tree| tree.layers.view(now.head));
        assert!(tree.map_or(now.head == before.head, |view| view.sees(before.head, ByteOffset(0))), "{}", now.name);
        assert!(now.epoch > before.epoch, "the tokens of {} are void", now.name);
    }
    assert!(world.state.all_pgs().all(|pg| world.state.pg_state(pg) != PgState::Unavailable));
    assert!(world.reloaded() == world.state);
}

fn is_deleted(world: &World, id: u64) -> bool {
    pflex_base::map::ClusterMap::from_full(catalog(&world.state)).unwrap().is_deleted(VolumeId(id))
}

/// Two servers with the mapped volumes `grown` and `db`.
fn backed_up() -> (World, State) {
    let mut world = World::with_sds(2);
    world.ok(create_sdc("c"));
    for name in ["grown", "db"] {
        world.ok(create_volume(name, GIB));
        world.ok(map(name, "c"));
    }
    let backup = world.reloaded();
    (world, backup)
}

/// Changes the volumes, so that ids 1 to 3 are `grown`, the deleted `db` and the deleted `brief`.
fn change_volumes(world: &mut World) {
    world.ok(Body::ResizeVolume(proto::ResizeVolume { name: "grown".into(), size_bytes: 2 * GIB }));
    world.ok(unmap("db", "c"));
    world.ok(delete(proto::Object::Volume, "db"));
    world.ok(create_volume("brief", GIB));
    world.ok(delete(proto::Object::Volume, "brief"));
    let Body::CreateVolume(db) = create_volume("db", GIB) else { unreachable!() };
    world.ok(Body::CreateVolume(proto::CreateVolume { wrapped_key: vec![7; 92], ..db }));
    world.ok(create_sdc("d"));
    world.ok(map("db", "d"));
    take_snapshots(world, &[("db", "a")]);
    world.ok(clone("db@a", "copy"));
    world.ok(split_pgs(16));
}

#[test]
fn volumes_come_back_as_they_were_last_with_an_old_backup_and_with_none() {
    let (mut before, backup) = backed_up();
    change_volumes(&mut before);
    before.ok(begin(&[("grown", "in-flight")]));
    for mut world in [restored(&backup.dump()), without_backup(&before), restored(&World::new().state.dump())] {
        returns(&mut world, [1, 2], &before.state);
        world.ok(end(&[]));
        assert_same(&world, &before);
        assert!(is_deleted(&world, 2) && is_deleted(&world, 3), "their chunks can be freed");
        assert!(!is_deleted(&world, 99), "a server with a newer catalog may still know it");
        take_snapshots(&mut world, &[("db", "b")]);
    }
}

#[test]
fn the_newest_catalog_wins_in_either_order() {
    let (mut before, backup) = backed_up();
    before.ok(create_volume("early", GIB));
    let stale = before.reloaded();
    before.ok(lost(2, 2));
    change_volumes(&mut before);
    before.ok(rename(proto::Object::Volume, "early", "late"));
    for order in [[(1, &before.state), (2, &stale)], [(2, &stale), (1, &before.state)]] {
        for mut world in [restored(&backup.dump()), without_backup(&before)] {
            order.into_iter().for_each(|(n, known)| returns(&mut world, [n], known));
            world.ok(end(&[]));
            assert_same(&world, &before);
            assert!(world.state.all_pgs().all(|pg| pg.config.member(DeviceId(2)).is_none()), "2 missed writes");
        }
    }
}

/// Migrates `db` to the pool `q` on the new servers 3 and 4.
fn move_to_new_servers(world: &mut World) {
    world.ok(create_pool("q", 2, 8));
    for n in [3, 4] {
        world.ok(create_sds(&format!("s{n}")));
        let Body::RegisterComponent(mut start) = register_sds(n, n, 1) else { unreachable!() };
        start.devices[0].pool = "q".into();
        world.ok(Body::RegisterComponent(start));
    }
    world.ok(begin_move("db", "q"));
    finish(world);
}

#[test]
fn a_volume_on_servers_newer_than_the_backup_is_named_and_returns_with_them() {
    let (mut before, backup) = backed_up();
    move_to_new_servers(&mut before);
    let mut world = restored(&backup.dump());
    world.ok(create_sds("s3"));
    returns(&mut world, [1, 2], &before.state);
    world.ok(create_sds("s4"));
    let refusal = world.apply(end(&[])).error().unwrap().what.clone();
    assert!(refusal.contains("nowhere else: db;") && refusal.contains("--without s3 --without s4"), "{refusal}");
    world.ok(end(&["s3", "s4"]));
    let first = reports(&mut world, 4, &before.state);
    assert_eq!(world.refused(first.clone()), ErrorCode::ReportFirst);
    returns(&mut world, [3], &before.state);
    world.ok(first);
    assert_same(&world, &before);
}

#[test]
fn a_pool_that_was_deleted_and_made_again_on_other_servers_replaces_that_of_the_backup() {
    let (mut before, backup) = backed_up();
    move_to_new_servers(&mut before);
    before.ok(unmap("grown", "c"));
    before.ok(delete(proto::Object::Volume, "grown"));
    let name = backup.all_pools().next().unwrap().name.clone();
    before.ok(delete(proto::Object::Pool, &name));
    before.ok(rename(proto::Object::Pool, "q", &name));
    for n in [1, 2] {
        before.ok(Body::RemoveDevice(proto::RemoveDevice { device_id: n }));
        before.ok(delete(proto::Object::Sds, &format!("s{n}")));
    }
    for is_late in [false, true] {
        let mut world = restored(&backup.dump());
        if is_late {
            world.ok(end(&["s1", "s2"]));
        }
        assert!(
            world.state.recovery().may_be_newer_than_backup(3.into())
                && !world.state.recovery().may_be_newer_than_backup(2.into())
        );
        let registrations = [3, 4].map(|n| reports(&mut world, n, &before.state));
        registrations.into_iter().for_each(|registration| drop(world.ok(registration)));
        if !is_late {
            world.ok(end(&[]));
        }
        assert_same(&world, &before);
        assert!(!world.state.recovery().may_be_newer_than_backup(5.into()));
    }
}

/// Three servers; 1 stops after the backup, and the others go on with a snapshot and other changes.
fn one_stopped_early() -> (World, State) {
    let mut world = World::with_sds(3);
    world.ok(create_volume("db", GIB));
    take_snapshots(&mut world, &[("db", "1")]);
    let backup = world.reloaded();
    world.ok(lost(1, 1));
    take_snapshots(&mut world, &[("db", "2")]);
    world.ok(create_volume("new", GIB));
    (world, backup)
}

#[test]
fn servers_declared_lost_bring_the_newest_data_in_any_order() {
    let (before, backup) = one_stopped_early();
    for order in [[1, 2, 3], [2, 1, 3], [3, 2, 1]] {
        let mut world = restored(&backup.dump());
        world.ok(end(&["s1", "s2", "s3"]));
        assert!(
            world.state.all_volumes().all(|volume| volume.data != VolumeData::Missing),
            "the volume's servers are only down"
        );
        let mut registrations = Vec::new();
        for n in order {
            for waiting in &registrations {
                assert_eq!(world.refused(Body::clone(waiting)), ErrorCode::ReportFirst);
                assert_eq!(world.state.recovery().pools_waiting_for_servers().len(), 1);
            }
            registrations.push(reports(&mut world, n, if n == 1 { &backup } else { &before.state }));
        }
        registrations.into_iter().for_each(|registration| drop(world.ok(registration)));
        assert_same(&world, &before);
        assert!(world.state.all_pgs().all(|pg| pg.config.member(DeviceId(1)).is_none()), "1 missed writes");
        assert_eq!(world.state.recovery().pools_waiting_for_servers(), []);
    }
}

#[test]
fn a_stale_server_does_not_serve_a_pool_that_waits_for_other_servers() {
    let (before, backup) = one_stopped_early();
    let with_stale_server = || {
        let mut world = restored(&backup.dump());
        returns(&mut world, [1], &backup);
        world.ok(end(&["s2", "s3"]));
        assert!(world.state.all_pgs().all(|pg| pg.config.primary.is_none()));
        assert_eq!(world.state.recovery().pools_waiting_for_servers().len(), 1);
        world
    };
    let mut world = with_stale_server();
    let registrations = [2, 3].map(|n| reports(&mut world, n, &before.state));
    registrations.into_iter().for_each(|registration| drop(world.ok(registration)));
    assert_same(&world, &before);
    assert!(world.state.all_pgs().all(|pg| pg.config.member(DeviceId(1)).is_none()), "1 missed writes");

    let mut world = with_stale_server();
    world.ok(end(&["s2", "s3"]));
    assert!(world.state.all_pgs().all(|pg| pg.config.primary.is_some() == pg.replicas.contains(&DeviceId(1))));
    assert_eq!(world.state.recovery().pools_waiting_for_servers(), []);
}

#[test]
fn a_late_catalog_that_calls_a_registered_server_in_sync_is_adopted() {
    let (mut before, backup) = one_stopped_early();
    let mut world = restored(&backup.dump());
    returns(&mut world, [1], &backup);
    world.ok(end(&["s2", "s3"]));
    // Server 1 was down and not yet declared lost when this volume was created.
    before = World { state: backup.clone(), revision: before.revision, now: before.now, ..World::default() };
    before.ok(create_volume("last", GIB));
    let registrations = [2, 3].map(|n| reports(&mut world, n, &before.state));
    registrations.into_iter().for_each(|registration| drop(world.ok(registration)));
    assert_same(&world, &before);
}

#[test]
fn the_operator_ends_the_wait_for_a_server_that_stays_lost() {
    let (before, backup) = one_stopped_early();
    let mut world = restored(&backup.dump());
    world.ok(end(&["s1", "s2", "s3"]));
    assert_eq!(world.refused(end(&["s1"])), ErrorCode::Precondition, "no pool is waiting");
    let registrations = [2, 3].map(|n| reports(&mut world, n, &before.state));
    let refusal = world.apply(end(&[])).error().unwrap().what.clone();
    assert!(refusal.contains("end-recovery --without s1`"), "{refusal}");
    assert!(world.findings().contains(&refusal));
    world.ok(end(&["s1"]));
    registrations.into_iter().for_each(|registration| drop(world.ok(registration)));
    assert_same(&world, &before);
    // The restored pool is in service, so the last server to return neither waits nor changes it.
    returns(&mut world, [1], &backup);
    assert_same(&world, &before);
}

#[test]
fn a_late_catalog_leaves_a_pool_in_service_alone_and_says_what_may_be_missing() {
    let (mut before, backup) = backed_up();
    before.ok(lost(1, 1));
    before.ok(Body::ResizeVolume(proto::ResizeVolume { name: "grown".into(), size_bytes: 2 * GIB }));
    before.ok(create_volume("new", GIB));
    let mut world = restored(&backup.dump());
    returns(&mut world, [1], &backup);
    world.ok(end(&["s2"]));
    world.ok(unmap("db", "c"));
    upload(&mut world, 2, &catalog(&before.state));
    let event = world.state.event(world.last_revision).unwrap();
    assert!(event.severity == Severity::Critical && event.what.ends_with("missing from grown, new"), "{}", event.what);
    let names: Vec<&str> = world.state.all_volumes().map(|volume| volume.name.as_str()).collect();
    assert_eq!((names, world.state.mappings_of(2.into()).count()), (vec!["grown", "db", "new"], 0));
    assert!(world.state.all_pgs().all(|pg| pg.config.primary == Some(DeviceId(1))));
}

#[test]
fn one_backup_can_be_restored_twice() {
    let (mut lost, backup) = backed_up();
    lost.ok(create_volume("first", GIB));
    let mut before = restored(&backup.dump());
    returns(&mut before, [1, 2], &lost.state);
    before.ok(end(&[]));
    change_volumes(&mut before);
    let rows = backup.dump().into_iter().filter(|row| crate::backup::is_backed_up(row.0));
    let mut world = begun(&State::restored(rows, 1_800_000_060, [2; 32]).unwrap());
    assert!(world.state.revision() > before.state.revision());
    returns(&mut world, [1, 2], &before.state);
    world.ok(end(&[]));
    assert_same(&world, &before);
    let last = before.state.all_volumes().last().unwrap().id;
    world.ok(create_volume("next", GIB));
    assert!(world.state.volume_by_name("next").unwrap().id > VolumeId(last.get() + 1), "volume ids are never reused");
    assert!(!is_deleted(&world, last.get() + 1));
}

#[test]
fn each_restore_begins_above_the_one_before_whatever_its_backup() {
    let (lost, backup) = backed_up();
    let restore = |backup: &State, wall_seconds| {
        let rows = backup.dump().into_iter().filter(|row| crate::backup::is_backed_up(row.0));
        State::restored(rows, wall_seconds, [2; 32]).unwrap()
    };
    let first = restore(&backup, 1_799_999_000);
    let second = restore(&first.state, 1_799_999_500);
    assert!(first.revision < second.revision && second.revision < without_backup(&lost).state.revision());
    assert!(restore(&second.state, 1).revision > second.revision, "also with a wrong clock");
}

#[test]
fn a_removed_server_sends_no_catalog_once_a_newer_one_is_known() {
    let (mut before, _) = backed_up();
    ["removed", "later"].into_iter().for_each(|name| drop(before.ok(create_sds(name))));
    before.ok(delete(proto::Object::Sds, "removed"));
    let mut world = without_backup(&before);
    let forged = pb::ClusterMap { revision: u64::MAX, ..catalog(&before.state) };
    assert_eq!(world.refused(parts(&world, 3, &forged).remove(0)), ErrorCode::Invalid);
    upload(&mut world, 1, &catalog(&before.state));
    assert_eq!([3, 5].map(|id| world.state.recovery().may_be_newer_than_backup(id.into())), [false, true]);
    assert_eq!([2, 3, 5].map(|id| world.state.recovery().accepts_catalog_of(id.into())), [true, false, true]);
}

#[test]
fn a_protection_of_after_the_backup_is_not_extended_by_the_age_of_the_backup() {
    let (mut before, backup) = backed_up();
    take_snapshots(&mut before, &[("db", "a")]);
    let mut world = restored(&backup.dump());
    let mut catalog = catalog(&before.state);
    let snapshot = catalog.volumes.last_mut().unwrap();
    // Commands of the tests have the wall-clock time 1,700,000,000,000.
    snapshot.protected_until_ms = 1_700_000_060_000;
    snapshot.protected_until_log_ms = 200 * 86_400_000;
    upload(&mut world, 1, &catalog);
    let protection = world.state.volume_by_name("db@a").unwrap().protected.unwrap();
    assert_eq!(protection.until.get(), world.state.log_time().get() + 60_000);
}

#[test]
fn a_recovery_that_knows_no_device_does_not_end_before_a_catalog_has_come() {
    for mut world in [without_backup(&World::new()), restored(&World::new().state.dump())] {
        assert!(world.apply(end(&[])).error().unwrap().what.contains("no server has sent its catalog"));
    }
}

#[test]
fn running_processes_are_asked_to_register_not_reported_as_replaced() {
    let (before, _) = backed_up();
    let mut world = without_backup(&before);
    upload(&mut world, 1, &catalog(&before.state));
    let tokens = proto::IssueTokens { sdc_id: 1, process_id: vec![5; 16], ..Default::default() };
    for request in [returned(2, 2, 1), Body::IssueTokens(tokens)] {
        assert_eq!(world.refused(request), ErrorCode::Precondition);
    }
}

#[test]
fn one_upload_runs_at_a_time_and_an_abandoned_one_gives_way() {
    let (mut before, backup) = backed_up();
    before.ok(create_volume("older", GIB));
    let older = catalog(&before.state);
    before.ok(create_volume("newer", GIB));
    let mut world = restored(&backup.dump());
    let slow = parts(&world, 1, &older);
    let newest = parts(&world, 2, &catalog(&before.state));
    world.ok(slow[0].clone());
    world.ok(newest[0].clone());
    world.ok(newest[0].clone());
    for part in [&slow[0], &slow[1], &newest[2]] {
        assert_eq!(world.refused(part.clone()), ErrorCode::InUse);
    }
    world.now += 30_000;
    upload(&mut world, 1, &older);
    assert!(world.state.volume_by_name("older").is_some() && world.state.volume_by_name("newer").is_none());
    let part = parts(&before, 1, &older).remove(0);
    assert_eq!(before.refused(part), ErrorCode::Precondition, "it was never restored");
}

#[test]
fn an_invalid_catalog_changes_nothing_and_raises_a_critical_event() {
    let (mut before, backup) = backed_up();
    change_volumes(&mut before);
    type Plant = fn(&mut pb::ClusterMap);
    let plants: [(Plant, &str); 7] = [
        (|it| it.cluster_id = vec![9; 16], "not written by this cluster"),
        (|it| it.volumes[0].size_bytes = 1, "is invalid"),
        (|it| it.volumes[0].id = u64::MAX, "no range"),
        (|it| it.pools[0].copies = 0, "0 copies"),
        (|it| it.sds[0].domain_id = 9, "no domain"),
        (|it| drop(it.pgs.pop()), "PGs placed"),
        (|it| it.devices[0].uuid = vec![9; 16], "different UUID"),
    ];
    for (plant, words) in plants {
        let mut world = restored(&backup.dump());
        let mut wrong = catalog(&before.state);
        let unchanged = full_map(&world.state, 0.into());
        plant(&mut wrong);
        upload(&mut world, 1, &wrong);
        let event = world.state.event(world.last_revision).unwrap();
        assert!(event.severity == Severity::Critical && event.what.contains(words), "{words}: {}", event.what);
        assert_eq!(full_map(&world.state, 0.into()), unchanged);
    }
}
