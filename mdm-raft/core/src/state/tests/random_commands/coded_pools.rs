//! Random commands on coded pools, with a restore of the MDMs in each run.
//!
//! Beside the state's invariants, a model of which holders really have their shards checks the complete ones (E13).

use std::collections::BTreeSet;

use pflex_proto::ids::{Member, PgIndex};

use super::*;
use crate::{
    command::Outcome,
    messages::full_map,
    planner::rebuild::returned_holders,
    state::{
        State, StoredRow,
        erasure::bugs::{Bug, PLANTED},
        model::{Device, Pg, Sds},
        tests::{
            erasure::{coded, coded_writeback, current, discard, message, proposal},
            pg::forced_promotion::{freeze, promote},
            recovery::{
                self,
                catalogs::{upload, without_backup},
                pg_report, restored,
            },
            testing::leader_actions::step,
        },
    },
};

const CODED_STEPS: usize = 400;
/// Each scheme, and its number of servers.
const POOLS: [((u32, u32), u8); 5] = [((2, 1), 5), ((2, 2), 6), ((4, 1), 7), ((4, 2), 8), ((8, 2), 12)];

/// How often each case occurred, so that the test cannot become vacuous.
type Coverage = BTreeMap<&'static str, usize>;

struct Run {
    seed: u64,
    rng: ChaCha8Rng,
    world: World,
    generator: GeneratorState,
    /// The holders that have all their shards.
    filled: BTreeSet<(PgId, DeviceId)>,
    /// Finished audits, which a primary may propose however late.
    audits: BTreeMap<(PgId, DeviceId), Member>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let (scheme, servers) = POOLS[(seed % 5) as usize];
        let mut world = if seed & 1 == 0 { coded(scheme, servers, 2) } else { coded_writeback(scheme, servers, 2) };
        world.ok(Body::TrackLosses(proto::TrackLosses {}));
        let generator = GeneratorState { snapshots: seed & 2 != 0, processes: 20, ..start(&mut world) };
        let filled = world.state.all_pgs().flat_map(|pg| pg.replicas.iter().map(|id| (pg.id, *id))).collect();
        Self { seed, rng: rng(seed), world, generator, filled, audits: BTreeMap::new() }
    }

    fn run(mut self, coverage: &mut Coverage) {
        let mut backup = Vec::new();
        for step in 0..CODED_STEPS {
            if step == CODED_STEPS / 2 {
                backup = self.world.state.dump();
            } else if step == CODED_STEPS * 3 / 4 {
                self.restore(&backup);
            }
            self.world.now += self.rng.random_range(0..120_000_u64);
            let Some(body) = self.command() else { continue };
            let before: Vec<Pg> = self.world.state.all_pgs().cloned().collect();
            let emptied = self.emptied_by(&body);
            let outcome = self.world.apply(body);
            self.follow(&before, emptied, &outcome);
            count_cases(&self.world.state, &before, coverage);
            for pg in self.world.state.all_pgs() {
                let lacking = pg.complete_holders().find(|id| !self.filled.contains(&(pg.id, *id)));
                assert_eq!(
                    lacking, None,
                    "seed {}, step {step}: a complete holder of {} lacks shards",
                    self.seed, pg.id
                );
            }
        }
        assert!(self.world.reloaded() == self.world.state, "seed {}: the rows load to a different state", self.seed);
    }

    /// Returns the devices that a registration reports as newly emptied.
    fn emptied_by(&self, body: &Body) -> Vec<DeviceId> {
        let Body::RegisterComponent(register) = body else { return Vec::new() };
        let is_emptied = |row: &&Device| {
            let mut opened = register.devices.iter();
            opened.any(|it| it.empty && it.uuid == row.uuid.as_bytes() && it.incarnation > row.incarnation.get())
        };
        self.world.state.all_devices().filter(is_emptied).map(|row| row.id).collect()
    }

    /// Updates the model after a command.
    fn follow(&mut self, before: &[Pg], emptied: Vec<DeviceId>, outcome: &Outcome) {
        let state = &self.world.state;
        let wiped = match &outcome.result {
            Some(Answer::Registered(_)) => emptied,
            Some(Answer::DeviceRefused(answer)) if answer.empty => {
                // A device that its server has closed returns only in a new incarnation.
                self.audits.retain(|(_, id), _| id.get() != answer.device_id);
                vec![DeviceId(answer.device_id)]
            }
            _ => Vec::new(),
        };
        for child in state.all_pgs().filter(|pg| before.iter().all(|old| old.id != pg.id)) {
            let half = state.pool(child.id.pool).unwrap().pg_count / 2;
            let parent = PgId { index: PgIndex(child.id.index.get().saturating_sub(half)), ..child.id };
            let inherited = child.replicas.iter().filter(|id| self.filled.contains(&(parent, **id)));
            self.filled.extend(Vec::from_iter(inherited.map(|id| (child.id, *id))));
        }
        let is_listed = |(pg, id): &(PgId, DeviceId)| state.pg(*pg).is_some_and(|pg| pg.replicas.contains(id));
        self.filled.retain(|holder| is_listed(holder) && !wiped.contains(&holder.1));
        self.audits.retain(|holder, _| is_listed(holder));
        // A pool that was restored without volumes has no stripes.
        let without_data = state.all_pgs().filter(|pg| state.pool(pg.id.pool).is_some_and(|pool| !pool.used));
        self.filled.extend(without_data.flat_map(|pg| pg.complete_holders().map(|id| (pg.id, id))));
    }

    fn command(&mut self) -> Option<Body> {
        let kind = self.rng.random_range(0..100_u32);
        if kind < 12 {
            return Some(next(&mut self.rng, &self.world, &mut self.generator));
        }
        let rng = &mut self.rng;
        let state = &self.world.state;
        let pg = *Vec::from_iter(state.all_pgs()).choose(rng)?;
        let holder = state.device(*pg.replicas.choose(rng)?)?;
        let other = *Vec::from_iter(state.all_devices()).choose(rng)?;
        let down = Vec::from_iter(state.all_devices().filter(|device| !device.alive)).choose(rng).copied();
        let unfilled = Vec::from_iter(state.erasure().unfilled_devices(pg)).choose(rng).copied();
        let process_of = |device: &Device| Some(state.sds(device.sds)?.registration.as_ref()?.process.as_bytes()[0]);
        let move_of = |kind, from: &Device, to| Some(move_live(kind, vec![step(pg, from.id.get(), to)]));
        match kind {
            12..=19 => Some(lost(holder.sds.get() as u8, process_of(holder)?)),
            20..=31 => {
                let device = if rng.random_bool(0.2) { unfilled.unwrap_or(holder) } else { down? };
                Some(restart(state, state.sds(device.sds)?, rng.random_bool(0.25), &mut self.generator))
            }
            32..=61 if !pg.is_activated() => proposal(state, pg, |it| it.activate = true),
            32..=84 if state.erasure().returned_holder(pg).is_some() && rng.random() => returned_holders(state).pop(),
            32..=39 => {
                let joiners = state.joiners(pg).map(|device| message(current(state, device.id)));
                proposal(state, pg, |it| it.in_sync.extend(joiners))
            }
            40..=49 => {
                for device in state.erasure().unfilled_devices(pg).filter(|_| pg.config.primary.is_some()) {
                    self.filled.insert((pg.id, device.id));
                    self.audits.insert((pg.id, device.id), current(state, device.id));
                }
                None
            }
            50..=61 => {
                let audits = self.audits.extract_if(.., |(id, _), _| *id == pg.id && rng.random_bool(0.8));
                let holders = audits.map(|(_, holder)| message(holder)).collect();
                proposal(state, pg, |it| it.complete_holders = holders)
            }
            62..=64 => proposal(state, pg, |it| it.incomplete_device_ids.push(down.unwrap_or(holder).id.get())),
            65..=68 => RebuildInputs::all(state, LogTime(self.world.now)).first()?.command(),
            69..=72 => move_of(proto::MoveKind::Lost, down?, other.id.get()),
            73..=84 => {
                let to = *Vec::from_iter(state.all_devices().filter(|it| !pg.replicas.contains(&it.id))).choose(rng)?;
                move_of(proto::MoveKind::Balance, holder, to.id.get())
            }
            85..=86 => move_of(proto::MoveKind::NoRoom, unfilled?, if rng.random() { other.id.get() } else { 0 }),
            87..=90 => {
                let Body::RefuseDevice(refusal) = refuse(down?.sds.get() as u8, process_of(down?)?) else {
                    unreachable!()
                };
                Some(Body::RefuseDevice(proto::RefuseDevice { uuid: down?.uuid.as_bytes().to_vec(), ..refusal }))
            }
            91 => Some(Body::ResetDevice(proto::ResetDevice { device_id: down?.id.get(), as_it_is: rng.random() })),
            92 if rng.random_bool(0.3) => Some(discard(down?.id.get())),
            93 if rng.random_bool(0.5) => Some(Body::AdoptDevice(proto::AdoptDevice {
                sds_id: other.sds.get(),
                process_id: vec![process_of(other)?; 16],
                uuid: down?.uuid.as_bytes().to_vec(),
                incarnation: down?.incarnation.get(),
                path: "/dev/moved".into(),
                from_sds_id: down?.sds.get(),
            })),
            94..=96 => Some(match state.pgs().freeze_of(pg.id) {
                Some(frozen) => promote(&self.world, pg.id.index.get(), frozen.device.get()),
                None => freeze(pg.id.index.get(), holder.id.get()),
            }),
            97 => Some(enter(&state.sds(holder.sds)?.name)),
            _ => Some(exit(&state.all_sds().find(|sds| sds.maintenance.is_some())?.name)),
        }
    }

    /// Loses the MDMs, and restores them from the backup or from the disks alone. All servers return.
    fn restore(&mut self, backup: &[StoredRow]) {
        let known = &self.world.state;
        let mut world = restored(backup);
        // A disk that has changed its server since the backup may have to be adopted again, which is not modelled.
        let has_moved = |now: &Device| world.state.device(now.id).is_some_and(|then| then.sds != now.sds);
        if self.rng.random() || known.all_devices().any(has_moved) {
            world = without_backup(&self.world);
        }
        world.now = self.world.now;
        upload(&mut world, 1, &full_map(known, known.revision()));
        for sds in known.all_sds() {
            let Body::RegisterComponent(register) = restart(known, sds, false, &mut self.generator) else {
                unreachable!()
            };
            for (device, opened) in known.devices_of(sds.id).zip(&register.devices) {
                world.ok(Body::ReportGroups(proto::ReportGroups {
                    sds: sds.name.clone(),
                    process_id: register.process_id.clone(),
                    generation: world.state.cluster().unwrap().generation.get(),
                    device_uuid: opened.uuid.clone(),
                    device_id: device.id.get(),
                    incarnation: opened.incarnation,
                    groups: known.all_pgs().filter(|pg| pg.replicas.contains(&device.id)).map(pg_report).collect(),
                    last: true,
                    pg_count: device.pool.and_then(|pool| known.pool(pool)).map_or(0, |pool| pool.pg_count),
                    sorted_pool_id: device.pool.map_or(0, |pool| pool.get()),
                    ..Default::default()
                }));
            }
            world.ok(Body::RegisterComponent(register));
        }
        world.ok(recovery::end(&[]));
        for pg in known.all_pgs().filter(|pg| pg.coding.is_some()) {
            let now = world.state.pg(pg.id).unwrap();
            assert_eq!((&now.replicas, now.leaving), (&pg.replicas, pg.leaving), "seed {}", self.seed);
        }
        self.world = world;
    }
}

