//! Tests of the invariant checks: each injects a fault into a valid state, which `check` or `check_step` must report.

use pflex_proto::ids::{
    ByteCount, ClientId, DeviceId, Epoch, KeyId, LayerId, LogTime, PgId, PgIndex, PoolId, Revision, SdcId, SdsId,
    TokenId, VolumeEpoch, VolumeId, VtreeId,
};

use super::{
    auth::secret_rotation::{rotate, sign},
    rebuild::jobs::{complete_all_resyncs, complete_resync, resyncable},
    testing::world::{GIB, POOL, World, create_sdc, create_volume, lost, map, member, register_sdc, returned},
};
use crate::{
    command::{Body, Request, proto},
    state::{
        State,
        limits::MAX_REJECTION_SOURCES,
        model::{
            BarrierId, Job, JobId, JobState, Link, Moment, Pg, PolicyId, Pool, RejectedTokens, RejectionCounts,
            RejectionSource, Volume, VolumeTree, WritePolicy,
        },
    },
};

const DONE: (PoolId, JobId) = (POOL, JobId(1));
/// The fixture's rebuild job, which waits for the third server to return.
const REBUILD: (PoolId, JobId) = (POOL, JobId(2));
/// A snapshot of volume 1, in tree 1.
const SNAPSHOT: VolumeId = VolumeId(3);
/// The open snapshot barrier of volume 2.
const OPEN: BarrierId = BarrierId(2);
const PG: PgId = PgId { pool: POOL, index: PgIndex(0) };

/// A valid MDM state with something in every table that the invariant check looks at.
fn good() -> State {
    let mut world = World::with_sds(3);
    world.ok(create_volume("v", GIB));
    world.ok(create_sdc("c"));
    world.ok(register_sdc("c", 1));
    world.ok(map("v", "c"));
    world.ok(Body::IssueTokens(proto::IssueTokens {
        sdc_id: 1,
        process_id: vec![1; 16],
        volume_ids: vec![1],
        plans: vec![],
    }));
    world.ok(Body::OpenClientSession(proto::OpenClientSession { name: "t".into(), user_id: 0 }));
    let request = Request { client: ClientId(1), sequence: 1.into(), low_water: 0.into() };
    world.apply_once(request, create_sdc("d"));
    world.ok(create_volume("w", GIB));
    super::snapshot::barrier::take_snapshots(&mut world, &[("v", "monday")]);
    // One finished rebuild, and one that is partly done and waiting.
    world.ok(lost(2, 2));
    world.ok(returned(2, 2, 1));
    complete_all_resyncs(&mut world);
    world.ok(lost(3, 3));
    world.ok(returned(3, 3, 1));
    let first = resyncable(&world)[0];
    complete_resync(&mut world, first);
    world.ok(lost(3, 3));
    world.ok(super::snapshot::barrier::begin(&[("w", "monday")]));
    assert_eq!(world.state.invariants().check(), Ok(()));
    world.state
}

#[track_caller]
fn assert_detected(plant: impl FnOnce(&mut State), words: &str) {
    let mut state = good();
    plant(&mut state);
    state.refresh_names();
    state.refresh_totals();
    let verdict = state.invariants().check();
    assert!(verdict.as_ref().is_err_and(|why| why.contains(words)), "injected {words:?}, found {verdict:?}");
}

#[test]
fn check_finds_an_index_that_differs_from_its_table() {
    assert_detected(|s| s.volumes.clear_index(), "the index of volumes");
    assert_detected(|s| s.trees.clear_index(), "the index of trees");
    assert_detected(|s| s.mappings.clear_index(), "the index of mappings");
}

#[test]
fn check_finds_bad_sources_of_refused_tokens() {
    let row = |sdc: u32, reported_at| RejectedTokens {
        source: RejectionSource { sdc: SdcId(sdc), address: [10, 0, 0, 1].into() },
        refused: RejectionCounts::default(),
        reported: RejectionCounts::default(),
        reported_at,
        first: LogTime(1),
        last: LogTime(1),
        by: SdsId(1),
    };
    assert_detected(|s| s.bad_tokens.put(row(1, None)), "were never reported");
    let many = 0..=u32::try_from(MAX_REJECTION_SOURCES).unwrap() + 1;
    assert_detected(
        |s| many.for_each(|sdc| s.bad_tokens.put(row(sdc, Some(LogTime(1))))),
        "sources of rejected IO tokens are kept",
    );
}

