//! Two sites with schedules, retention, clock jumps, changes of role and membership, key rotation, damage and restores
//! of their MDMs. The safety rules S30, S33 and S34 are checked after every step.

mod cluster;

use std::collections::BTreeMap;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use self::cluster::Cluster;
use super::site::{BLOCK, command, pair};
use crate::{
    command::{
        Body,
        proto::{self, replication_command::Action, worker_step::Step},
    },
    health::{Code, Finding, Noun},
    state::tests::{
        snapshot::{lifecycle::delete_volume, schedule_commands::assign_policy},
        testing::world::{World, create_volume, unmap},
    },
};

const SEEDS: u64 = 12;
const STEPS: u64 = 70;
const EPOCH_MS: u64 = 1_700_000_000_000;
const MINUTE_MS: u64 = 60_000;
const TRANSFER_MS: u64 = 5_000;

type Verdict = Result<(), String>;

/// The behaviours of release 0.4.0.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Bug {
    CountsBySchedule,
    CountsDamaged,
    CountsFuture,
    RestoredRetentionApplies,
    RestoreIgnoresPoints,
    TakesAnyKey,
    TrustsOwnRecords,
}

struct Model {
    primary: Cluster,
    standby: Cluster,
    /// The first block of each volume at the last point that the standby has received, and that point's time.
    received: (BTreeMap<String, u64>, u64),
    /// The member that comes and goes.
    guest: Option<String>,
    next_point: u64,
    bug: Option<Bug>,
}

#[test]
fn backups_and_standbys_are_there_or_reported() {
    (0..SEEDS).for_each(|seed| assert_eq!(run(seed, None), Ok(()), "seed {seed}"));
}

#[test]
fn each_behaviour_of_release_0_4_is_caught() {
    for (bug, rule) in [
        (Bug::CountsBySchedule, "S30"),
        (Bug::CountsDamaged, "S30"),
        (Bug::CountsFuture, "S30"),
        (Bug::RestoredRetentionApplies, "S30"),
        (Bug::RestoreIgnoresPoints, "S33"),
        (Bug::TakesAnyKey, "S33"),
        (Bug::TrustsOwnRecords, "S34"),
    ] {
        assert!((0..SEEDS).any(|seed| run(seed, Some(bug)).is_err_and(|why| why.starts_with(rule))), "{bug:?}");
    }
}

fn run(seed: u64, bug: Option<Bug>) -> Verdict {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let [mut a, b] = pair();
    a.world.ok(create_volume("mail", BLOCK));
    let [primary, standby] = [a, b].map(|site| Cluster::new(site, key(0), bug));
    let mut model = Model { primary, standby, received: Default::default(), guest: None, next_point: 0, bug };
    model.advance_to(0);
    model.add("vault", key(0))?;
    for cluster in [&mut model.primary, &mut model.standby] {
        cluster.mdm_backup = cluster.site.world.state.dump();
    }
    for step in 1..=STEPS {
        model.advance_to(step);
        let kind = rng.random_range(0..20);
        model
            .step(kind, step, &mut rng)
            .and_then(|()| model.check())
            .map_err(|why| format!("{why} at step {step} of kind {kind}"))?;
    }
    Ok(())
}

impl Model {
    fn advance_to(&mut self, step: u64) {
        for cluster in [&mut self.primary, &mut self.standby] {
            cluster.site.world.now = (step + 1) * MINUTE_MS;
            cluster.site.world.wall_offset_ms = (step + 1) * MINUTE_MS;
            cluster.writable().iter().for_each(|volume| cluster.site.write(volume, 0, step));
        }
    }

