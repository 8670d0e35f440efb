//! Tests of rebuild jobs, which are derived from the placement groups (PGs) and have no commands of their own.

use pflex_proto::ids::{DeviceId, LogTime, PgId};

use crate::{
    command::{Body, proto},
    state::{
        limits::MAX_JOBS_KEPT,
        model::{Job, JobId, JobState},
        tests::{
            recovery::restored,
            testing::world::{
                GIB, POOL, World, create_pool, create_volume, delete, lost, opened, register_sds, returned,
            },
        },
    },
};

/// Returns three SDSs with a volume, which fixes the placement.
fn three() -> World {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    assert_eq!(world.state.rebuild().all_jobs().len(), 0, "every PG starts fully redundant");
    world
}

fn newest(world: &World) -> Job {
    world.state.rebuild().jobs_of(POOL).next_back().expect("the pool has a job").clone()
}

fn waits(world: &World) -> Vec<String> {
    world.state.rebuild().rebuild_waits_for(POOL, LogTime(world.now))
}

fn progress(job: &Job) -> (JobState, u32, u64) {
    (job.state, job.pgs_left, job.pgs_done)
}

/// Returns the PGs that have a primary and a replica to resync.
pub(crate) fn resyncable(world: &World) -> Vec<PgId> {
    let groups = world.state.all_pgs().filter(|pg| pg.config.primary.is_some());
    groups.filter(|pg| world.state.joiners(pg).next().is_some()).map(|pg| pg.id).collect()
}

/// Completes a PG's resyncs: its primary proposes all joining replicas.
pub(crate) fn complete_resync(world: &mut World, id: PgId) {
    world.activate_all();
    let pg = world.state.pg(id).unwrap();
    let primary = *pg.config.member(pg.config.primary.unwrap()).unwrap();
    let process = world.state.sds(primary.sds).unwrap().registration.as_ref().unwrap().process;
    let member =
        |device: u32, sds: u32, incarnation: u64| proto::Member { device_id: device, sds_id: sds, incarnation };
    let mut in_sync: Vec<proto::Member> =
        pg.config.in_sync.iter().map(|m| member(m.device.get(), m.sds.get(), m.incarnation.get())).collect();
    in_sync.extend(world.state.joiners(pg).map(|d| member(d.id.get(), d.sds.get(), d.incarnation.get())));
    let proposal = proto::Proposal {
        pool_id: id.pool.get(),
        index: id.index.get(),
        expected_epoch: pg.config.epoch.get(),
        in_sync,
        primary_device_id: 0,
        activate: false,
        lost_writes_device_id: 0,
        ..Default::default()
    };
    let result = world.propose(primary.sds.get() as u8, process.as_bytes()[0], proposal);
    assert!(result.accepted, "{}", result.why);
}

pub(crate) fn complete_all_resyncs(world: &mut World) {
    for id in resyncable(world) {
        complete_resync(world, id);
    }
}

fn event(world: &World) -> String {
    world.state.event(world.last_revision).map(|event| event.what.clone()).unwrap_or_default()
}

#[test]
fn a_server_failure_opens_a_rebuild_that_ends_at_full_redundancy() {
    let mut world = three();
    world.now += 1_000;
    world.ok(lost(3, 3));
    let job = newest(&world);
    let groups = world.state.all_pgs().filter(|pg| pg.replicas.contains(&DeviceId(3))).count() as u32;
    assert_eq!(progress(&job), (JobState::Waiting, groups, 0));
    assert_eq!(waits(&world), ["server s3 is down; rebuild on other devices starts in 10m (rebuild.delay_ms)"]);
    assert_eq!(job.why, "sds s3: is down (silent for 3 s)");
    assert!(
        event(&world).contains(&format!("rebuild 1 of pool p started for {groups} PGs (waiting)")),
        "{}",
        event(&world)
    );
    assert_eq!(job.opened.revision, world.last_revision);
    let pool_event = world.state.event(world.last_revision).and_then(|event| event.for_object("pool p"));
    assert_eq!(pool_event.map(|pool_event| pool_event.kind), Some("rebuild.begin"), "the pool's events have it");

    world.now += 5_000;
    world.ok(returned(3, 3, 1));
    let job = newest(&world);
    assert_eq!(progress(&job), (JobState::Running, groups, 0));
    assert!(waits(&world).is_empty());
    assert_eq!((job.since, job.eta_ms(LogTime(world.now))), (LogTime(world.now), None), "no ETA without progress");
    assert!(!event(&world).contains("rebuild"), "the rebuild is not started twice: {}", event(&world));

    let all = resyncable(&world);
    for (n, id) in (1..).zip(&all) {
        world.now += 100;
        complete_resync(&mut world, *id);
        let left = groups - n;
        assert_eq!((newest(&world).pgs_left, newest(&world).pgs_done), (left, u64::from(n)));
        if left > 0 {
            assert_eq!(newest(&world).eta_ms(LogTime(world.now)), Some(100 * u64::from(left)), "100 ms per PG");
        }
    }
    let job = newest(&world);
    assert_eq!(progress(&job), (JobState::Done, 0, u64::from(groups)));
    assert_eq!(
        job.duration_ms(LogTime(world.now + 77)),
        5_000 + 100 * u64::from(groups),
        "the duration stops at the end of the job"
    );
    let took = pflex_base::display::format_ms(5_000 + 100 * u64::from(groups));
    assert!(event(&world).ends_with(&format!("rebuild 1 of pool p finished after {took}")));
    assert!(world.reloaded() == world.state);
}

