//! Tests of recovery from a backup (safety rule S19): the configurations that devices report override the backup.

mod abandoned;
pub(super) mod catalogs;
pub(super) mod in_sync;
pub(super) mod leadership_history;
mod reinstalled;
mod survivor;
pub(super) mod trees;

use pflex_proto::ids::{DeviceId, Member};

use super::testing::world::{GIB, POOL, World, create_volume, lost, member, member_message, opened, register_sds};
use crate::{
    command::{Answer, Body, ErrorCode, proto},
    state::{
        PgState, RestoredState, State, StoredRow,
        erasure::scheme_message,
        model::{Cluster, Pg, VolumeData},
        rows::config::ConfigRow,
    },
};

/// A backup of three SDSs with a volume and placement group (PG) `pg`: primary on SDS 1, secondary on SDS 2. SDS 2 then
/// leaves.
struct Scenario {
    before: World,
    /// The rows of the MDM state when the test took its backup.
    backup: Vec<StoredRow>,
    pg: u32,
}

fn two_left_after_the_backup() -> Scenario {
    let mut before = World::with_sds(3);
    before.ok(create_volume("v", GIB));
    let pg = before.pg_between(1, 2);
    let backup = before.state.dump();
    before.ok(lost(2, 2));
    assert_eq!(before.pg(pg).config.in_sync, [member(1, 1)]);
    Scenario { before, backup, pg }
}

pub(super) fn restored(backup: &[StoredRow]) -> World {
    let rows = backup.iter().filter(|row| crate::backup::is_backed_up(row.0)).cloned();
    begun(&State::restored(rows, 1_800_000_000, [1; 32]).unwrap())
}

/// A cluster that 0.3.0 restored before the upgrade. Its late servers do not wait for one another.
pub(super) fn restored_without_catalogs(backup: &[StoredRow]) -> World {
    let rows = backup.iter().filter(|row| crate::backup::is_backed_up(row.0)).cloned();
    let mut restored = State::restored(rows, 1_800_000_000, [1; 32]).unwrap();
    let cluster = Cluster { catalogs: None, ..restored.state.cluster().unwrap().clone() };
    restored.state.config.put(ConfigRow::Cluster(cluster));
    begun(&restored)
}

pub(super) fn begun(restored: &RestoredState) -> World {
    let store = restored.state.dump().into_iter().map(|(t, key, value)| ((t, key.into_vec()), value.into_vec()));
    let revision = restored.revision.get();
    World {
        store: store.collect(),
        state: State::load(restored.state.dump().into_iter()).unwrap(),
        revision,
        now: 2_000_000,
        ..World::default()
    }
}

/// Builds the report of device `n`, with the configuration in `known` of each PG that has a replica on it.
pub(super) fn report(world: &World, known: &State, n: u8, process: u8, incarnation: u64) -> Body {
    let groups = known.all_pgs().filter(|pg| pg.replicas.contains(&DeviceId(n.into()))).map(pg_report).collect();
    Body::ReportGroups(proto::ReportGroups {
        sds: format!("s{n}"),
        process_id: vec![process; 16],
        generation: world.state.cluster().unwrap().generation.get(),
        device_uuid: vec![n; 16],
        device_id: n.into(),
        incarnation,
        groups,
        last: true,
        pg_count: known.pool(POOL).map_or(0, |pool| pool.pg_count),
        sorted_pool_id: POOL.get(),
        vtrees: Vec::new(),
        names_vtrees: true,
        trees: Vec::new(),
        followed_former_mdms: false,
    })
}

pub(super) fn pg_report(pg: &Pg) -> proto::GroupReport {
    proto::GroupReport {
        pool_id: pg.id.pool.get(),
        index: pg.id.index.get(),
        generation: 1,
        epoch: pg.config.epoch.get(),
        primary_device_id: pg.config.primary.map_or(0, DeviceId::get),
        in_sync: pg.config.in_sync.iter().map(|m| member_message(m.device.get(), m.incarnation.get())).collect(),
        replica_device_ids: pg.replicas.iter().map(|device| device.get()).collect(),
        volatility: pg.config.volatility.get(),
        served: false,
        erasure: pg.scheme().map(scheme_message),
        leaving_device_id: pg.scheme().and(pg.leaving).map_or(0, DeviceId::get),
    }
}

/// Restarts SDS `n` after the restore: it reports the configurations in `known` and registers.
pub(super) fn comes_back(world: &mut World, known: &State, n: u8) {
    let report = report(world, known, n, 20 + n, 2);
    world.ok(report);
    world.ok(register_sds(n, 20 + n, 2));
}

