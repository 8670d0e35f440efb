//! Generates the requests of two projects and an administrator, and what the leader, the workers and a peer do for
//! them.
//!
//! New objects get names like `n17` that were never used, so that a name in a text shows what the text is about.

use pflex_proto::{ids::SdcId, pb::EntityKind};
use rand::seq::IteratorRandom as _;

use super::*;
use crate::{
    command::proto::{
        CutOptions, CutPurpose, backup_command::Action as Backup, nvme_command::Action as Nvme,
        replication_command::Action as Replication, worker_step::Step,
    },
    planner::{
        schedules::Clocks,
        volume_backup::{
            assign::{Presence, next_action},
            due::due_backups,
        },
    },
    state::{
        State,
        model::{BackupJob, BackupJobKind, Volume},
        tests::{
            health::client_reachability::unreachable_report,
            nvme::nvme,
            projects::{self, PROJECTS},
            snapshot::{rewind::shrink, schedule_commands::due},
            volume::{flatten::begin_flatten, moves},
            volume_backup::{self, schedules::set_schedule},
        },
    },
};

/// The client that works for the backup target and the peer.
const WORKER: u32 = 1;

pub(super) struct Requests {
    rng: ChaCha8Rng,
    /// The project of the current request; empty for the administrator.
    caller: &'static str,
    last_name: u32,
    backups: Vec<proto::BackupManifest>,
}

impl Requests {
    /// Gives the cluster a peer, a CA and a host policy, and each project a user and a mapped volume.
    pub(super) fn new(seed: u64, world: &mut World) -> Self {
        let workers = vec![proto::NamedPeerWorker { client: "worker".into(), address: "h:1".into() }];
        let pairing = Some(proto::Pairing::default());
        let peer = proto::SetPeer { name: "other".into(), workers, pool: String::new(), pairing };
        world.ok(replication(Replication::SetPeer(peer)));
        let confirm = proto::ConfirmPeer { peer_id: peer_id(&world.state), ..Default::default() };
        world.ok(replication(Replication::ConfirmPeer(confirm)));
        world.ok(create_ca(1));
        world.ok(nvme(Nvme::SetHostPolicy(proto::SetHostPolicy { networks: vec!["192.0.2.1".into()] })));
        let mut requests = Self { rng: rng(seed), caller: "", last_name: 0, backups: Vec::new() };
        for project in PROJECTS {
            let Body::CreateUser(user) = create_user(project, proto::Role::Operator) else { unreachable!() };
            world.ok(Body::CreateUser(proto::CreateUser { project: project.into(), ..user }));
            let volume = requests.new_name();
            let client = requests.new_name();
            for body in [create_volume(&volume, GIB), create_sdc(&client), map(&volume, &client)] {
                world.apply_in(project, body);
            }
        }
        requests
    }

    /// Returns a command, and the project that it is confined to.
    pub(super) fn next(&mut self, world: &World) -> (&'static str, Body) {
        loop {
            let state = &world.state;
            let kind = self.rng.random_range(0..100);
            self.caller = if kind < 52 { ["", "bank", "shop", "shop"][self.rng.random_range(0..4)] } else { "" };
            let body = match kind {
                0..18 => self.volume_request(state),
                18..28 => self.snapshot_request(state),
                28..38 => self.client_request(state),
                38..42 => self.schedule_request(state),
                42..52 => self.backup_request(state),
                52..60 => self.assignment(state),
                60..66 => self.replication_step(state),
                66..70 => self.warning(state),
                _ => self.progress(world),
            };
            if let Some(body) = body {
                return (self.caller, body);
            }
        }
    }

    fn volume_request(&mut self, state: &State) -> Option<Body> {
        let size = self.rng.random_range(1..=4) * GIB;
        Some(match self.rng.random_range(0..16) {
            0..=3 => create_volume(&self.new_volume_name(), size),
            4 => Body::ResizeVolume(proto::ResizeVolume { name: self.writable(state)?, size_bytes: size }),
            5..=6 => shrink(&self.writable(state)?, GIB),
            7..=9 => delete(proto::Object::Volume, &self.volume(state, |_| true)?),
            10 => rename(proto::Object::Volume, &self.writable(state)?, &self.new_volume_name()),
            11 | 14..=15 => {
                let is_clone = |it: &Volume| it.snapshot_of.is_none() && it.id.get() != it.vtree.get();
                moves::begin_move(&self.volume(state, is_clone)?, "")
            }
            12 => moves::cancel(&self.writable(state)?),
            _ => Body::SetAccessLimit(proto::SetAccessLimit {
                volume: self.writable(state)?,
                read_only: self.rng.random(),
            }),
        })
    }

