//! Random command sequences over every command. A failure prints its seed; `PFLEX_SEED` reruns one.
//!
//! Each apply runs `check` and `check_step` (debug builds). In addition, the rows written after any prefix load to the
//! same state, and a second state machine fed the same log has the same state, outcomes and rows.

use std::collections::BTreeMap;

use pflex_proto::ids::{DeviceId, Epoch, LogTime, PgId};
use rand::{RngExt as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;

use super::cuts::{abandon, begin, end, retry};
use super::homes::move_replicas;
use super::joining::{create_ca, create_join_token, join};
use super::leads::transfer_primaries;
use super::maintenance::{enter, exit};
use super::moves::{cancel, drain, drain_device, move_live, rebalance};
use super::policies::{assign_policy, delete_policy, set_policy};
use super::protected::protect;
use super::refused::refuse;
use super::secrets::{drop_old, rotate, sign};
use super::snapshots::{clone, protect as protect_snapshot, thaw};
use super::topology::{assign, create_fault_set, rename};
use super::users::{change_user, create_key, create_user, delete_user, open_login};
use super::world::{
    GIB, World, batch_verdicts, create_pool, create_sdc, create_volume, delete, lost, map, opened, register_sdc,
    returned, split_pgs, unmap,
};
use crate::{
    command::{Answer, Body, Request, proto},
    testing::{Seeds, rng},
    upkeep::{homes::RebuildInputs, leads::BalancerState, moves::MoveInputs},
};

const STEPS: usize = 250;

/// The generator's record of earlier commands, used to repeat them late or with errors.
#[derive(Default)]
struct GeneratorState {
    /// Process and incarnation of each SDS's last start.
    starts: BTreeMap<u8, (u8, u64)>,
    /// The session's client id and next sequence number.
    client: Option<(u64, u64)>,
    /// The last request in the session, for a retry.
    last: Option<(Request, Body, crate::command::Outcome)>,
    processes: u8,
    /// Injected bug: the session table drops an outcome before the retry.
    forgets: bool,
    /// Generate snapshot commands too.
    snapshots: bool,
}

fn name(rng: &mut ChaCha8Rng, prefix: &str, n: u32) -> String {
    format!("{prefix}{}", rng.random_range(1..=n))
}

fn start_sds(rng: &mut ChaCha8Rng, memory: &mut GeneratorState) -> Body {
    let n = rng.random_range(1..=5_u8);
    let (process, incarnation) = memory.starts.get(&n).copied().unwrap_or((0, 0));
    // Mostly a proper restart; now and then a retry or a process with an old incarnation.
    let (process, incarnation) = if rng.random_bool(0.8) {
        memory.processes = memory.processes.wrapping_add(1);
        (memory.processes, incarnation + 1)
    } else {
        (process, incarnation.max(1))
    };
    memory.starts.insert(n, (process, incarnation));
    let mut devices = vec![proto::OpenedDevice { empty: rng.random_bool(0.1), ..opened(n, incarnation) }];
    if rng.random_bool(0.3) {
        devices.push(opened(100 + n, incarnation));
    }
    if rng.random_bool(0.05) {
        devices.clear();
    }
    Body::RegisterComponent(proto::RegisterComponent {
        kind: proto::Kind::Sds.into(),
        name: format!("s{n}"),
        process_id: vec![process; 16],
        host: Some(super::world::host(n)),
        devices,
        // Now and then an older build.
        follows_doubling: rng.random_bool(0.95),
        follows_layers: !memory.snapshots || rng.random_bool(0.98),
        ..Default::default()
    })
}

fn random_proposal(rng: &mut ChaCha8Rng, world: &World) -> Option<Body> {
    let pgs: Vec<_> = world.state.all_pgs().collect();
    let pg = *pgs.choose(rng)?;
    let primary = pg.config.primary.and_then(|device| pg.config.member(device))?;
    let process = world.state.sds(primary.sds)?.registration.as_ref()?.process;
    if !pg.is_activated() && rng.random_bool(0.7) {
        let proposals = vec![proto::Proposal {
            pool_id: pg.id.pool.get(),
            index: pg.id.index.get(),
            expected_epoch: pg.config.epoch.get(),
            activate: true,
            ..Default::default()
        }];
        let (sds_id, process_id) = (primary.sds.get(), process.as_bytes().to_vec());
        return Some(Body::ReconfigurePgs(proto::ReconfigurePgs { sds_id, process_id, proposals }));
    }
    let mut in_sync = pg.config.in_sync.clone();
    if rng.random_bool(0.5) {
        in_sync.extend(world.state.joiners(pg).map(|d| pflex_proto::ids::Member {
            device: d.id,
            sds: d.sds,
            incarnation: d.incarnation,
        }));
    } else {
        in_sync.retain(|_| rng.random_bool(0.6));
    }
    let late = u64::from(rng.random_bool(0.1));
    // Occasionally report a replica as rolled back (S26).
    let older = pg.config.in_sync.choose(rng).filter(|_| rng.random_bool(0.1));
    Some(Body::ReconfigurePgs(proto::ReconfigurePgs {
        sds_id: primary.sds.get(),
        process_id: process.as_bytes().to_vec(),
        proposals: vec![proto::Proposal {
            pool_id: pg.id.pool.get(),
            index: pg.id.index.get(),
            expected_epoch: pg.config.epoch.get().saturating_sub(late),
            in_sync: in_sync
                .iter()
                .map(|m| proto::Member {
                    device_id: m.device.get(),
                    sds_id: m.sds.get(),
                    incarnation: m.incarnation.get(),
                })
                .collect(),
            primary_device_id: 0,
            activate: false,
            lost_writes_device_id: older.map_or(0, |member| member.device.get()),
            unheard_device_id: 0,
        }],
    }))
}

/// Generates a user, login, API key or join command.
fn random_user_command(rng: &mut ChaCha8Rng, world: &World) -> Body {
    let who = name(rng, "u", 3);
    let id = world.state.user_by_name(&who).map_or(rng.random_range(0..2), |user| user.id.0);
    match rng.random_range(0..10_u32) {
        8..=9 => random_join_command(rng, world),
        0..=1 => create_user(&who, proto::Role::Operator),
        2 => change_user(&who, proto::ChangeUser { disabled: Some(rng.random_bool(0.5)), ..Default::default() }),
        3 => delete_user(&who),
        4..=5 => open_login(id, 0),
        6 => create_key(&name(rng, "k", 3), id, rng.random_range(0..3) * 60_000),
        _ => Body::CloseAccess(proto::CloseAccess { open: rng.random_bool(0.5) }),
    }
}

/// Generates a CA rotation, a join token, or a join with the newest token.
fn random_join_command(rng: &mut ChaCha8Rng, world: &World) -> Body {
    let parts = [proto::Part::Mdm, proto::Part::Sds, proto::Part::Sdc];
    let part = *parts.choose(rng).expect("there are three");
    let newest = world.state.all_join_tokens().next_back().map_or(1, |token| token.id.0);
    match rng.random_range(0..8_u32) {
        0 => create_ca(world.state.trusted_cas().next_back().map_or(1, |newest| newest.generation.0 + 1)),
        1..=3 => create_join_token(part, ""),
        _ => join(newest, part, "", rng.random_range(0..3)),
    }
}

/// Generates a PG split: usually the next count while checks stay cheap, sometimes the current or an invalid one.
fn random_split(rng: &mut ChaCha8Rng, world: &World) -> Body {
    let now = world.state.pool_by_name("p").map_or(8, |pool| pool.pg_count);
    split_pgs(match rng.random_range(0..4_u32) {
        0 => now,
        1 => rng.random_range(0..100),
        _ if now < 32 => now * 2,
        _ => now / 2,
    })
}

/// Generates a secret rotation step: usually the one that is due, sometimes another.
fn random_rotation(rng: &mut ChaCha8Rng, world: &World) -> Body {
    let due = match (world.state.next_key(), world.state.retiring_key()) {
        (Some(key), _) => sign(key.get()),
        (None, Some((old, _))) => drop_old(old.get()),
        (None, None) => rotate(),
    };
    match rng.random_range(0..8_u32) {
        0 => rotate(),
        1 => sign(rng.random_range(1..=4)),
        2 => drop_old(rng.random_range(1..=4)),
        _ => due,
    }
}

/// Generates moves of lost replicas: usually the leader's plan, sometimes an invalid or stale move.
fn random_rebuild_move(rng: &mut ChaCha8Rng, world: &World) -> Option<Body> {
    let later = LogTime(world.now + rng.random_range(0..1_200_000_u64));
    let planned = RebuildInputs::all(&world.state, later).first().and_then(RebuildInputs::command);
    if planned.is_some() && rng.random_bool(0.7) {
        return planned;
    }
    let pgs: Vec<_> = world.state.all_pgs().collect();
    let pg = *pgs.choose(rng)?;
    let step = proto::CopyMove {
        index: pg.id.index.get(),
        expected_epoch: pg.config.epoch.get() - u64::from(rng.random_bool(0.1)),
        from_device_id: pg.replicas.choose(rng)?.get(),
        to_device_id: rng.random_range(1..=10),
    };
    Some(move_replicas(vec![step]))
}

/// Returns the moves that a leader would plan after all servers have been up for an hour.
fn planned_move(world: &World) -> Option<Body> {
    let later = LogTime(world.now + 3_600_000);
    let mut planner_state = BalancerState::default();
    planner_state.refresh(&world.state, LogTime(world.now));
    planner_state.refresh(&world.state, later);
    MoveInputs::all(&world.state, &planner_state, later).first().and_then(|pool| pool.command().0)
}

/// Generates a live replica move: usually planned, otherwise random. Planning is costly, so it runs only when used.
fn random_live_move(rng: &mut ChaCha8Rng, world: &World) -> Option<Body> {
    if rng.random_bool(0.7)
        && let Some(planned) = planned_move(world)
    {
        return Some(planned);
    }
    let pgs: Vec<_> = world.state.all_pgs().collect();
    let pg = *pgs.choose(rng)?;
    let step = proto::CopyMove {
        index: pg.id.index.get(),
        expected_epoch: pg.config.epoch.get() - u64::from(rng.random_bool(0.1)),
        from_device_id: pg.replicas.choose(rng)?.get(),
        to_device_id: rng.random_range(1..=10),
    };
    let kind = if rng.random_bool(0.5) { proto::MoveKind::Drain } else { proto::MoveKind::Balance };
    Some(move_live(kind, vec![step]))
}

/// Generates an operator's drain, cancel or rebalance command.
fn random_drain(rng: &mut ChaCha8Rng) -> Body {
    match rng.random_range(0..8_u32) {
        0..=1 => drain(&name(rng, "s", 5)),
        2 => drain_device(rng.random_range(1..=8)),
        3..=5 => cancel(&name(rng, "s", 5)),
        _ => rebalance("p", rng.random_range(0..4), rng.random_bool(0.3)),
    }
}

/// Generates a primary transfer: usually valid, sometimes not.
fn random_primary_transfer(rng: &mut ChaCha8Rng, world: &World) -> Option<Body> {
    let pgs: Vec<_> = world.state.all_pgs().collect();
    let pg = *pgs.choose(rng)?;
    let to = match pg.config.in_sync.choose(rng) {
        Some(member) if rng.random_bool(0.8) => member.device.get(),
        _ => rng.random_range(1..=10),
    };
    let epoch = pg.config.epoch.get() - u64::from(rng.random_bool(0.1));
    Some(transfer_primaries(vec![proto::LeadMove {
        index: pg.id.index.get(),
        expected_epoch: epoch,
        to_device_id: to,
    }]))
}

/// Generates the verdicts of one failure detection scan, some of them wrong, stale or duplicated.
fn random_verdicts(rng: &mut ChaCha8Rng, memory: &GeneratorState) -> Body {
    let verdicts: Vec<Body> = (0..rng.random_range(1..=5))
        .map(|_| {
            let n = rng.random_range(1..=6_u8);
            let (process, incarnation) = memory.starts.get(&n).copied().unwrap_or((0, 0));
            let process = if rng.random_bool(0.1) { process.wrapping_sub(1) } else { process };
            if rng.random_bool(0.5) { lost(n, process) } else { returned(n, process, incarnation) }
        })
        .collect();
    batch_verdicts(verdicts)
}

/// Generates an SDS's refusal of its device.
fn random_device_refusal(rng: &mut ChaCha8Rng, memory: &GeneratorState) -> Body {
    let n = rng.random_range(1..=5_u8);
    let Body::RefuseDevice(mut refuse) = refuse(n, memory.starts.get(&n).map_or(0, |start| start.0)) else {
        unreachable!()
    };
    (refuse.asks, refuse.closed) = (rng.random_bool(0.3), rng.random_bool(0.8));
    Body::RefuseDevice(refuse)
}

/// Generates a snapshot, clone or related command, usually for existing volumes and the open attempt.
fn random_snapshot_command(rng: &mut ChaCha8Rng, world: &World) -> Body {
    let volumes: Vec<&str> = world.state.all_volumes().map(|volume| volume.name.as_str()).collect();
    let snapshots: Vec<&str> = volumes.iter().copied().filter(|name| name.contains('@')).collect();
    let one =
        |rng: &mut ChaCha8Rng, from: &[&str]| from.choose(rng).map_or_else(|| name(rng, "v", 6), ToString::to_string);
    let free = world.state.all_volumes().filter(|volume| !volume.frozen && volume.barrier.is_none());
    let free: Vec<&str> = free.map(|volume| volume.name.as_str()).collect();
    let open = world
        .state
        .all_barriers()
        .map(|barrier| (barrier.id.0, barrier.attempt, barrier.void.is_some()))
        .collect::<Vec<_>>();
    let (barrier, attempt, void) = open.choose(rng).copied().unwrap_or((rng.random_range(1..9), 1, false));
    let attempt = attempt + u32::from(rng.random_bool(0.1));
    match rng.random_range(0..34_u32) {
        29 => super::relocation::begin_move(&one(rng, &free), ""),
        30 => super::relocation::cancel(&one(rng, &volumes)),
        31..=33 => super::relocation::advance(world, proto::MoveStep::try_from(rng.random_range(1..=4)).unwrap()),
        24..=25 => super::reshaping::restore(&one(rng, &snapshots), rng.random_bool(0.8)),
        26..=27 => super::reshaping::shrink(&one(rng, &free), rng.random_range(0..9_u64) * GIB),
        28 => super::copies::set_copies(rng.random_range(1..=3)),
        20 => set_policy(&name(rng, "p", 2), rng.random_range(1..=3), &[rng.random_range(1..=2), 1]),
        21 if rng.random_bool(0.1) => delete_policy(&name(rng, "p", 2)),
        21 => assign_policy(&one(rng, &volumes), &name(rng, "p", 2)),
        22..=23 => {
            let due = super::policies::due(&world.state, LogTime(world.now));
            due.choose(rng).cloned().unwrap_or_else(|| assign_policy(&one(rng, &volumes), ""))
        }
        0..=6 => {
            let targets: Vec<_> = (0..rng.random_range(1..=3))
                .map(|_| {
                    let volume = if rng.random_bool(0.9) { one(rng, &free) } else { one(rng, &volumes) };
                    (volume, name(rng, "snap", 9))
                })
                .collect();
            let targets: Vec<_> = targets.iter().map(|(volume, name)| (volume.as_str(), name.as_str())).collect();
            let Body::BeginCut(mut begin) = begin(&targets) else { unreachable!() };
            if rng.random_bool(0.2) {
                begin.purpose = proto::CutPurpose::Clones.into();
            }
            Body::BeginCut(begin)
        }
        7..=13 if void && rng.random_bool(0.9) => retry(barrier, attempt),
        7..=12 => end(barrier, attempt),
        13 => retry(barrier, attempt),
        14 => abandon(barrier),
        15 => clone(&one(rng, &snapshots), &name(rng, "v", 9)),
        16 => thaw(&one(rng, &snapshots)),
        17 if rng.random_bool(0.2) => protect_snapshot(&one(rng, &snapshots), rng.random_range(0..90_000)),
        _ => delete(proto::Object::Volume, &one(rng, &volumes)),
    }
}

fn next(rng: &mut ChaCha8Rng, world: &World, memory: &mut GeneratorState) -> Body {
    // Drawn separately, so that seeds without snapshots keep their command sequences.
    if memory.snapshots && rng.random_bool(0.25) {
        return random_snapshot_command(rng, world);
    }
    match rng.random_range(0..40_u32) {
        0..=4 => start_sds(rng, memory),
        5..=6 => {
            let n = rng.random_range(1..=5_u8);
            lost(n, memory.starts.get(&n).map_or(0, |start| start.0))
        }
        7..=8 => {
            let n = rng.random_range(1..=5_u8);
            let (process, incarnation) = memory.starts.get(&n).copied().unwrap_or((0, 0));
            returned(n, process, incarnation)
        }
        9..=13 => random_proposal(rng, world).unwrap_or_else(|| create_pool("p", 2, 8)),
        14 => create_volume(&name(rng, "v", 6), rng.random_range(0..30_u64) * GIB),
        15 => map(&name(rng, "v", 6), &name(rng, "c", 3)),
        16 => unmap(&name(rng, "v", 6), &name(rng, "c", 3)),
        17 => delete(proto::Object::Volume, &name(rng, "v", 6)),
        18 => match rng.random_range(0..16_u32) {
            0 => delete(proto::Object::Pool, "p"),
            1 => delete(proto::Object::Sds, &name(rng, "s", 5)),
            2 => delete(proto::Object::Sdc, &name(rng, "c", 3)),
            3 => Body::RemoveDevice(proto::RemoveDevice { device_id: rng.random_range(1..=8) }),
            4 => create_pool("p", rng.random_range(1..=3), 8),
            5 => create_fault_set(&name(rng, "rack", 2)),
            6 => delete(proto::Object::FaultSet, &name(rng, "rack", 2)),
            7 => rename(proto::Object::FaultSet, &name(rng, "rack", 2), &name(rng, "rack", 2)),
            8 => rename(proto::Object::Sds, &name(rng, "s", 6), &name(rng, "s", 6)),
            9 => rename(proto::Object::Sdc, &name(rng, "c", 3), &name(rng, "c", 3)),
            10 => super::health::sample(rng.random_range(1..=4), 7),
            11 => Body::SetStatuses(proto::SetStatuses {
                entries: (1..=3)
                    .map(|id| proto::SetComponentStatus {
                        kind: proto::Kind::Sdc.into(),
                        id,
                        status: rng.random_range(1..=3),
                        why: String::new(),
                    })
                    .collect(),
            }),
            // Obsolete commands of an earlier build, which are rejected.
            12 => Body::CreateSnapshot(proto::CreateSnapshot { volume: name(rng, "v", 6), name: name(rng, "snap", 3) }),
            13 => {
                let state = rng.random_range(1..=4);
                let (volume_id, snapshot_id) = (rng.random_range(1..=6), rng.random_range(1..=8));
                Body::SetSnapshotState(proto::SetSnapshotState { volume_id, snapshot_id, state })
            }
            14 => assign(rng.random_range(1..=8), "p"),
            _ => Body::Rename(proto::Rename {
                kind: proto::Object::Volume.into(),
                name: name(rng, "v", 6),
                new_name: name(rng, "v", 6),
            }),
        },
        19 => create_sdc(&name(rng, "c", 3)),
        20 => register_sdc(&name(rng, "c", 3), rng.random_range(1..=2)),
        21 => Body::IssueTokens(proto::IssueTokens {
            sdc_id: rng.random_range(1..=3),
            process_id: vec![rng.random_range(1..=2); 16],
            volume_ids: vec![1, 2, 3],
            plans: vec![proto::IoPlan {
                volume_id: rng.random_range(1..=4),
                device_id: rng.random_range(1..=4),
                operation_id: rng.random_range(1..=1000),
                write: rng.random(),
                from_byte: 4096,
                to_byte: 8192,
            }],
        }),
        22 => Body::AckTokens(proto::AckTokens {
            sds_id: 1,
            uses: vec![proto::TokenUse { token_id: rng.random_range(1..=20), reads: 1, ..Default::default() }],
        }),
        26 if rng.random_bool(0.2) => random_user_command(rng, world),
        26 if rng.random_bool(0.3) => {
            let servers = (1..=3).filter(|_| rng.random_bool(0.3)).collect::<Vec<_>>();
            super::reach::judge(rng.random_range(1..=3), &servers, &[1])
        }
        26 if rng.random_bool(0.5) => Body::JudgeClock(proto::JudgeClock {
            verdicts: vec![proto::ClockVerdict {
                kind: proto::Kind::Sds.into(),
                id: rng.random_range(1..=3),
                ahead_ms: rng.random_range(-1..=1) * 9_000,
            }],
        }),
        26 => Body::NoteBadTokens(super::bad_tokens::note(1, rng.random_range(0..3), rng.random_range(1..=3))),
        23..=24 => random_verdicts(rng, memory),
        25 if rng.random_bool(0.5) => random_device_refusal(rng, memory),
        25 => random_rotation(rng, world),
        29 if rng.random_bool(0.3) => protect(&name(rng, "s", 5)),
        29 => enter(&name(rng, "s", 5)),
        30 => exit(&name(rng, "s", 5)),
        33..=34 => random_drain(rng),
        35..=37 => random_live_move(rng, world).unwrap_or_else(|| create_pool("p", 2, 8)),
        38 => random_split(rng, world),
        31..=32 => random_primary_transfer(rng, world).unwrap_or_else(|| create_pool("p", 2, 8)),
        27..=28 => random_rebuild_move(rng, world).unwrap_or_else(|| create_pool("p", 2, 8)),
        _ => {
            let n = rng.random_range(1..=5_u32);
            let fault_set = if n >= 4 { name(rng, "rack", 2) } else { String::new() };
            Body::CreateSds(proto::CreateSds { name: format!("s{n}"), fault_set, ..Default::default() })
        }
    }
}

/// Applies a command, half of the time in a session, where a retry must return the same outcome and change nothing.
fn apply_with_retry(rng: &mut ChaCha8Rng, world: &mut World, memory: &mut GeneratorState, body: Body, seed: u64) {
    let Some((client, sequence)) = memory.client.filter(|_| rng.random_bool(0.5)) else {
        world.apply(body);
        return;
    };
    let low_water = sequence.saturating_sub(rng.random_range(0..4));
    let request = Request { client: client.into(), sequence: sequence.into(), low_water: low_water.into() };
    let outcome = world.apply_once(request, body.clone());
    memory.client = Some((client, sequence + 1));
    if rng.random_bool(0.3) {
        if memory.forgets {
            world.drop_outcome(request);
        }
        let before = world.state.clone();
        let retry = world.apply_once(request, body.clone());
        assert_eq!(retry, outcome, "seed {seed}: a retry answers as the first try did");
        let last = world.last.as_ref().expect("just applied");
        assert_eq!(last.rows.len(), 1, "seed {seed}: a retry writes only its position: {:?}", last.rows);
        assert!(last.events.is_empty() && before.all_volumes().len() == world.state.all_volumes().len());
    }
    memory.last = Some((request, body, outcome));
}

fn epochs(world: &World) -> BTreeMap<PgId, Epoch> {
    world.state.all_pgs().map(|pg| (pg.id, pg.config.epoch)).collect()
}

/// Returns the PGs with a move in progress, and each move's target.
fn moving(world: &World) -> BTreeMap<PgId, DeviceId> {
    world.state.all_pgs().filter_map(|pg| Some((pg.id, pg.move_target()?))).collect()
}

/// Returns whether a move to `to` has completed.
fn arrived(world: &World, id: PgId, to: &DeviceId) -> bool {
    world.state.pg(id).is_some_and(|pg| pg.leaving.is_none() && pg.config.member(*to).is_some())
}

/// Seeds that once broke an invariant:
/// - placing a pool again gave a PG the same replicas in another order, at the same epoch.
const REGRESSION_SEEDS: [u64; 2] = [3_272_999_997_917_134_188, 15_987_741_648_490_182_168];
/// Seeds in which a live replica moves. Only one seed in twenty does, so sixty random ones may all miss it.
const LIVE_MOVE_SEEDS: [u64; 2] = [6_400_895_759_778_662_797, 12_453_840_752_613_937_716];

#[test]
fn a_session_table_that_drops_outcomes_is_detected() {
    for seed in 0..5 {
        let found = std::panic::catch_unwind(|| {
            let (mut rng, mut world) = (rng(seed), World::with_sds(4));
            let mut memory = GeneratorState { forgets: true, ..start(&mut world) };
            for _ in 0..STEPS {
                let body = next(&mut rng, &world, &mut memory);
                apply_with_retry(&mut rng, &mut world, &mut memory, body, seed);
            }
        });
        let why = found.expect_err("it was not found");
        let why = why.downcast_ref::<String>().expect("an assertion says why");
        assert!(
            why.contains("a retry answers as the first try did") || why.contains("writes only its position"),
            "{why}"
        );
    }
}

/// Returns whether every unexpired token can still be verified (S21).
fn tokens_verify(world: &World) -> bool {
    let live = world.state.tokens.values().filter(|token| token.expires.get() >= world.now);
    live.into_iter().all(|token| world.state.secret(token.key).is_some())
}

#[test]
fn any_command_sequence_keeps_the_invariants_and_reloads_at_any_point() {
    let (mut conversations, mut rotations) = (0, 0);
    // Guard against a vacuous test: some runs must lose and rebuild replicas.
    let mut rebuilds = 0;
    let (mut moves, mut arrivals, mut leads, mut rests, mut splits) = (0, 0, 0, 0, 0);
    let (mut made, mut void) = (0, 0);
    // Every other run uses a writeback pool, which also tracks lost unflushed writes (S14).
    let policies = [proto::WritePolicy::Sync, proto::WritePolicy::Writeback];
    let found =
        REGRESSION_SEEDS.into_iter().chain(LIVE_MOVE_SEEDS).flat_map(|seed| policies.map(|policy| (seed, policy)));
    let policy_of = |seed: u64| policies[usize::from(!seed.is_multiple_of(2))];
    for (seed, policy) in found.chain(Seeds::half_fixed(62).map(|seed| (seed, policy_of(seed)))) {
        let mut rng = rng(seed);
        let mut twin_rng = crate::testing::rng(seed);
        let (mut world, mut twin) = (World::with_policy(4, policy), World::with_policy(4, policy));
        let (mut memory, mut twin_memory) = (start(&mut world), start(&mut twin));
        // Half of the runs take snapshots, under both write policies.
        let snapshots = seed & 2 != 0 && !REGRESSION_SEEDS.iter().chain(&LIVE_MOVE_SEEDS).any(|old| *old == seed);
        (memory.snapshots, twin_memory.snapshots) = (snapshots, snapshots);
        for step in 0..STEPS {
            let before = epochs(&world);
            let on_their_way = moving(&world);
            world.now += rng.random_range(0..5_000_u64);
            let body = next(&mut rng, &world, &mut memory);
            let (lead, twice) = (matches!(body, Body::MoveLeads(_)), matches!(body, Body::DoubleGroups(_)));
            let (is_move, rest) = (matches!(body, Body::MoveCopies(_)), matches!(body, Body::EnterMaintenance(_)));
            let barriers = world.state.all_barriers().filter(|barrier| barrier.void.is_none()).count();
            let ends = matches!(body, Body::EndCut(_));
            apply_with_retry(&mut rng, &mut world, &mut memory, body, seed);
            void += usize::from(
                !ends && world.state.all_barriers().filter(|barrier| barrier.void.is_none()).count() < barriers,
            );
            made += usize::from(
                ends && world.state.all_barriers().filter(|barrier| barrier.void.is_none()).count() < barriers,
            );
            let events = &world.last.as_ref().expect("just applied").events;
            moves += usize::from(is_move && !events.is_empty());
            arrivals += on_their_way.iter().filter(|(id, to)| arrived(&world, **id, to)).count();
            leads += usize::from(lead && !events.is_empty());
            splits += usize::from(twice && !events.is_empty());
            rests += usize::from(rest && !events.is_empty());
            assert!(tokens_verify(&world), "seed {seed}, step {step}: a live token has no secret");
            for (pg, epoch) in epochs(&world) {
                assert!(before.get(&pg).is_none_or(|old| *old <= epoch), "seed {seed}: an epoch of {pg} went back");
            }
            if rng.random_bool(0.1) {
                assert!(world.reloaded() == world.state, "seed {seed}, step {step}: the rows are another state");
                // Continue from the reloaded state.
                world.state = world.reloaded();
            }

            twin.now += twin_rng.random_range(0..5_000_u64);
            let body = next(&mut twin_rng, &twin, &mut twin_memory);
            apply_with_retry(&mut twin_rng, &mut twin, &mut twin_memory, body, seed);
            let _ = twin_rng.random_bool(0.1);
            rebuilds = rebuilds.max(world.state.all_jobs().len());
        }
        conversations += 1;
        rotations += world.state.all_secrets().next().map_or(0, |(oldest, _)| oldest.get() - 1);
        assert!(world.state == twin.state && world.store == twin.store, "seed {seed}: the same log, another state");
    }
    println!(
        "{moves} moves, {arrivals} arrivals, {leads} leads, {rests} rests, {splits} doublings, {rebuilds} rebuilds"
    );
    println!("{rotations} rotations of the secret in {conversations} conversations");
    assert!(rotations > 0 || conversations < 50, "no rotation ever came to its end");
    assert!(moves > 0 || conversations < 50, "no copy ever moved");
    assert!(arrivals > 0 || conversations < 50, "no living copy ever moved");
    assert!(leads > 0 || conversations < 50, "no lead ever moved");
    assert!(rests > 0 || conversations < 50, "no SDS ever entered maintenance");
    assert!(splits > 0 || conversations < 50, "no groups ever doubled");
    assert!(rebuilds > 1 || conversations < 50, "no conversation had two rebuilds");
    println!("{made} cuts ended well, {void} attempts became void or were given up");
    assert!(made > 10 && void > 10 || conversations < 50, "snapshots were hardly ever taken");
}

fn start(world: &mut World) -> GeneratorState {
    let answer = world.ok(Body::OpenClientSession(proto::OpenClientSession { name: "random".into(), user_id: 0 }));
    let Answer::SessionOpened(opened) = answer else { panic!("{answer:?}") };
    let starts = (1..=4).map(|n| (n, (n, 1))).collect();
    GeneratorState { client: Some((opened.client_id, 1)), processes: 10, starts, ..GeneratorState::default() }
}