#[test]
fn check_finds_bad_pgs() {
    assert_detected(|s| s.pgs.update(PG, |pg| pg.replicas[1] = pg.replicas[0]), "two replicas");
    assert_detected(|s| s.pgs.update(PG, |pg| pg.config.in_sync.clear()), "no in-sync replica");
    assert_detected(|s| s.pgs.update(PG, |pg| pg.config.primary = None), "although an in-sync replica is alive");
    assert_detected(|s| s.pgs.update(PG, |pg| pg.config.primary = Some(DeviceId(77))), "not a live in-sync replica");
    assert_detected(
        |s| s.pgs.update(PG, |pg| pg.lost_unflushed = [DeviceId(77)].into()),
        "marked as having lost unflushed writes",
    );
    assert_detected(
        |s| s.pgs.update(PG, |pg| pg.lost_unflushed = [pg.config.in_sync[0].device].into()),
        "waits for a replica with unflushed writes",
    );
    assert_detected(|s| s.pgs.update(PG, |pg| pg.config.in_sync[0].incarnation.0 = 9), "never had");
    assert_detected(|s| s.pgs.update(PG, |pg| pg.config.in_sync.push(member(77, 1))), "not assigned a replica");
    assert_detected(|s| drop(s.pgs.remove(PG)), "of 8 PGs placed");
    assert_detected(|s| s.pools.update(POOL, |pool| pool.pg_count = 16), "8 of 16 PGs placed");
    assert_detected(|s| s.pools.update(POOL, |pool| pool.first_pg_count = 16), "was created with 16 PGs and has 8");
    assert_detected(|s| s.pools.update(POOL, |pool| pool.first_pg_count = 3), "was created with 3 PGs");
    assert_detected(|s| drop(s.devices.remove(DeviceId(1))), "does not exist");
    assert_detected(|s| s.devices.update(DeviceId(1), |d| d.alive = false), "not a live in-sync replica");
    assert_detected(
        |s| s.devices.update(DeviceId(1), |d| d.down_since = Some(LogTime(7))),
        "in service but marked as down",
    );
    // Replica moves without a target, onto another replica and from a non-replica; then one replica too many.
    assert_detected(|s| s.pgs.update(PG, |pg| pg.leaving = Some(pg.replicas[0])), "replicas");
    assert_detected(
        |s| {
            s.pgs.update(PG, |pg| {
                pg.replicas.push(pg.replicas[1]);
                pg.leaving = Some(pg.replicas[0]);
            });
        },
        "to a device that has one",
    );
    assert_detected(
        |s| {
            s.pgs.update(PG, |pg| {
                pg.replicas.push(DeviceId(3));
                pg.leaving = Some(DeviceId(77));
            });
        },
        "which has none",
    );
    assert_detected(|s| s.pgs.update(PG, |pg| pg.replicas.push(DeviceId(3))), "replicas");
    assert_detected(
        |s| s.totals.moving.entry(POOL).or_default().extend([(DeviceId(1), 1)]),
        "to move and no rebalance",
    );
    // The invariant check must detect a replica move that ignores the in-sync set.
    assert_detected(
        |s| {
            s.pgs.update(PG, |pg| {
                let primary = pg.config.primary;
                let to = (1..=3).map(DeviceId).find(|id| !pg.replicas.contains(id)).unwrap();
                pg.replicas.iter_mut().filter(|device| Some(**device) == primary).for_each(|device| *device = to);
            });
        },
        "in sync but not assigned a replica",
    );
    assert_detected(
        |s| {
            for id in 1..=3 {
                s.sds.update(id.into(), |sds| sds.fault_set = Some(1.into()));
            }
        },
        "invalid fault set",
    );
}

#[test]
fn check_finds_bad_names_volumes_sessions_and_tokens() {
    assert_detected(
        |s| {
            let twin = Volume { id: VolumeId(9), ..s.volumes.get(VolumeId(1)).unwrap().clone() };
            s.volumes.put(twin);
        },
        "name",
    );
    assert_detected(|s| s.volumes.update(VolumeId(1), |v| v.size = ByteCount(1)), "bad size");
    assert_detected(|s| s.totals.provisioned.clear(), "byte totals of pools");
    assert_detected(|s| s.totals.capacity.clear(), "byte totals of pools");
    assert_detected(|s| drop(s.volumes.remove(VolumeId(1))), "is mapped but does not exist");
    assert_detected(|s| drop(s.sdcs.remove(SdcId(1))), "has a mapping but does not exist");
    assert_detected(
        |s| s.sessions.update(ClientId(1), |session| session.stored_weight = 7),
        "counts 7 stored request results",
    );
    assert_detected(|s| drop(s.sessions.remove(ClientId(1))), "no session");
    assert_detected(|s| s.tokens.update(TokenId(1), |token| token.link = Link([1; 32])), "hash chain");
    assert_detected(|s| s.pools.update(POOL, |pool| pool.used = false), "is not marked as used");
}