    fn snapshot_request(&mut self, state: &State) -> Option<Body> {
        let name = self.new_name();
        let target = |volume| proto::CutTarget { volume, name: name.clone() };
        let cut = |purpose: CutPurpose, targets, options| {
            Body::BeginCut(proto::BeginCut { purpose: purpose.into(), targets, options: Some(options) })
        };
        Some(match self.rng.random_range(0..12) {
            0..=2 => {
                let options = CutOptions {
                    writable: self.rng.random_bool(0.3),
                    plain_names: self.rng.random_bool(0.1),
                    ..Default::default()
                };
                cut(CutPurpose::Snapshots, vec![target(self.writable(state)?)], options)
            }
            3 => begin(&[(&self.writable(state)?, &name), (&self.writable(state)?, &name)]),
            4..=6 => cut(CutPurpose::Clones, vec![target(self.volume(state, |_| true)?)], CutOptions::default()),
            7..=9 => {
                let snapshot = self.volume(state, |it| it.frozen)?;
                let tree = state.volume_by_name(&snapshot)?.vtree;
                let volume = self.volume(state, |it| !it.frozen && it.vtree == tree).unwrap_or_default();
                cut(
                    CutPurpose::Restore,
                    vec![target(volume)],
                    CutOptions { snapshot, while_mapped: true, ..Default::default() },
                )
            }
            10 => thaw(&self.volume(state, |it| it.frozen)?),
            _ => Body::UndeleteVolume(proto::UndeleteVolume { snapshot: self.volume(state, |it| it.frozen)? }),
        })
    }

    fn client_request(&mut self, state: &State) -> Option<Body> {
        let mapping = state.mappings.values().choose(&mut self.rng);
        let mapped =
            mapping.and_then(|it| Some((state.volume(it.volume)?.name.clone(), state.sdc(it.sdc)?.name.clone())));
        Some(match self.rng.random_range(0..26) {
            0..=1 => create_sdc(&self.new_name()),
            2 | 18..=19 => {
                let nqn = format!("nqn.{}", self.rng.random_range(1..=6));
                nvme(Nvme::CreateHost(proto::CreateHost {
                    name: self.new_name(),
                    nqn,
                    by_policy: !self.caller.is_empty(),
                    ..Default::default()
                }))
            }
            3..=5 | 24..=25 => map(&self.writable(state)?, &self.client(state)?),
            6..=7 => {
                let volume = self.writable(state)?;
                Body::MapVolumeIf(proto::MapVolumeIf {
                    volume,
                    sdc: self.client(state)?,
                    exclusive: true,
                    ..Default::default()
                })
            }
            8..=9 => mapped.map(|(volume, sdc)| unmap(&volume, &sdc))?,
            10 => {
                let (volume, sdc) = mapped?;
                Body::LimitMapping(proto::LimitMapping { volume, sdc, iops_limit: Some(100), ..Default::default() })
            }
            11 => delete(proto::Object::Sdc, &self.client(state)?),
            12 => rename(proto::Object::Sdc, &self.client(state)?, &self.new_name()),
            13 => create_sdc(state.all_sdcs().filter_map(|it| it.former_name.as_ref()).choose(&mut self.rng)?),
            14 | 20..=21 => {
                let Body::CreateJoinToken(token) = create_join_token(proto::Part::Sdc, "") else { unreachable!() };
                Body::CreateJoinToken(proto::CreateJoinToken { project: self.caller.into(), ..token })
            }
            15 | 22..=23 => {
                let token = state.auth().all_join_tokens().next_back()?.id.0;
                let takes_over = self.rng.random_bool(0.3);
                let name = if takes_over { self.client(state)? } else { self.new_name() };
                let Body::Join(join) = join(token, proto::Part::Sdc, &name, 1) else { unreachable!() };
                self.caller = "";
                Body::Join(proto::Join { takes_over, ..join })
            }
            16 => Body::OpenClientSession(proto::OpenClientSession { name: "cli".into(), user_id: 0 }),
            _ => {
                let user_id = state.auth().user_by_name(self.caller)?.id.0;
                Body::CreateLoginCode(proto::CreateLoginCode { user_id, hash: vec![1; 32] })
            }
        })
    }

    fn schedule_request(&mut self, state: &State) -> Option<Body> {
        Some(match self.rng.random_range(0..10) {
            0..=2 => set_policy(&self.new_name(), 1, &[2]),
            3..=6 => assign_policy(&self.writable(state)?, &self.schedule(state)?),
            7 => assign_policy(&self.writable(state)?, ""),
            8 => set_schedule(&self.schedule(state)?, 0, 2),
            _ => delete_policy(&self.schedule(state)?),
        })
    }

