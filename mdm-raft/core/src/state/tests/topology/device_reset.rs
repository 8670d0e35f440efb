//! Tests of devices that their SDS refuses to use.

use pflex_proto::ids::{DeviceId, Revision, SdsId};

use crate::{
    command::{Answer, Body, ErrorCode, proto},
    state::{
        model::Severity,
        tests::testing::world::{GIB, World, create_volume, lost, opened, register_sds},
    },
};

/// SDS `n` reports its device as incomplete and requests permission to reinitialise it.
pub(crate) fn refuse(n: u8, process: u8) -> Body {
    Body::RefuseDevice(proto::RefuseDevice {
        sds_id: n.into(),
        process_id: vec![process; 16],
        uuid: vec![n; 16],
        path: format!("/dev/{n}"),
        why: "its directory is not mounted".into(),
        asks: true,
        incomplete: true,
        closed: true,
    })
}

fn reset(device_id: u32) -> Body {
    Body::ResetDevice(proto::ResetDevice { device_id, as_it_is: false })
}

/// SDS `n` starts again, without its device.
pub(crate) fn start_without(n: u8, process: u8) -> Body {
    let Body::RegisterComponent(mut bare) = register_sds(n, process, 1) else { unreachable!() };
    bare.devices.clear();
    Body::RegisterComponent(bare)
}

/// SDS `n` registers with `device`, which it had refused to use before.
fn start_with(n: u8, process: u8, device: proto::OpenedDevice) -> Body {
    let Body::RegisterComponent(mut start) = register_sds(n, process, 1) else { unreachable!() };
    start.devices = vec![device];
    Body::RegisterComponent(start)
}

#[track_caller]
pub(crate) fn ask(world: &mut World, n: u8, process: u8) -> (bool, String) {
    match world.ok(refuse(n, process)) {
        Answer::DeviceRefused(answer) => (answer.empty, answer.why_not),
        other => panic!("{other:?}"),
    }
}

fn used(n: u8) -> World {
    let mut world = World::with_sds(n);
    world.ok(create_volume("v", GIB));
    world
}

#[test]
fn a_device_that_no_pg_needs_is_reinitialized() {
    let mut world = used(3);
    assert_eq!(world.refused(refuse(1, 1)), ErrorCode::Precondition, "it is in service");
    world.ok(start_without(1, 11));
    assert_eq!(world.refused(refuse(1, 1)), ErrorCode::Stale, "from a replaced process");
    assert_eq!(ask(&mut world, 1, 11), (true, String::new()));
    let event = world.state.event(world.last_revision).unwrap();
    assert_eq!((event.kind.as_str(), event.object.as_str()), ("device.emptied", "device 1 of sds s1"));
    assert!(world.state.all_pgs().all(|pg| !pg.is_complete_on(DeviceId(1))), "no PG counts on the device");
    let before = world.state.events_after(Revision(0)).count();
    ask(&mut world, 1, 11);
    assert_eq!(world.state.events_after(Revision(0)).count(), before, "a repeated refusal creates no event");
    assert!(world.reloaded() == world.state);

    world.ok(start_with(1, 11, proto::OpenedDevice { device_id: 1, empty: true, ..opened(1, 2) }));
    let device = world.state.device(DeviceId(1)).unwrap();
    assert!(device.alive && device.refused.is_none());
    assert!(world.state.all_pgs().all(|pg| pg.config.member(DeviceId(1)).is_none()), "it joins like a new one");
}

#[test]
fn two_devices_with_the_last_replicas_are_not_both_reinitialized() {
    let mut world = used(2);
    // The site returns after a power loss. No failure was detected, so the state has both servers as alive.
    world.manual_activation = true;
    world.ok(start_without(1, 11));
    let (empty, why_not) = ask(&mut world, 1, 11);
    assert!(
        !empty && why_not.starts_with("no other replica serves placement groups 1.0, "),
        "the other has not answered yet"
    );
    world.ok(start_without(2, 12));
    for (n, process) in [(1, 11), (2, 12)] {
        assert!(!ask(&mut world, n, process).0, "s{n}");
    }
    let why = &world.why("device 1")[0];
    assert!(
        why.causes[0].what.contains("its directory is not mounted") && why.causes[0].what.contains("device reset 1")
    );
    assert!(world.why("sds s1")[0].causes.iter().any(|cause| cause.what.contains("not mounted")));

    // Once the directories are mounted again, both serve and no data is lost.
    world.ok(start_with(1, 11, proto::OpenedDevice { device_id: 1, ..opened(1, 2) }));
    world.ok(start_with(2, 12, proto::OpenedDevice { device_id: 2, ..opened(2, 2) }));
    assert!(world.state.all_pgs().all(|pg| pg.config.primary.is_some()));
    assert!(world.state.all_devices().all(|device| device.refused.is_none()));
}