pub(super) fn end(without: &[&str]) -> Body {
    Body::EndRecovery(proto::EndRecovery { without: without.iter().map(|name| (*name).to_owned()).collect() })
}

#[test]
fn a_replica_that_left_after_the_backup_never_counts_as_in_sync() {
    let Scenario { before, backup, pg } = two_left_after_the_backup();
    let stale = State::load(backup.iter().cloned()).unwrap();
    let mut world = restored(&backup);
    assert_eq!(world.pg(pg).config.in_sync, [member(1, 1), member(2, 1)], "the backup has both in sync");

    // The stale replica returns first and knows only the backup's configuration.
    comes_back(&mut world, &stale, 2);
    comes_back(&mut world, &before.state, 3);
    assert_eq!(world.refused(end(&[])), ErrorCode::Precondition, "s1 has not reported");
    assert_eq!(world.pg(pg).config.primary, None);
    comes_back(&mut world, &before.state, 1);
    let highest = before.pg(pg).config.epoch;
    world.ok(end(&[]));
    assert_eq!(world.pg(pg).config.in_sync, [member(1, 2)], "only 1 has what was acknowledged since");
    assert_eq!(world.pg(pg).config.primary, Some(DeviceId(1)));
    assert!(world.pg(pg).config.epoch > highest);
    assert!(world.state.all_pgs().all(|pg| world.state.pg_state(pg) != PgState::Unavailable));
    assert!(world.reloaded() == world.state);
    assert_eq!(world.refused(end(&[])), ErrorCode::Precondition, "the recovery has already ended");
}

#[test]
fn a_pg_whose_only_replica_is_lost_stays_unavailable_and_says_so() {
    let Scenario { before, backup, pg } = two_left_after_the_backup();
    let mut world = restored(&backup);
    // SDS 2 knows that it left the in-sync set.
    comes_back(&mut world, &before.state, 2);
    comes_back(&mut world, &before.state, 3);
    let refused = world.apply(end(&[]));
    let why = refused.error().unwrap().what.clone();
    assert!(why.contains("server s1 (devices 1) has not reported") && why.contains("--without s1"), "{why}");
    assert_eq!(world.refused(end(&["s2"])), ErrorCode::Precondition, "s2 has reported");
    assert_eq!(world.refused(end(&["s1", "s9"])), ErrorCode::NotFound);
    world.ok(end(&["s1"]));
    assert_eq!(world.state.pg_state(world.pg(pg)), PgState::Unavailable, "a stale replica is never promoted");
    assert_eq!(world.pg(pg).config.in_sync, [member(1, 1)]);
    let why = world.why(&format!("pg 1.{pg}"));
    let texts: Vec<&str> = why[0].causes.iter().map(|cause| cause.what.as_str()).collect();
    assert!(texts.iter().any(|what| what.contains("devices 1 have not reported")), "{texts:#?}");
    let event = world.state.event(world.state.revision()).unwrap();
    assert!(event.what.contains("without s1") && event.severity == crate::state::model::Severity::Critical);

    // SDS 1 returns after all, and must report its PGs to the restored MDM before it can serve.
    assert_eq!(world.refused(register_sds(1, 21, 2)), ErrorCode::ReportFirst);
    comes_back(&mut world, &before.state, 1);
    assert_eq!(world.pg(pg).config.primary, Some(DeviceId(1)));
}

#[test]
fn a_late_replica_that_had_left_its_pg_does_not_count() {
    // No report shows that SDS 2 left, and SDSs 1 and 2 are declared lost. Then SDS 2 returns and reports that it left.
    let Scenario { before, backup, pg } = two_left_after_the_backup();
    let stale = State::load(backup.iter().cloned()).unwrap();
    for mut world in [restored(&backup), restored_without_catalogs(&backup)] {
        comes_back(&mut world, &stale, 3);
        world.ok(end(&["s1", "s2"]));
        assert_eq!(world.state.pg_state(world.pg(pg)), PgState::Unavailable);
        world.ok(report(&world, &before.state, 2, 22, 2));
        if world.state.recovery().catalog_recovery().is_some() {
            world.ok(end(&["s1"]));
        }
        world.ok(register_sds(2, 22, 2));
        assert_eq!(world.state.pg_state(world.pg(pg)), PgState::Unavailable, "2 knows that it had left");
        world.ok(register_sds(2, 99, 3));
        assert_eq!(world.state.pg_state(world.pg(pg)), PgState::Unavailable, "a restart changes nothing");
        comes_back(&mut world, &before.state, 1);
        assert_eq!(world.pg(pg).config.primary, Some(DeviceId(1)));
        assert_eq!(world.pg(pg).config.in_sync, [member(1, 2)]);
    }
}

