//! Generates random commands of every kind for the current state.

use super::*;

fn name(rng: &mut ChaCha8Rng, prefix: &str, n: u32) -> String {
    format!("{prefix}{}", rng.random_range(1..=n))
}

fn start_sds(rng: &mut ChaCha8Rng, generator: &mut GeneratorState) -> Body {
    let n = rng.random_range(1..=5_u8);
    let (process, incarnation) = generator.starts.get(&n).copied().unwrap_or((0, 0));
    // Mostly a proper restart; now and then a retry or a process with an old incarnation.
    let (process, incarnation) = if rng.random_bool(0.8) {
        generator.processes = generator.processes.wrapping_add(1);
        (generator.processes, incarnation + 1)
    } else {
        (process, incarnation.max(1))
    };
    generator.starts.insert(n, (process, incarnation));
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
        host: Some(crate::state::tests::testing::world::host(n)),
        devices,
        // Occasionally an older build without PG split support.
        follows_doubling: rng.random_bool(0.95),
        follows_layers: !generator.snapshots || rng.random_bool(0.98),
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
        let sds_id = primary.sds.get();
        let process_id = process.as_bytes().to_vec();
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
    // Occasionally report a replica as rolled back (safety rule S26).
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
            ..Default::default()
        }],
    }))
}