#[test]
fn a_stale_replica_is_kept_while_its_pgs_have_no_primary() {
    let mut world = used(2);
    world.ok(lost(1, 1));
    world.ok(lost(2, 2));
    world.ok(start_without(1, 11));
    // The only in-sync replica is down, so this stale one may be the last resort.
    assert!(!ask(&mut world, 1, 11).0);
    world.ok(start_with(2, 12, proto::OpenedDevice { device_id: 2, ..opened(2, 2) }));
    assert!(ask(&mut world, 1, 11).0);
}

#[test]
fn an_operator_may_discard_a_needed_device() {
    let mut world = used(2);
    assert_eq!(world.refused(reset(9)), ErrorCode::NotFound);
    assert_eq!(world.refused(reset(1)), ErrorCode::Precondition, "it is in service");
    world.ok(lost(2, 2));
    world.ok(start_without(1, 11));
    assert_eq!(world.refused(reset(1)), ErrorCode::Precondition, "its server has not refused the device");
    assert!(!ask(&mut world, 1, 11).0);
    world.ok(reset(1));
    let event = world.state.event(world.last_revision).unwrap();
    assert_eq!((event.kind.as_str(), event.severity), ("device.reset", Severity::Critical));
    assert!(event.what.ends_with("8 placement groups had no other usable replica"), "{}", event.what);
    world.ok(start_without(1, 21));
    assert!(ask(&mut world, 1, 21).0, "also after a restart of its server");
    assert!(world.reloaded() == world.state);
    // The device's data is gone, so it must not serve as a replica.
    world.ok(start_with(1, 21, proto::OpenedDevice { device_id: 1, empty: true, ..opened(1, 2) }));
    assert!(world.state.all_pgs().all(|pg| pg.config.primary.is_none()));
    assert_eq!(world.refused(reset(1)), ErrorCode::Precondition);
}

#[test]
fn an_unreadable_device_is_named_and_cannot_be_reset() {
    let mut world = used(2);
    world.ok(start_without(1, 11));
    let Body::RefuseDevice(mut garbage) = refuse(1, 11) else { unreachable!() };
    garbage.uuid = Vec::new();
    garbage.asks = false;
    garbage.incomplete = false;
    world.ok(Body::RefuseDevice(garbage.clone()));
    assert_eq!(world.state.devices_of(SdsId(1)).next().unwrap().refused.as_ref().unwrap().why, garbage.why);
    assert_eq!(world.refused(reset(1)), ErrorCode::Precondition);
    garbage.path = "/dev/other".into();
    assert_eq!(world.refused(Body::RefuseDevice(garbage)), ErrorCode::NotFound);
}

#[test]
fn an_operator_may_use_older_files_if_there_are_no_others() {
    let mut world = used(2);
    world.manual_activation = true;
    world.ok(start_without(1, 11));
    world.ok(start_without(2, 12));
    assert!(!ask(&mut world, 1, 11).0, "no other replica has the data");
    world.ok(Body::TrackLosses(proto::TrackLosses {}));
    world.ok(Body::ResetDevice(proto::ResetDevice { device_id: 1, as_it_is: true }));
    assert!(world.findings().iter().any(|text| text.contains("device 1 continues from older files")));
    assert_eq!(world.state.event(world.last_revision).unwrap().severity, Severity::Critical);
    let Answer::DeviceRefused(answer) = world.ok(refuse(1, 11)) else { panic!("unexpected answer") };
    assert!(answer.as_it_is && !answer.empty, "{answer:?}");
    assert!(world.reloaded() == world.state);
    world.ok(start_with(1, 11, proto::OpenedDevice { device_id: 1, ..opened(1, 2) }));
    assert!(world.state.all_pgs().all(|pg| pg.config.primary == Some(DeviceId(1))), "it serves what it has");
}

#[test]
fn a_dead_disk_is_not_known_by_the_path_that_another_has_taken() {
    let mut world = World::with_sds(2);
    let register = |process, devices| {
        let Body::RegisterComponent(register) = register_sds(2, process, 1) else { unreachable!() };
        Body::RegisterComponent(proto::RegisterComponent { devices, ..register })
    };
    world.ok(register(3, vec![opened(2, 2), opened(3, 1)]));
    world.ok(register(4, vec![opened(3, 2)]));
    let says = |world: &World, words: &str| world.findings().iter().any(|finding| finding.contains(words));
    assert!(says(&world, "its disk is down (last seen at /dev/2)"), "{:?}", world.findings());
    world.ok(register(5, vec![proto::OpenedDevice { path: "/dev/2".into(), ..opened(3, 3) }]));
    assert!(says(&world, "its former path /dev/2 belongs to device 3 now"), "{:?}", world.findings());
    world.ok(Body::BeginContentChecks(proto::BeginContentChecks {}));
    world.now += 1_000;
    world.ok(register(6, Vec::new()));
    let topology = world.state.topology();
    for (id, path) in [(2, "/dev/2.absent"), (3, "/dev/2")] {
        let device = world.state.device(DeviceId(id)).unwrap();
        assert_eq!(topology.listed_path(device), path);
        assert_eq!(topology.device_refused_by(SdsId(2), &[], path), Some(device));
    }
}
