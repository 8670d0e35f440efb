//! Tests of pool scrubs and disk fault counters: the effect of the commands, and when the leader proposes them.

use std::collections::BTreeMap;

use pflex_proto::ids::{DeviceId, Incarnation, LogTime, Revision};

use crate::{
    command::{Body, ErrorCode, proto},
    planner::scrub::{self, ReportedScrub},
    state::{
        model::{DeviceFaults, ScrubFindings, Severity},
        tests::testing::world::{GIB, World, create_volume, lost},
    },
};

/// The name of the default test pool.
const NAME: &str = "p";
const WEEK_MS: u64 = 604_800_000;

type Disks = BTreeMap<DeviceId, (DeviceFaults, ReportedScrub)>;

fn start() -> Body {
    Body::StartScrub(proto::StartScrub { pool: NAME.into() })
}

fn fault_report(unreadable_blocks: u64, repaired_blocks: u64) -> Body {
    Body::NoteDevice(proto::NoteDevice {
        device_id: 1,
        incarnation: 1,
        repaired_blocks,
        unreadable_blocks,
        ..Default::default()
    })
}

fn with_two() -> World {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    world
}

/// Builds the heartbeat data of both devices for scrub `pass`.
fn disk_reports(pass: u64, done: [bool; 2], repaired_blocks: u64) -> Disks {
    let disk = |n: u32| {
        let faults = DeviceFaults { incarnation: Incarnation(1), repaired_blocks, ..DeviceFaults::default() };
        let found = ScrubFindings { chunks: 10, bad_blocks: 1, ..ScrubFindings::default() };
        (DeviceId(n), (faults, ReportedScrub { pass, done: done[n as usize - 1], as_of: Revision(u64::MAX), found }))
    };
    [1, 2].map(disk).into()
}

fn last(world: &World) -> (Severity, String) {
    let event = world.state.events_after(Revision(0)).last().expect("an event was recorded");
    (event.severity, event.what.clone())
}