#[test]
fn a_replica_emptied_after_the_backup_does_not_count() {
    let Scenario { backup, pg, .. } = two_left_after_the_backup();
    let stale = State::load(backup.iter().cloned()).unwrap();
    let mut world = restored(&backup);
    comes_back(&mut world, &stale, 3);
    // SDS 1 was wiped and reports nothing. SDS 2 is lost.
    let nothing = State::default();
    comes_back(&mut world, &nothing, 1);
    world.ok(end(&["s2"]));
    let config = &world.pg(pg).config;
    assert_eq!(
        (config.primary, config.in_sync.clone()),
        (None, vec![member(2, 1)]),
        "2 may have the data, and 1 does not"
    );
    world.ok(register_sds(1, 41, 3));
    assert_eq!(world.pg(pg).config.primary, None, "not after another restart either");
}

#[test]
fn an_emptied_replica_stays_out_across_restarts() {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    let pg = world.pg_between(1, 2);
    world.ok(lost(1, 1));
    let Body::RegisterComponent(mut emptied) = register_sds(2, 12, 2) else { unreachable!() };
    emptied.devices[0].empty = true;
    world.ok(Body::RegisterComponent(emptied));
    assert_eq!(world.pg(pg).config.primary, None);
    world.ok(register_sds(2, 13, 3));
    assert_eq!(world.pg(pg).config.primary, None, "an emptied replica stays out after a restart");
    assert_eq!(world.pg(pg).config.in_sync, [member(2, 1)]);
}

#[test]
fn devices_and_pools_newer_than_the_backup_are_adopted_or_named() {
    let mut before = World::with_sds(2);
    let backup = before.state.dump();
    before.ok(super::testing::world::create_pool("late", 2, 8));
    let Body::RegisterComponent(mut two) = register_sds(1, 11, 2) else { unreachable!() };
    two.devices.push(proto::OpenedDevice { pool: "late".into(), ..opened(50, 1) });
    before.ok(Body::RegisterComponent(two));
    let Body::RegisterComponent(mut two) = register_sds(2, 12, 2) else { unreachable!() };
    two.devices.push(proto::OpenedDevice { pool: "late".into(), ..opened(60, 1) });
    before.ok(Body::RegisterComponent(two));
    assert_eq!(before.state.all_pgs().len(), 16);

    let mut world = restored(&backup);
    for (n, extra, id) in [(1_u8, 50_u8, 3_u32), (2, 60, 4)] {
        let Body::ReportGroups(known) = report(&world, &before.state, n, 20 + n, 3) else { unreachable!() };
        let late = before.state.all_pgs().filter(|pg| pg.replicas.contains(&DeviceId(id))).map(pg_report).collect();
        world.ok(Body::ReportGroups(proto::ReportGroups {
            device_uuid: vec![extra; 16],
            device_id: id,
            incarnation: 2,
            groups: late,
            ..known.clone()
        }));
        world.ok(Body::ReportGroups(known));
        let Body::RegisterComponent(mut start) = register_sds(n, 20 + n, 3) else { unreachable!() };
        start.devices.push(proto::OpenedDevice { device_id: id, ..opened(extra, 2) });
        world.ok(Body::RegisterComponent(start));
        assert_eq!(world.state.device(DeviceId(id)).unwrap().sds.get(), u32::from(n), "it keeps its id");
    }
    assert_eq!(world.state.recovery().unknown_pgs().count(), 8);
    let findings = world.findings();
    assert!(findings.iter().any(|text| text.contains("not in the backup")), "{findings:?}");
    world.ok(end(&[]));
    let event = world.state.event(world.state.revision()).unwrap();
    assert!(event.what.contains("8 placement groups are on devices but not in the backup"), "{}", event.what);
    assert!(world.state.all_pgs().all(|pg| world.state.pg_state(pg) == PgState::Active));
    assert!(world.reloaded() == world.state);
}