#[test]
fn nothing_is_written_where_nothing_changes() {
    let mut world = three();
    world.ok(lost(3, 3));
    world.ok(lost(3, 3));
    let rows = &world.last.as_ref().unwrap().rows;
    assert_eq!(rows.len(), 1, "only the position: {rows:?}");
}

#[test]
fn an_emptied_replica_is_rebuilt_and_a_joiner_waits_for_a_primary() {
    let mut world = three();
    let Body::RegisterComponent(mut emptied) = register_sds(1, 11, 2) else { unreachable!() };
    emptied.devices[0].empty = true;
    world.ok(Body::RegisterComponent(emptied));
    assert_eq!(newest(&world).state, JobState::Running, "the emptied replica can be resynced");
    assert_eq!(newest(&world).why, "sds s1: started on host1, version 1 with 1 device");

    // The PGs that SDS 1 shares with SDS 2 lose their resync source; those shared with SDS 3 keep theirs.
    world.ok(lost(2, 2));
    assert_eq!(newest(&world).state, JobState::Running);
    assert_eq!(waits(&world).len(), 2, "{:?}", waits(&world));
    world.ok(lost(3, 3));
    assert_eq!(newest(&world).state, JobState::Waiting);
    let waits = waits(&world);
    assert!(waits.iter().any(|wait| wait.ends_with("placement groups without a primary")), "{waits:?}");
    assert_eq!(world.state.rebuild().all_jobs().len(), 1, "one at a time");

    world.ok(returned(2, 2, 1));
    world.ok(returned(3, 3, 1));
    complete_all_resyncs(&mut world);
    assert_eq!(newest(&world).state, JobState::Done);
}

#[test]
fn a_pg_that_degrades_again_counts_again_and_progress_never_decreases() {
    let mut world = three();
    world.ok(lost(3, 3));
    world.ok(returned(3, 3, 1));
    let first = resyncable(&world)[0];
    complete_resync(&mut world, first);
    let before = newest(&world);
    world.ok(lost(3, 3));
    let job = newest(&world);
    assert_eq!((job.id, job.pgs_done, job.pgs_left), (before.id, 1, before.pgs_left + 1));
    assert_eq!((job.state, job.done_before), (JobState::Waiting, 1));
    world.ok(returned(3, 3, 1));
    complete_all_resyncs(&mut world);
    assert_eq!(newest(&world).state, JobState::Done);
}

#[test]
fn a_failed_device_of_an_active_server_is_named() {
    let mut world = World::with_sds(2);
    world.ok(create_volume("v", GIB));
    world.ok(Body::SdsLost(proto::SdsLost {
        sds_id: 2,
        devices: vec![proto::DeviceLife { device_id: 2, incarnation: 1 }],
        process_id: vec![2; 16],
        ..Default::default()
    }));
    let stuck = world.state.all_pgs().len();
    assert_eq!(
        waits(&world),
        [format!("device 2 on server s2 is down; no other fault domain has a device in service for {stuck} replicas")]
    );
}

#[test]
fn each_pool_has_its_own_rebuild_and_finished_ones_are_bounded() {
    let mut world = three();
    world.ok(create_pool("empty", 2, 4));
    for _ in 0..MAX_JOBS_KEPT + 3 {
        world.ok(lost(3, 3));
        assert_eq!(world.state.rebuild().all_jobs().filter(|job| !job.is_finished()).count(), 1);
        // Space the failures out, so that no readmission delay applies.
        world.now += 3_600_001;
        world.ok(returned(3, 3, 1));
        complete_all_resyncs(&mut world);
    }
    assert_eq!(world.state.rebuild().jobs_of(POOL).count(), MAX_JOBS_KEPT);
    assert_eq!(world.state.rebuild().jobs_of(POOL).next().unwrap().id, JobId(4), "the oldest jobs were dropped");
    assert_eq!(newest(&world).id, JobId(MAX_JOBS_KEPT as u64 + 3), "job ids are never reused");
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_deleted_pool_drops_its_rebuilds_and_a_newly_placed_one_needs_none() {
    let mut world = World::with_sds(3);
    world.ok(lost(3, 3));
    assert_eq!(newest(&world).state, JobState::Waiting);
    // The pool never held data, so a new server causes it to be placed again.
    world.ok(crate::state::tests::testing::world::create_sds("s4"));
    world.ok(register_sds(4, 4, 1));
    assert_eq!(newest(&world).state, JobState::Done, "{:?}", newest(&world));

    world.ok(lost(4, 4));
    world.ok(delete(proto::Object::Pool, "p"));
    assert_eq!(world.state.rebuild().all_jobs().len(), 0);
    assert!(world.reloaded() == world.state);
}

#[test]
fn rebuilds_survive_a_restore_and_wait_for_primaries() {
    let mut world = three();
    world.ok(lost(3, 3));
    world.ok(returned(3, 3, 1));
    let before = newest(&world);
    assert_eq!(before.state, JobState::Running);
    let restored = restored(&world.state.dump());
    let job = newest(&restored);
    assert_eq!((job.id, progress(&job)), (before.id, (JobState::Waiting, before.pgs_left, 0)));
    assert_eq!(waits(&restored), ["the cluster is recovering from a backup"]);
}

#[test]
fn a_device_without_replicas_opens_no_rebuild() {
    let mut world = three();
    let Body::RegisterComponent(mut two) = register_sds(1, 11, 2) else { unreachable!() };
    two.devices.push(opened(50, 1));
    world.ok(Body::RegisterComponent(two));
    assert_eq!(world.state.rebuild().all_jobs().len(), 0);
}