#[test]
fn the_disk_that_lost_blocks_is_named_for_good_and_the_one_that_found_them_is_not() {
    let mut world = with_two();
    world.ok(super::content_checks::begin());
    let mut disks = disk_reports(0, [false; 2], 0);
    disks.get_mut(&DeviceId(1)).unwrap().0.repaired_blocks = 512;
    disks.get_mut(&DeviceId(2)).unwrap().0.scrub_bad_blocks = 512;
    let [note] = &scrub::commands(&world.state, LogTime(0), &disks)[..] else { panic!("only one disk is damaged") };
    world.ok(note.clone());
    world.ok(crate::state::tests::testing::world::register_sds(1, 9, 2));
    world.ok(Body::NoteDevice(proto::NoteDevice {
        device_id: 1,
        incarnation: 2,
        repaired_blocks: 1,
        ..Default::default()
    }));
    let mut findings = world.assess(&Default::default());
    findings.retain(|finding| finding.code == pflex_proto::health::Code::DiskDamaged);
    let [finding] = &findings[..] else { panic!("{findings:?}") };
    assert!(finding.object.to_string().contains("1 of sds s1") && finding.cause.ends_with("513 so far"), "{finding:?}");
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_pool_is_scrubbed_when_it_is_due_and_once_at_a_time() {
    let mut world = with_two();
    let idle = disk_reports(0, [false; 2], 0);
    let asks = |world: &World, after: u64, disks: &Disks| scrub::commands(&world.state, LogTime(after), disks);
    assert!(asks(&world, WEEK_MS - 1, &idle).is_empty());
    assert!(matches!(&asks(&world, WEEK_MS, &idle)[..], [Body::StartScrub(start)] if start.pool == NAME));
    world.ok(start());
    assert_eq!(world.refused(start()), ErrorCode::Precondition);
    let pool = world.state.pool_by_name(NAME).unwrap();
    assert_eq!(pool.scrub.map(|scrub| (scrub.pass, scrub.is_running())), Some((1, true)));
    // The scrub ends when all devices have finished the scrub with the same number.
    let now = world.now + 10 * WEEK_MS;
    for (pass, done) in [(0, [true; 2]), (1, [true, false]), (2, [true; 2])] {
        assert!(asks(&world, now, &disk_reports(pass, done, 0)).is_empty(), "{pass} {done:?}");
    }
    assert!(asks(&world, now, &Disks::new()).is_empty(), "no device has reported");
    let mut gone = with_two();
    gone.ok(start());
    gone.ok(lost(1, 1));
    gone.ok(lost(2, 2));
    assert!(
        asks(&gone, now, &disk_reports(1, [true; 2], 0)).is_empty(),
        "no device is in service, so nothing was scrubbed"
    );
    // A device with an outdated map may have missed a placement group for which it has since become primary.
    let newest = world.state.all_pgs().map(|pg| pg.since).max().unwrap();
    for (as_of, is_over) in [(Revision(newest.get() - 1), false), (newest, true)] {
        let mut disks = disk_reports(1, [true; 2], 0);
        disks.get_mut(&DeviceId(2)).unwrap().1.as_of = as_of;
        assert_eq!(!asks(&world, now, &disks).is_empty(), is_over, "as of {as_of}");
    }
    let end = asks(&world, now, &disk_reports(1, [true; 2], 0)).remove(0);
    world.ok(end.clone());
    assert_eq!(last(&world).0, Severity::Warning, "{}", last(&world).1);
    let scrub = world.state.pool_by_name(NAME).unwrap().scrub.unwrap();
    assert_eq!((scrub.is_running(), scrub.found.chunks, scrub.found.bad_blocks), (false, 20, 2));
    assert_eq!(world.refused(end), ErrorCode::Precondition, "a scrub ends only once");
    world.ok(start());
    assert_eq!(world.state.pool_by_name(NAME).unwrap().scrub.unwrap().pass, 2);
    assert!(world.reloaded() == world.state);
}

#[test]
fn disk_faults_are_reported_once_with_the_increase() {
    let mut world = with_two();
    let events = |world: &World| world.state.events_after(Revision(0)).count();
    world.ok(fault_report(0, 3));
    assert_eq!(last(&world), (Severity::Warning, "3 unreadable blocks were repaired from another replica".into()));
    let before = events(&world);
    world.ok(fault_report(0, 3));
    assert_eq!(events(&world), before, "a repeated report creates no event");
    world.ok(fault_report(2, 5));
    let (severity, what) = last(&world);
    assert_eq!(severity, Severity::Critical);
    assert!(
        what.starts_with("2 reads of blocks that are unreadable on every replica")
            && what.contains("; 2 unreadable blocks were repaired"),
        "{what}"
    );
    let stale = Body::NoteDevice(proto::NoteDevice { device_id: 1, incarnation: 9, ..Default::default() });
    assert_eq!(world.refused(stale), ErrorCode::Precondition);
    assert!(world.reloaded() == world.state);
}

#[test]
fn the_leader_records_increased_counters_once_a_minute() {
    let mut world = with_two();
    let notes = |world: &World, now: u64, repaired: u64| {
        scrub::commands(&world.state, LogTime(now), &disk_reports(0, [false; 2], repaired))
            .into_iter()
            .filter(|body| matches!(body, Body::NoteDevice(_)))
            .collect::<Vec<_>>()
    };
    let now = world.now;
    assert!(notes(&world, now, 0).is_empty());
    for body in notes(&world, now, 4) {
        world.ok(body);
    }
    let now = world.now;
    assert!(notes(&world, now + 1_000, 9).is_empty(), "not every second");
    assert_eq!(notes(&world, now + 60_000, 9).len(), 2);
    assert!(notes(&world, now + 60_000, 4).is_empty(), "no counter increased");
}