    fn backup_request(&mut self, state: &State) -> Option<Body> {
        let manifest = self.backups.iter().rev().take(4).choose(&mut self.rng).cloned();
        let stored = manifest.as_ref().and_then(|it| it.volumes.first()).map(|it| it.name.clone());
        let restore = |names: Option<(String, String)>, in_place| {
            let names = names.into_iter().collect();
            Backup::StartRestore(proto::StartRestore {
                manifest: manifest.clone(),
                names,
                in_place,
                ..Default::default()
            })
        };
        Some(match self.rng.random_range(0..11) {
            0..=3 => volume_backup::backup(&[&self.volume(state, |_| true)?]),
            4 => volume_backup::backup(&[&self.writable(state)?, &self.writable(state)?]),
            5 => restore(Some((stored?, self.new_volume_name())), false).into(),
            6..=7 => restore(None, true).into(),
            8 => restore(Some((stored?, self.writable(state)?)), true).into(),
            9 => Backup::StartVerifyOrDelete(proto::StartVerifyOrDelete { manifest, ..Default::default() }).into(),
            _ => volume_backup::cancel(state.backups().all_backup_jobs().choose(&mut self.rng)?.id),
        })
    }

    fn assignment(&mut self, state: &State) -> Option<Body> {
        let project = ["", "bank", "shop"][self.rng.random_range(0..3)];
        Some(match self.rng.random_range(0..8) {
            0 => projects::assign(project, EntityKind::Sdc, &self.client(state)?),
            1 => projects::assign(project, EntityKind::Schedule, &self.schedule(state)?),
            2 => {
                let set = volume_backup::new_target("t", &["worker", &self.client(state)?]);
                Backup::SetTarget(proto::SetBackupTarget { must_be_new: false, ..set }).into()
            }
            _ => projects::assign(project, EntityKind::Volume, &self.volume(state, |_| true)?),
        })
    }

    fn replication_step(&mut self, state: &State) -> Option<Body> {
        let known = state.replications.values().choose(&mut self.rng).filter(|_| self.rng.random_bool(0.9));
        let step = |uuid: &[u8], point_id, step| {
            let peer_id = peer_id(state);
            Replication::Step(proto::WorkerStep {
                sdc_id: WORKER,
                peer_id,
                uuid: uuid.into(),
                point_id,
                step: Some(step),
            })
        };
        let incoming = known.and_then(|it| it.incoming.as_ref());
        Some(replication(match (known, incoming, self.rng.random_range(0..6)) {
            (Some(it), Some(incoming), 0..=4) => {
                let first_volume_id = incoming.volumes.first()?.staging_volume_id;
                let commit = proto::CommitReceive { first_volume_id, ..Default::default() };
                step(&it.uuid, incoming.point?.id, Step::CommitReceive(commit))
            }
            (Some(it), _, 0..=1) if it.is_standby => Replication::Failover(it.name.clone()),
            (Some(it), _, 2) if it.is_standby => Replication::CloneStandby(proto::CloneStandby {
                name: it.name.clone(),
                suffix: format!(".{}", self.new_name()),
            }),
            (Some(it), ..) if !it.is_standby => Replication::Delete(it.name.clone()),
            (None, _, 0) => {
                let volumes = vec![proto::NewMember { volume: self.writable(state)?, peer_name: String::new() }];
                let name = format!("r{}", state.revision());
                Replication::Create(proto::CreateReplication { name, volumes, rpo_ms: 15_000, ..Default::default() })
            }
            _ => {
                let backup_schedule = self.schedule(state).unwrap_or_default();
                let volumes = vec![proto::OfferedVolume {
                    member: 1,
                    name: self.new_name(),
                    size_bytes: self.rng.random_range(1..=3) * GIB,
                    settings: Some(pflex_proto::pb::VolumeSettings { backup_schedule, ..Default::default() }),
                    ..Default::default()
                }];
                let point = state.revision().get();
                let uuid = known.map_or_else(|| u128::from(point).to_be_bytes().to_vec(), |it| it.uuid.clone());
                let begin =
                    proto::BeginReceive { name: format!("r{point}"), rpo_ms: 15_000, volumes, ..Default::default() };
                step(&uuid, point, Step::BeginReceive(begin))
            }
        }))
    }

    fn warning(&mut self, state: &State) -> Option<Body> {
        let clients: Vec<SdcId> = state.nvme().all_client_daemons().map(|it| it.id).collect();
        let busy = clients.iter().filter(|id| id.get() != WORKER && state.mappings_to(**id).len() > 0);
        let client = *busy.choose(&mut self.rng).or(clients.choose(&mut self.rng))?;
        let mapped: Vec<u64> = state.mappings_to(client).map(|it| it.volume.get()).collect();
        Some(match self.rng.random_range(0..4) {
            0 => register_sdc(&state.sdc(client)?.name, 1),
            1 => unreachable_report(client.get(), &[self.rng.random_range(1..=4)], &mapped),
            2 => {
                let kind = proto::record_event::Kind::IoInterruption.into();
                let object = format!("sdc {}", state.sdc(client)?.name);
                let what = format!("IO to {} waits", state.volume((*mapped.first()?).into())?.name);
                Body::RecordEvent(proto::RecordEvent { kind, object, what, who: None })
            }
            _ => {
                let entry = |id: &SdcId| proto::SetComponentStatus {
                    kind: proto::Kind::Sdc.into(),
                    id: id.get(),
                    status: self.rng.random_range(1..=3),
                    why: String::new(),
                };
                Body::SetStatuses(proto::SetStatuses { entries: clients.iter().map(entry).collect() })
            }
        })
    }