/// Generates a user, login, API key or join command.
fn random_user_command(rng: &mut ChaCha8Rng, world: &World) -> Body {
    let who = name(rng, "u", 3);
    let id = world.state.auth().user_by_name(&who).map_or(rng.random_range(0..2), |user| user.id.0);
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
    let newest = world.state.auth().all_join_tokens().next_back().map_or(1, |token| token.id.0);
    match rng.random_range(0..8_u32) {
        0 => create_ca(world.state.auth().trusted_cas().next_back().map_or(1, |newest| newest.generation.0 + 1)),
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

fn random_grace(rng: &mut ChaCha8Rng, world: &World) -> Body {
    if rng.random_bool(0.3) {
        let entry = proto::Setting { key: "grace.length_s".into(), value: rng.random_range(0..3), to_default: false };
        return Body::ChangeSettings(proto::ChangeSettings { entries: vec![entry] });
    }
    let revisions = world.state.auth().grace_terms().iter().map(|terms| terms.revision);
    Body::UpdateGrace(proto::UpdateGrace { retired_revisions: revisions.filter(|_| rng.random_bool(0.5)).collect() })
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
    let planned = crate::planner::rebuild::kept_sources(&world.state, later).pop();
    let planned = planned.or_else(|| RebuildInputs::all(&world.state, later).first().and_then(RebuildInputs::command));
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

/// Returns the replica moves that an MDM leader would plan after all servers have been up for an hour.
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
fn random_verdicts(rng: &mut ChaCha8Rng, generator: &GeneratorState) -> Body {
    let verdicts: Vec<Body> = (0..rng.random_range(1..=5))
        .map(|_| {
            let n = rng.random_range(1..=6_u8);
            let (process, incarnation) = generator.starts.get(&n).copied().unwrap_or((0, 0));
            let process = if rng.random_bool(0.1) { process.wrapping_sub(1) } else { process };
            if rng.random_bool(0.5) { lost(n, process) } else { returned(n, process, incarnation) }
        })
        .collect();
    batch_verdicts(verdicts)
}

/// Generates an SDS's refusal of its device.
fn random_device_refusal(rng: &mut ChaCha8Rng, generator: &GeneratorState) -> Body {
    let n = rng.random_range(1..=5_u8);
    let Body::RefuseDevice(mut refuse) = refuse(n, generator.starts.get(&n).map_or(0, |start| start.0)) else {
        unreachable!()
    };
    refuse.asks = rng.random_bool(0.3);
    refuse.closed = rng.random_bool(0.8);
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
        .snapshots()
        .all_barriers()
        .map(|barrier| (barrier.id.0, barrier.attempt, barrier.void.is_some()))
        .collect::<Vec<_>>();
    let (barrier, attempt, void) = open.choose(rng).copied().unwrap_or((rng.random_range(1..9), 1, false));
    let attempt = attempt + u32::from(rng.random_bool(0.1));
    match rng.random_range(0..34_u32) {
        29 if rng.random_bool(0.5) => {
            crate::state::tests::volume::flatten::begin_flatten(world, &[&one(rng, &free), &one(rng, &free)])
        }
        29 => crate::state::tests::volume::moves::begin_move(&one(rng, &free), ""),
        30 => crate::state::tests::volume::moves::cancel(&one(rng, &volumes)),
        31..=33 => crate::state::tests::volume::moves::advance(
            world,
            proto::MoveStep::try_from(rng.random_range(1..=4)).unwrap(),
        ),
        24..=25 => crate::state::tests::snapshot::rewind::restore(&one(rng, &snapshots), rng.random_bool(0.8)),
        26..=27 => crate::state::tests::snapshot::rewind::shrink(&one(rng, &free), rng.random_range(0..9_u64) * GIB),
        28 if rng.random_bool(0.3) => crate::state::tests::pg::min_in_sync::set_minimum(rng.random_range(0..=3)),
        28 => crate::state::tests::pg::replica_count::set_copies(rng.random_range(1..=3)),
        20 if rng.random_bool(0.2) => rename_policy(&name(rng, "p", 2), &name(rng, "p", 2)),
        20 => set_policy(&name(rng, "p", 2), rng.random_range(1..=3), &[rng.random_range(1..=2), 1]),
        21 if rng.random_bool(0.1) => delete_policy(&name(rng, "p", 2)),
        21 => assign_policy(&one(rng, &volumes), &name(rng, "p", 2)),
        22..=23 => {
            let due = crate::state::tests::snapshot::schedule_commands::due(&world.state, LogTime(world.now));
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

pub(super) fn next(rng: &mut ChaCha8Rng, world: &World, generator: &mut GeneratorState) -> Body {
    // Snapshot commands are drawn separately, so that seeds without snapshots keep their command sequences.
    if generator.snapshots && rng.random_bool(0.25) {
        return random_snapshot_command(rng, world);
    }
    if generator.snapshots && rng.random_bool(0.15) {
        return crate::state::tests::volume_backup::random::random_backup_command(rng, world);
    }
    if generator.snapshots && rng.random_bool(0.1) {
        return crate::state::tests::nvme::random_command(rng);
    }
    match rng.random_range(0..40_u32) {
        0..=4 => start_sds(rng, generator),
        5..=6 => {
            let n = rng.random_range(1..=5_u8);
            lost(n, generator.starts.get(&n).map_or(0, |start| start.0))
        }
        7..=8 => {
            let n = rng.random_range(1..=5_u8);
            let (process, incarnation) = generator.starts.get(&n).copied().unwrap_or((0, 0));
            returned(n, process, incarnation)
        }
        9..=13 => random_proposal(rng, world).unwrap_or_else(|| create_pool("p", 2, 8)),
        14 => create_volume(&name(rng, "v", 6), rng.random_range(0..30_u64) * GIB),
        15 => map(&name(rng, "v", 6), &name(rng, "c", 3)),
        16 => unmap(&name(rng, "v", 6), &name(rng, "c", 3)),
        17 => delete(proto::Object::Volume, &name(rng, "v", 6)),
        18 if rng.random_bool(0.1) => {
            let fault_set = if rng.random_bool(0.3) { String::new() } else { name(rng, "rack", 2) };
            crate::state::tests::topology::nodes::move_server(rng.random_range(1..=5), &fault_set)
        }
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
            10 => crate::state::tests::health::sample(rng.random_range(1..=4), 7),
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
                let volume_id = rng.random_range(1..=6);
                let snapshot_id = rng.random_range(1..=8);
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
            crate::state::tests::health::client_reachability::unreachable_report(
                rng.random_range(1..=3),
                &servers,
                &[1],
            )
        }
        26 if rng.random_bool(0.5) => Body::JudgeClock(proto::JudgeClock {
            verdicts: vec![proto::ClockVerdict {
                kind: proto::Kind::Sds.into(),
                id: rng.random_range(1..=3),
                ahead_ms: rng.random_range(-1..=1) * 9_000,
            }],
        }),
        26 => Body::NoteBadTokens(crate::state::tests::auth::token_rejections::rejection_report(
            1,
            rng.random_range(0..3),
            rng.random_range(1..=3),
        )),
        23..=24 => random_verdicts(rng, generator),
        25 if rng.random_bool(0.5) => random_device_refusal(rng, generator),
        25 if rng.random_bool(0.2) => random_grace(rng, world),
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