/// Rebuild jobs are derived from the placement groups (PGs), so any difference must be found.
#[test]
fn check_finds_bad_rebuilds() {
    assert_detected(|s| s.totals.missing.clear(), "differ from the PGs");
    assert_detected(|s| s.jobs.update(REBUILD, |job| job.pgs_left += 1), "instead of");
    assert_detected(|s| s.jobs.update(REBUILD, |job| job.state = JobState::Running), "instead of");
    assert_detected(|s| s.jobs.update(REBUILD, |job| job.state = JobState::Done), "half finished");
    assert_detected(|s| drop(s.jobs.remove(REBUILD)), "has no rebuild");
    assert_detected(|s| s.jobs.update(REBUILD, |job| job.done_before = 9), "progress decreased");
    assert_detected(
        |s| {
            let newer = Job { id: JobId(3), ..s.jobs.get(REBUILD).unwrap().clone() };
            s.jobs.put(newer);
        },
        "a newer job",
    );
    assert_detected(
        |s| {
            let job = s.jobs.remove(REBUILD).unwrap();
            s.jobs.put(Job { id: JobId(3), ..job });
        },
        "never allocated",
    );
    assert_detected(
        |s| {
            let of_nobody = Job { pool: 9.into(), ..s.jobs.get(REBUILD).unwrap().clone() };
            s.jobs.put(of_nobody);
        },
        "no such pool",
    );
    // The invariant check must detect PGs that become fully redundant without their rebuild job's update.
    assert_detected(
        |s| {
            let all: Vec<PgId> = s.pgs.values().map(|pg| pg.id).collect();
            for id in all {
                s.pgs.update(id, |pg| pg.replicas.retain(|device| device.get() != 3));
            }
            let pool = s.pools.get(POOL).unwrap().clone();
            s.pools.put(Pool { copies: 1, ..pool });
            s.pgs.values().map(|pg| pg.id).collect::<Vec<_>>().into_iter().for_each(|id| {
                s.pgs.update(id, |pg| {
                    let primary = pg.config.primary.unwrap();
                    pg.replicas.retain(|device| *device == primary);
                    pg.config.in_sync.retain(|member| member.device == primary);
                });
            });
        },
        "is fully redundant",
    );
}

#[test]
fn check_finds_overwritten_snapshots_and_missing_trees() {
    const V: VolumeId = VolumeId(1);
    const W: VolumeId = VolumeId(2);
    let settled = |s: &mut State| s.snapshots_mut().release_unreferenced_layers(Revision(1));
    assert_detected(|s| s.volumes.update(V, |v| v.head = LayerId(0)), "which has child layers");
    assert_detected(
        |s| {
            let twin = Volume { id: VolumeId(9), name: "x".into(), ..s.volumes.get(V).unwrap().clone() };
            s.volumes.put(twin);
        },
        "which another volume uses",
    );
    assert_detected(|s| s.volumes.update(V, |v| v.head = LayerId(77)), "is not alive");
    assert_detected(|s| s.volumes.update(V, |v| v.policy = Some(PolicyId(9))), "a deleted schedule");
    assert_detected(|s| drop(s.trees.remove(VtreeId(1))), "has snapshot layers and no volume tree");
    assert_detected(|s| s.trees.update(VtreeId(1), |tree| tree.pool = PoolId(7)), "another pool than its volume tree");
    assert_detected(|s| s.trees.update(VtreeId(1), |tree| tree.layers.runs = 0), "is invalid");
    assert_detected(
        |s| {
            let orphan = VolumeTree { id: VtreeId(99), ..s.trees.get(VtreeId(1)).unwrap().clone() };
            s.trees.put(orphan);
        },
        "has no volume",
    );
    assert_detected(|s| drop(s.volumes.remove(SNAPSHOT)), "unreferenced layers");
    assert_detected(
        |s| s.sds.update(SdsId(1), |sds| sds.registration.as_mut().unwrap().supports_layers = false),
        "would write over volume tree",
    );
    assert_detected(|s| s.volumes.update(W, |w| w.barrier = None), "unreferenced layers");
    assert_detected(
        |s| {
            s.volumes.update(W, |w| w.barrier = None);
            settled(s);
        },
        "is not marked as part of snapshot barrier",
    );
    assert_detected(
        |s| {
            s.barriers.remove(OPEN);
            settled(s);
        },
        "in a snapshot barrier that has ended",
    );
    assert_detected(
        |s| {
            s.barriers.update(OPEN, |barrier| barrier.volumes[0].from = LayerId(1));
            settled(s);
        },
        "is not on the layer that snapshot barrier",
    );
    assert_detected(|s| s.barriers.update(OPEN, |barrier| barrier.volumes[0].name = "v".into()), "which exists");
}