    fn step(&mut self, kind: u32, step: u64, rng: &mut ChaCha8Rng) -> Verdict {
        let either = if rng.random() { &mut self.primary } else { &mut self.standby };
        match kind {
            0 => either.mdm_backup = either.site.world.state.dump(),
            1 | 2 => either.restore_mdms(),
            3 | 4 => either.set_schedule(rng.random_range(1..4)),
            5 => either.run_schedule(1 << 35)?,
            6 => either.find_damage()?,
            7 => drop(either.backups.pop()),
            8 => self.rotate_key(key(step)),
            9 => self.standby.keys.extend(self.primary.keys.clone()),
            10 => self.toggle_reader(),
            11 => self.switch_over()?,
            12 | 13 => self.toggle_guest(step)?,
            14 => self.transfer()?,
            _ => {
                self.primary.run_schedule(0)?;
                self.standby.run_schedule(0)?;
            }
        }
        Ok(())
    }

    fn rotate_key(&mut self, new: Vec<u8>) {
        let keys = vec![proto::RewrappedKey { old: self.primary.site.volume("vault").wrapped_key, new: new.clone() }];
        self.primary.site.world.ok(Body::RewrapKeys(proto::RewrapKeys { keys }));
        self.primary.keys = [new].into();
    }

    fn toggle_reader(&mut self) {
        if self.standby.site.world.apply(unmap("db", "c2")).error().is_some() {
            let map = proto::MapVolume {
                volume: "db".into(),
                sdc: "c2".into(),
                access: proto::Access::ReadOnly.into(),
                ..Default::default()
            };
            self.standby.site.world.ok(Body::MapVolume(map));
        }
    }

    fn add(&mut self, name: &str, wrapped_key: Vec<u8>) -> Verdict {
        let add = vec![proto::NewMember { volume: name.into(), peer_name: String::new() }];
        let create = proto::CreateVolume { name: name.into(), size_bytes: BLOCK, wrapped_key, ..Default::default() };
        let change = proto::ChangeReplication { name: "app".into(), add, ..Default::default() };
        for body in [Body::CreateVolume(create), assign_policy(name, "s"), command(Action::Change(change))] {
            self.primary.site.world.ok(body);
        }
        if self.primary.site.row().confirmed.is_some() && !names(&self.primary.standby_findings(), name) {
            return Err(format!("S34: {name} has no copy and no finding"));
        }
        self.transfer()
    }

    /// The former standby copy stays as an ordinary volume, and the primary deletes its own.
    fn toggle_guest(&mut self, step: u64) -> Verdict {
        let Some(name) = self.guest.take() else {
            let name = self.guest.insert(format!("guest{step}")).clone();
            return self.add(&name, Vec::new());
        };
        let change = proto::ChangeReplication { name: "app".into(), remove: vec![name.clone()], ..Default::default() };
        self.primary.site.world.ok(command(Action::Change(change)));
        self.transfer()?;
        self.primary.site.world.ok(delete_volume(&name));
        self.standby.site.world.ok(assign_policy(&name, "s"));
        Ok(())
    }

    fn switch_over(&mut self) -> Verdict {
        // An operator first deals with the findings of a restore.
        self.primary.set_schedule(self.primary.keep);
        self.primary.site.world.ok(command(Action::Switchover("app".into())));
        self.transfer()?;
        self.standby.site.run(self.next_point, Step::AcceptHandover(proto::AcceptHandover {}));
        self.primary.site.run(0, Step::PeerIsPrimary(true));
        std::mem::swap(&mut self.primary, &mut self.standby);
        self.transfer()
    }