/// Returns the registration of a new process of `sds`, with all its devices.
fn restart(state: &State, sds: &Sds, empty: bool, generator: &mut GeneratorState) -> Body {
    generator.processes += 1;
    let incarnation = state.devices_of(sds.id).map(|device| device.incarnation.get()).max().unwrap_or(0) + 1;
    generator.starts.insert(sds.id.get() as u8, (generator.processes, incarnation));
    let reopened = |device: &Device| proto::OpenedDevice { empty, ..opened(device.uuid.as_bytes()[0], incarnation) };
    Body::RegisterComponent(proto::RegisterComponent {
        kind: proto::Kind::Sds.into(),
        name: sds.name.clone(),
        process_id: vec![generator.processes; 16],
        devices: state.devices_of(sds.id).map(reopened).collect(),
        follows_doubling: true,
        follows_layers: true,
        ..Default::default()
    })
}

const CASES: [&str; 11] = [
    "a holder became complete",
    "a holder was replaced",
    "a replaced holder returned",
    "a holder was discarded",
    "a replica moved with its shards",
    "shards moved alone",
    "a move was cancelled",
    "a target was kept for its shards",
    "a source and its target were in sync",
    "a replica was promoted by force",
    "a PG was split",
];

fn count_cases(state: &State, before: &[Pg], coverage: &mut Coverage) {
    for (before, now) in before.iter().filter_map(|pg| Some((pg, state.pg(pg.id)?))) {
        let gone = before.replicas.iter().copied().find(|id| !now.replicas.contains(id));
        let has_moved = gone.is_some() && gone == before.leaving;
        let is_down = |id| state.device(id).is_some_and(|device| !device.alive);
        let occurred = [
            now.complete_holders().any(|id| !before.is_complete_holder(id)),
            gone.is_some() && before.leaving.is_none(),
            now.leaving.is_some_and(|id| !before.replicas.contains(&id)),
            gone.is_some_and(|id| state.device(id).is_none()),
            has_moved && gone.is_some_and(|id| before.has_replica_on(id)),
            has_moved && gone.is_some_and(|id| !before.has_replica_on(id)),
            gone.is_some() && gone == before.move_target(),
            now.move_target().is_some_and(|id| is_down(id) && !now.is_complete_on(id)),
            now.config.in_sync.len() > now.replica_count(),
            now.forced && !before.forced,
            now.id.index.get() > 1,
        ];
        for (case, occurred) in CASES.into_iter().zip(occurred) {
            *coverage.entry(case).or_default() += usize::from(occurred);
        }
    }
}