/// Covers the snapshot barrier and volume layer rules (layer rules L4, L5, L12), and that the data visible to a volume
/// never changes.
#[test]
fn check_step_finds_invalid_barriers_and_lost_layers() {
    const TREE: VtreeId = VtreeId(1);
    let another_primary = |s: &mut State| {
        let pg = s.pgs.values().find(|pg| pg.config.in_sync.len() == 2).expect("some PGs are fully redundant").clone();
        let other = pg.config.in_sync.iter().find(|member| Some(member.device) != pg.config.primary).copied();
        s.pgs.update(pg.id, |pg| {
            pg.config.epoch = pg.config.epoch.next();
            pg.config.primary = other.map(|member| member.device);
        });
    };
    let made_of_nothing = |s: &mut State| {
        s.barriers.update(OPEN, |barrier| barrier.void = Some("planted".into()));
        s.barriers.drain(&mut Vec::new());
        s.barriers.remove(OPEN);
        s.volumes.update(SNAPSHOT, |snapshot| snapshot.created_by_barrier = Some(OPEN));
    };
    type Plant<'a> = &'a dyn Fn(&mut State);
    let steps: [(Plant<'_>, &str); 7] = [
        (&another_primary, "a snapshot barrier attempt continues although pg"),
        (&made_of_nothing, "was void and created a volume"),
        (
            &|s| s.trees.update(TREE, |tree| tree.layers.live.retain(|node| node.layer != LayerId(0))),
            "has forgotten layer 0",
        ),
        (&|s| s.trees.update(TREE, |tree| tree.layers.live[1].below = None), "changed its view of snapshot layer"),
        (&|s| s.volumes.update(VolumeId(1), |v| v.head = LayerId(0)), "went back to snapshot layer 0"),
        (&|s| s.volumes.update(SNAPSHOT, |snapshot| snapshot.head = LayerId(1)), "has changed"),
        (&|s| s.volumes.update(VolumeId(1), |v| v.frozen = true), "has changed"),
    ];
    for (plant, words) in steps {
        let mut state = good();
        plant(&mut state);
        let verdict = state.invariants().check_step();
        assert!(verdict.as_ref().is_err_and(|why| why.contains(words)), "injected {words:?}, found {verdict:?}");
    }
}

#[test]
fn check_finds_secrets_that_do_not_fit_their_tokens() {
    let forget = |s: &mut State| {
        s.secrets.remove(KeyId(1));
    };
    assert_detected(forget, "signing generation of the IO token secret is missing");
    assert_detected(|s| s.secrets.update(KeyId(1), |row| row.last_expiry = Some(LogTime(5))), "missing or retired");
    let mut rotated = World { state: good(), revision: 1_000, now: 2_000, ..World::default() };
    rotated.ok(rotate());
    rotated.ok(sign(2));
    let mut state = rotated.state;
    state.secrets.update(KeyId(1), |row| row.last_expiry = Some(LogTime(5)));
    assert!(state.invariants().check().unwrap_err().contains("outlives its secret"));
}

/// Restarts all replicas of a writeback PG without changing its volatility id (safety rule S14).
fn all_restart(state: &mut State) {
    state.pools.update(POOL, |pool| pool.write_policy = WritePolicy::Writeback);
    state.pgs.update(PG, |pg| {
        pg.config.epoch = pg.config.epoch.next();
        pg.config.in_sync.iter_mut().for_each(|member| member.incarnation = member.incarnation.next());
    });
}

#[test]
fn check_step_finds_counters_that_do_not_grow() {
    let step = |plant: fn(&mut State)| {
        let mut state = good();
        plant(&mut state);
        state.invariants().check_step()
    };
    assert_eq!(step(|_| {}), Ok(()));
    type Plant = fn(&mut State);
    let steps: [(Plant, &str); 17] = [
        (|s| s.pgs.update(PG, |pg| pg.config.primary = None), "epoch"),
        (|s| s.pgs.update(PG, |pg| pg.config.epoch = Epoch(0)), "epoch"),
        (all_restart, "lost its unflushed writes and kept"),
        (|s| s.devices.update(DeviceId(1), |d| d.incarnation.0 = 0), "older incarnation"),
        (|s| s.devices.update(DeviceId(1), |d| d.alive = false), "went down without a timestamp"),
        (
            |s| s.devices.update(DeviceId(3), |d| d.down_since = Some(LogTime(5))),
            "changed the time at which it went down",
        ),
        // The third SDS is down, so the first has the only replica of some PGs.
        (|s| s.sds.update(1.into(), |sds| sds.maintenance = Some(Moment::default())), "with the only replica"),
        (enter_maintenance_as_primary, "as the primary of pg"),
        (reassign_in_sync_replica, "reassigned an in-sync replica"),
        // The invariant check must detect incomplete PG splits.
        (|s| s.pools.update(POOL, |pool| pool.first_pg_count = 4), "changed its initial PG count"),
        (|s| s.pools.update(POOL, |pool| pool.pg_count = 4), "from 8 PGs to 4"),
        (|s| s.pools.update(POOL, |pool| pool.pg_count = 16), "PGs in an old epoch"),
        (|s| split_and_corrupt(s, |pg| pg.config.epoch.0 += 1), "differs from its parent pg 1.0"),
        (|s| split_and_corrupt(s, |pg| pg.config.primary = None), "differs from its parent pg 1.0"),
        (|s| s.volumes.update(VolumeId(1), |v| v.epoch = VolumeEpoch(0)), "older epoch"),
        (|s| s.jobs.update(REBUILD, |job| job.pgs_done = 0), "rebuild 2 decreased"),
        (|s| s.jobs.update(DONE, |job| job.pgs_done = 9), "after it was done"),
    ];
    for (plant, words) in steps {
        let verdict = step(plant);
        assert!(verdict.as_ref().is_err_and(|why| why.contains(words)), "injected {words:?}, found {verdict:?}");
    }
}

/// Puts an SDS into maintenance that has no sole replica but keeps its primary roles.
fn enter_maintenance_as_primary(state: &mut State) {
    let alone: Vec<PgId> = state.pgs.values().filter(|pg| pg.config.in_sync.len() == 1).map(|pg| pg.id).collect();
    for id in alone {
        state.pgs.remove(id);
    }
    state.sds.update(1.into(), |sds| sds.maintenance = Some(Moment::default()));
}

/// Splits the pool's PGs, then corrupts one child PG with `plant`.
fn split_and_corrupt(state: &mut State, plant: impl FnOnce(&mut Pg)) {
    state.pgs_mut().split_pool_once(POOL);
    state.pgs.update(PgId { index: PgIndex(8), ..PG }, plant);
}

/// Reassigns an in-sync replica, whose writes might exist nowhere else.
fn reassign_in_sync_replica(state: &mut State) {
    let in_sync = |pg: &&Pg| pg.config.in_sync.len() == 2;
    let pg = state.pgs.values().find(in_sync).expect("some PGs are fully redundant").clone();
    let from = pg.config.in_sync[1].device;
    let to = state.devices.keys().find(|id| !pg.replicas.contains(id)).expect("three devices");
    state.pgs.update(pg.id, |pg| {
        pg.config.epoch = pg.config.epoch.next();
        pg.config.in_sync.truncate(1);
        pg.replicas.iter_mut().filter(|device| **device == from).for_each(|device| *device = to);
    });
}

#[test]
fn a_damaged_row_stops_the_load() {
    let state = good();
    for barrier in 0..3_usize {
        let rows = state.dump().into_iter().map(|(table, key, value)| {
            let value = match barrier {
                0 => value[..value.len().min(1) / 2].into(),
                1 => [&[99][..], &value[1..]].concat().into(),
                _ => [&value[..], &[0xff]].concat().into(),
            };
            (table, key, value)
        });
        assert!(State::load(rows).is_err(), "damage {barrier} was loaded");
    }
}