    /// Takes a step with a barrier, a job, a move or a schedule.
    fn progress(&mut self, world: &World) -> Option<Body> {
        let state = &world.state;
        let now = LogTime(world.now);
        let barrier = state.snapshots().all_barriers().choose(&mut self.rng);
        match self.rng.random_range(0..30) {
            0 => barrier.map(|it| abandon(it.id.0)),
            1..=12 => barrier.map(|it| end(it.id.0, it.attempt)),
            13..=18 => next_action(state, |_, _| Presence::Alive).map(Body::from),
            19..=24 => {
                let job = state.backups().all_backup_jobs().filter(|it| it.worker.is_some()).choose(&mut self.rng)?;
                let fails = self.rng.random_bool(0.1);
                self.backups.extend(manifest(state, job).filter(|_| !fails));
                let failure = if fails { "failed".into() } else { String::new() };
                let finish = proto::FinishBackupJob {
                    job_id: job.id.0,
                    sdc_id: job.worker?.get(),
                    failure,
                    ..Default::default()
                };
                Some(Backup::FinishJob(finish).into())
            }
            25..=26 => {
                let step =
                    if moves::moving(world)?.last { proto::MoveStep::Switch } else { proto::MoveStep::LastRound };
                Some(moves::advance(world, step))
            }
            27 if self.rng.random_bool(0.2) => {
                Some(begin_flatten(world, &[&self.writable(state)?, &self.writable(state)?]))
            }
            27 => due_backups(state, Clocks { log: now, wall_ms: 1_700_000_000_000 }).pop().map(Body::from),
            _ => due(state, now).pop(),
        }
    }

    fn new_name(&mut self) -> String {
        self.last_name += 1;
        format!("n{}", self.last_name)
    }

    /// Now and then this is the name of a volume in a backup, or any earlier one.
    fn new_volume_name(&mut self) -> String {
        let stored = self.backups.last().and_then(|it| it.volumes.first()).map(|it| it.name.clone());
        match (self.rng.random_range(0..8), stored) {
            (0..=1, Some(name)) => name,
            (2, _) => format!("n{}", self.rng.random_range(0..=self.last_name)),
            _ => self.new_name(),
        }
    }

    fn volume(&mut self, state: &State, suits: impl Fn(&Volume) -> bool) -> Option<String> {
        self.mostly_own(state.user_volumes().filter(|it| suits(it)).map(|it| (&it.name, &it.project)))
    }

    fn writable(&mut self, state: &State) -> Option<String> {
        self.volume(state, |it| !it.frozen)
    }

    fn client(&mut self, state: &State) -> Option<String> {
        self.mostly_own(state.all_sdcs().filter(|it| it.id.get() != WORKER).map(|it| (&it.name, &it.project)))
    }

    fn schedule(&mut self, state: &State) -> Option<String> {
        self.mostly_own(state.policies.values().map(|it| (&it.name, &it.project)))
    }

    fn mostly_own<'a>(&mut self, objects: impl Iterator<Item = (&'a String, &'a String)>) -> Option<String> {
        let takes_any = self.caller.is_empty() || self.rng.random_bool(0.1);
        let objects = objects.filter(|(_, project)| takes_any || *project == self.caller);
        objects.choose(&mut self.rng).map(|(name, _)| name.clone())
    }
}

/// Returns what the worker of a backup writes.
fn manifest(state: &State, job: &BackupJob) -> Option<proto::BackupManifest> {
    let stored = job.volumes.iter().map(|entry| {
        let snapshot = state.backups().job_volume(job, entry).filter(|_| job.kind == BackupJobKind::Backup)?;
        Some(proto::BackupManifestVolume {
            name: entry.name.clone(),
            volume_id: entry.origin.get(),
            size_bytes: snapshot.size.get(),
            project: snapshot.project.clone(),
            ..Default::default()
        })
    });
    let volumes = stored.collect::<Option<Vec<_>>>().filter(|volumes| !volumes.is_empty())?;
    Some(proto::BackupManifest { id: job.backup.clone(), schedule: job.schedule.clone(), volumes })
}

fn peer_id(state: &State) -> u64 {
    state.replications().peer_by_name("other").unwrap().id
}

fn replication(action: Replication) -> Body {
    Body::Replication(proto::ReplicationCommand { action: Some(action) })
}