    fn transfer(&mut self) -> Verdict {
        self.next_point += 1;
        let id = self.next_point;
        let primary = &mut self.primary.site;
        let standby = &mut self.standby;
        primary.assign(1);
        primary.take_point(&standby.site, id);
        let row = primary.row();
        let reports = standby.key_reports();
        let mut volumes = Vec::new();
        let mut blocks = Vec::new();
        for (member, volume) in primary.world.state.replications().members_of(&row) {
            let state = &standby.site.world.state;
            let mut wrapped_key = volume.wrapped_key.clone();
            if let Some(copy) = state.volume_by_name(&volume.name).filter(|_| self.bug != Some(Bug::TakesAnyKey)) {
                let held = &state.replications().newest_content(&standby.site.row(), copy).wrapped_key;
                wrapped_key = standby.declined.choose(copy.id, held, wrapped_key, &reports, true);
            }
            blocks.push((volume.name.clone(), primary.read(volume)[0]));
            volumes.push(proto::OfferedVolume {
                member: member.id,
                name: member.peer_name.clone(),
                size_bytes: volume.size.get(),
                wrapped_key,
                settings: Some(primary.world.state.volumes().settings_of(volume)),
                is_recovered: member.is_recovered,
                ..Default::default()
            });
        }
        let begin = proto::BeginReceive { name: row.name, rpo_ms: row.rpo_ms, volumes, ..Default::default() };
        let taken_at_ms = standby.now_ms();
        let standby = &mut standby.site;
        standby.world.wall_offset_ms = standby.world.now;
        if let Some(why) = standby.world.apply(standby.step(&row.uuid, id, Step::BeginReceive(begin))).error() {
            return Err(format!("S33: the replication has stopped: {why}"));
        }
        for (incoming, (_, block)) in standby.row().incoming.unwrap().volumes.iter().zip(&blocks) {
            standby.write(&standby.world.state.volume(incoming.staging_volume_id.into()).unwrap().clone(), 0, *block);
        }
        standby.world.wall_offset_ms += TRANSFER_MS;
        standby.world.ok(standby.commit_command(id));
        primary.run(id, Step::ConfirmPoint(proto::TransferTotals::default()));
        self.received = (blocks.into_iter().collect(), taken_at_ms);
        Ok(())
    }

    fn check(&mut self) -> Verdict {
        self.check_failover()?;
        for cluster in [&self.primary, &self.standby] {
            let found = cluster.backup_findings();
            let backups = cluster.undamaged();
            // A restore loses the assignments since its backup, and that finding asks for them.
            let is_restored = found.iter().any(|finding| finding.code == Code::RetentionHeld);
            for volume in cluster.writable().iter().filter(|volume| volume.policy.is_some() || !is_restored) {
                let recent = backups.iter().filter(|it| it.taken_at_ms.abs_diff(cluster.now_ms()) <= 2 * MINUTE_MS);
                let is_protected = recent.flat_map(|it| &it.volumes).any(|it| it.volume_id == volume.id.get());
                if is_protected == names(&found, &volume.name) {
                    return Err(format!(
                        "S34: {} is protected: {is_protected}, but the findings are {found:?}",
                        volume.name
                    ));
                }
            }
        }
        Ok(())
    }

    /// Fails over a copy of the standby.
    fn check_failover(&mut self) -> Verdict {
        let site = &mut self.standby.site;
        let copy = World { state: site.world.state.clone(), revision: site.world.revision, ..World::default() };
        let real = std::mem::replace(&mut site.world, copy);
        let is_promoted = site.world.apply(command(Action::Failover("app".into()))).error().is_none();
        let row = site.row();
        let blocks = site
            .world
            .state
            .replications()
            .members_of(&row)
            .map(|(_, it)| (it.name.clone(), site.read(it)[0]))
            .collect();
        let got = (blocks, row.confirmed.map_or(0, |point| point.taken_at_ms));
        let is_readable = self.standby.keys.contains(&site.volume("vault").wrapped_key);
        site.world = real;
        let is_whole = self.primary.site.row().members.len() == self.received.0.len();
        if is_promoted && is_readable && is_whole && got == self.received {
            return Ok(());
        }
        Err(format!(
            "S33: a failover gives {got:?} for {:?}; readable: {is_readable}, whole: {is_whole}",
            self.received
        ))
    }
}

fn key(number: u64) -> Vec<u8> {
    vec![number as u8 + 1; 92]
}

fn names(findings: &[Finding], volume: &str) -> bool {
    findings.iter().any(|finding| finding.related.contains(&Noun::Volume.named(volume)))
}