/// A volume that was deleted after the backup reappears, and no device has its data.
#[test]
fn a_volume_without_data_is_flagged_until_it_is_mapped() {
    let mut before = World::with_sds(2);
    let volumes = ["kept", "deleted"].map(|name| {
        let Answer::Created(created) = before.ok(create_volume(name, GIB)) else { unreachable!() };
        created.id
    });
    let backup = before.state.dump();
    let back = |names_vtrees: bool| {
        let mut world = restored(&backup);
        for n in [1, 2] {
            let Body::ReportGroups(known) = report(&world, &before.state, n, 20 + n, 2) else { unreachable!() };
            // Only the second device has data of the volume.
            let vtrees = if n == 2 && names_vtrees { vec![volumes[0]] } else { Vec::new() };
            world.ok(Body::ReportGroups(proto::ReportGroups { vtrees, names_vtrees, ..known }));
            world.ok(register_sds(n, 20 + n, 2));
        }
        world.ok(end(&[]));
        world
    };
    let without_data = |world: &World| {
        let missing = world.state.all_volumes().filter(|volume| volume.data == VolumeData::Missing);
        missing.map(|volume| volume.name.clone()).collect::<Vec<_>>()
    };
    assert_eq!(without_data(&back(false)), [""; 0], "servers of an older build list no volumes");
    let mut world = back(true);
    assert_eq!(without_data(&world), ["deleted"]);
    let event = world.state.event(world.state.revision()).unwrap();
    assert!(event.what.contains("no server has data for 1 volume"), "{}", event.what);
    assert!(world.why("volume deleted")[0].causes.iter().any(|cause| cause.what.contains("deleted after the backup")));
    assert!(world.reloaded() == world.state);
    world.ok(super::testing::world::create_sdc("c1"));
    world.ok(super::testing::world::map("deleted", "c1"));
    assert_eq!(without_data(&world), [""; 0]);
}

#[test]
fn nothing_is_removed_during_a_recovery() {
    let mut world = World::with_sds(3);
    world.ok(super::rebuild::replica_moves::drain("s3"));
    let mut back = restored(&world.state.dump());
    assert_eq!(back.state.rebuild().replicas_on(DeviceId(3)), 0, "as far as the backup knows");
    assert_eq!(back.refused(super::testing::world::delete(proto::Object::Sds, "s3")), ErrorCode::Precondition);
    assert_eq!(back.refused(Body::RemoveDevice(proto::RemoveDevice { device_id: 3 })), ErrorCode::Precondition);
    back.ok(end(&["s1", "s2", "s3"]));
    back.ok(super::testing::world::delete(proto::Object::Sds, "s3"));
}

#[test]
fn a_running_server_must_register_again() {
    let Scenario { backup, .. } = two_left_after_the_backup();
    let mut world = restored(&backup);
    // The process from the backup still runs. Verdicts about it are rejected until it has reported and registered.
    assert_eq!(world.refused(super::testing::world::returned(1, 1, 1)), ErrorCode::Precondition);
    assert_eq!(world.refused(lost(1, 1)), ErrorCode::Precondition);
    let older = proto::ReportGroups { generation: 1, ..report_of(&world) };
    assert_eq!(
        world.refused(Body::ReportGroups(older)),
        ErrorCode::ReportFirst,
        "the report is for another generation"
    );
}

/// After a restore, a heartbeat does not bring back a device that has not reported, whatever incarnation it names.
#[test]
fn a_heartbeat_does_not_readmit_a_device_that_has_not_reported() {
    let mut before = World::with_sds(3);
    let Body::RegisterComponent(mut two) = register_sds(1, 11, 2) else { unreachable!() };
    two.devices.push(opened(50, 1));
    let Answer::Registered(registered) = before.ok(Body::RegisterComponent(two)) else { panic!() };
    let silent = registered.device_ids[1];
    before.ok(create_volume("v", GIB));
    let mut world = restored(&before.state.dump());

    // The SDS comes back with one of its two devices.
    let first = report(&world, &before.state, 1, 21, 3);
    world.ok(first);
    world.ok(register_sds(1, 21, 3));
    let life = |device_id, incarnation| proto::DeviceLife { device_id, incarnation };
    world.ok(Body::SdsReturned(proto::SdsReturned {
        sds_id: 1,
        devices: vec![life(1, 3), life(silent, 1)],
        process_id: vec![21; 16],
    }));
    let device = |id: u32| world.state.device(DeviceId(id)).unwrap();
    assert!(device(1).alive && !device(1).awaited);
    assert!(!device(silent).alive && device(silent).awaited, "the device has not reported yet");
    assert_eq!(world.refused(end(&[])), ErrorCode::Precondition, "the recovery waits for the device");
}

fn report_of(world: &World) -> proto::ReportGroups {
    let Body::ReportGroups(report) = report(world, &State::default(), 1, 21, 2) else { unreachable!() };
    report
}

/// `State::check` must reject a PG with a primary during the recovery after a restore from backup.
#[test]
fn no_pg_is_served_during_a_recovery() {
    let Scenario { before, backup, pg } = two_left_after_the_backup();
    let mut world = restored(&backup);
    comes_back(&mut world, &before.state, 1);
    let id = world.pg(pg).id;
    let first: Member = world.pg(pg).config.in_sync[0];
    world.state.pgs.update(id, |pg| pg.config.primary = Some(first.device));
    let verdict = world.state.invariants().check().unwrap_err();
    assert!(verdict.contains("during a recovery"), "{verdict}");
}