#[test]
fn any_command_sequence_keeps_the_invariants_of_coded_pools() {
    let mut coverage = Coverage::new();
    let mut runs = 0;
    for seed in Seeds::fixed(40) {
        runs += 1;
        Run::new(seed).run(&mut coverage);
    }
    println!("{coverage:#?}");
    assert!(runs == 1 || coverage.values().all(|count| *count > 0), "{coverage:#?}");
}

#[test]
fn planted_bugs_of_holders_are_found() {
    for (bug, words) in [
        (Bug::AnyIncarnationCompletes, "lacks shards"),
        (Bug::SourceLeavesEarly, "left before its target was whole (E12)"),
        (Bug::NoHolderIsNeeded, "complete ones left (E12)"),
        (Bug::NoHolderIsNeeded, "needs the reinitialised device"),
        (Bug::EmptyHolderStaysComplete, "lacks shards"),
        (Bug::RestoreKeepsCompleteHolders, "is complete after a restore (E13)"),
    ] {
        PLANTED.set(Some(bug));
        let mut failures =
            (0..20).filter_map(|seed| std::panic::catch_unwind(|| Run::new(seed).run(&mut Coverage::new())).err());
        let is_found = failures.any(|why| why.downcast_ref::<String>().is_some_and(|why| why.contains(words)));
        PLANTED.set(None);
        assert!(is_found, "{bug:?} was not found");
    }
}
