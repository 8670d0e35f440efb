//! Tests of the activation of PG configurations (safety rule S11): which replicas can become primary before it, and
//! that none of them lacks acknowledged writes.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{DeviceId, Epoch, PgId};
use rand::{RngExt as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;

use crate::{
    command::{Body, proto},
    state::{
        PgState,
        model::Pg,
        tests::{
            rebuild::{
                jobs::{complete_all_resyncs, complete_resync},
                replacement::move_replicas,
            },
            testing::world::{
                GIB, POOL, World, create_volume, lost, member, member_message, opened, register_sds, returned,
            },
        },
    },
    test_seeds::{Seeds, rng},
};

/// Returns three SDSs with a volume, and a placement group (PG) with its primary on SDS 1 and its secondary on SDS 2.
fn three() -> (World, u32) {
    let mut world = World { manual_activation: true, ..World::with_sds(3) };
    world.ok(create_volume("v", GIB));
    let pg = world.pg_between(1, 2);
    (world, pg)
}

/// Registers SDS `n` with a device that lost its data.
fn emptied(n: u8, process: u8, incarnation: u64) -> Body {
    let Body::RegisterComponent(mut restart) = register_sds(n, process, incarnation) else { unreachable!() };
    restart.devices[0].empty = true;
    Body::RegisterComponent(restart)
}

fn devices(pg: &Pg) -> Vec<DeviceId> {
    pg.fallbacks.iter().map(|fallback| fallback.device).collect()
}

#[test]
fn an_excluded_replica_can_be_chosen_until_activation() {
    let (mut world, pg) = three();
    world.ok(lost(1, 1));
    assert_eq!(world.pg(pg).config.in_sync, [member(2, 1)]);
    assert_eq!(devices(world.pg(pg)), [DeviceId(1), DeviceId(2)]);
    let id = world.pg(pg).id;
    let why = world.why(&format!("pg {id}")).remove(0);
    assert!(why.causes.iter().any(|cause| cause.what.contains("can still become primary")), "{why:?}");

    world.ok(lost(2, 2));
    assert_eq!(world.state.pg_state(world.pg(pg)), PgState::Unavailable);
    world.ok(returned(1, 1, 1));
    assert_eq!(world.pg(pg).config.in_sync, [member(1, 1)], "it has everything that was acknowledged");
    assert_eq!(world.pg(pg).config.primary, Some(DeviceId(1)));
    assert!(!world.pg(pg).is_activated(), "2 is a fallback until activation");
    // SDS 2 lost its disk, but no data is lost.
    world.activate_all();
    world.ok(emptied(2, 12, 2));
    assert_eq!(world.state.joiners(world.pg(pg)).map(|d| d.id).collect::<Vec<_>>(), [DeviceId(2)]);
    complete_all_resyncs(&mut world);
    assert!(world.pg(pg).is_activated(), "a joining replica needs no activation");
    assert_eq!(world.state.pg_state(world.pg(pg)), PgState::Active);
}

#[test]
fn an_excluded_replica_is_stale_after_activation() {
    let (mut world, pg) = three();
    world.ok(lost(1, 1));
    world.activate_all();
    assert!(world.pg(pg).is_activated());
    assert!(world.last.as_ref().unwrap().events.is_empty(), "activation is not in the cluster map");
    world.ok(lost(2, 2));
    world.ok(returned(1, 1, 1));
    assert_eq!(world.pg(pg).config.primary, None, "it misses writes of 2");
}

#[test]
fn an_activation_is_of_one_epoch_and_by_its_primary() {
    let (mut world, pg) = three();
    world.ok(lost(1, 1));
    let id = world.pg(pg).id;
    let epoch = world.pg(pg).config.epoch;
    let since = world.pg(pg).since;
    let activation = |epoch: Epoch| proto::Proposal {
        pool_id: id.pool.get(),
        index: id.index.get(),
        expected_epoch: epoch.get(),
        activate: true,
        ..Default::default()
    };
    assert!(!world.propose(3, 3, activation(epoch)).accepted, "3 has no replica of the PG");
    assert!(!world.propose(2, 2, activation(Epoch(epoch.get() - 1))).accepted, "that epoch is over");
    let with_joiner = proto::Proposal {
        in_sync: vec![member_message(2, 1), member_message(1, 1)],
        activate: false,
        ..activation(epoch)
    };
    world.ok(returned(1, 1, 1));
    let early = world.propose(2, 2, with_joiner);
    assert!(!early.accepted && early.why.contains("not activated"), "{}", early.why);
    assert!(world.propose(2, 2, activation(epoch)).accepted);
    assert!(world.propose(2, 2, activation(epoch)).accepted, "activation is idempotent");
    assert_eq!((world.pg(pg).config.epoch, world.pg(pg).since), (epoch, since), "it is the same configuration");
    complete_resync(&mut world, id);
}

#[test]
fn a_change_that_excludes_no_replica_needs_no_activation() {
    let (mut world, pg) = three();
    // A primary transfer, a restart, then both replicas down at once and one back in a new incarnation.
    let step = proto::LeadMove { index: pg, expected_epoch: world.pg(pg).config.epoch.get(), to_device_id: 2 };
    world.ok(super::primary_transfer::transfer_primaries(vec![step]));
    assert!(world.pg(pg).is_activated());
    world.ok(register_sds(1, 11, 2));
    assert!(world.pg(pg).is_activated());
    world.ok(crate::state::tests::testing::world::batch_verdicts([lost(1, 11), lost(2, 2)]));
    assert!(world.pg(pg).is_activated(), "both stay in sync");
    world.ok(register_sds(2, 12, 2));
    assert_eq!(devices(world.pg(pg)), [DeviceId(1), DeviceId(2)]);
    // The PG neither waits for the other replica nor readmits it without a resync.
    world.ok(register_sds(1, 13, 3));
    assert_eq!(world.pg(pg).config.in_sync, [member(2, 2)]);
    assert_eq!(world.pg(pg).fallbacks, [member(1, 3), member(2, 2)], "in its new incarnation");
    world.ok(lost(2, 12));
    assert_eq!(world.pg(pg).config.primary, Some(DeviceId(1)));
}

#[test]
fn an_emptied_or_unassigned_replica_is_not_chosen() {
    let (mut world, pg) = three();
    world.ok(lost(1, 1));
    // A replica that has all acknowledged writes stays assigned, so this move is rejected.
    let id = world.pg(pg).id;
    let epoch = world.pg(pg).config.epoch.get();
    let step = proto::CopyMove { index: id.index.get(), expected_epoch: epoch, from_device_id: 1, to_device_id: 3 };
    world.ok(move_replicas(vec![step]));
    assert!(world.pg(pg).replicas.contains(&DeviceId(1)));
    world.ok(lost(2, 2));
    world.ok(emptied(1, 11, 2));
    assert_eq!(world.pg(pg).config.primary, None, "1 has lost its data");
    world.ok(returned(2, 2, 1));
    assert_eq!(world.pg(pg).config.primary, Some(DeviceId(2)));
    world.activate_all();
    world.ok(lost(1, 11));
    let step = proto::CopyMove { expected_epoch: world.pg(pg).config.epoch.get(), ..step };
    world.ok(move_replicas(vec![step]));
    assert!(!world.pg(pg).replicas.contains(&DeviceId(1)), "the replica may move after activation");
}

// ---- The activation rule, checked against a model of replica contents

/// Tracks the writes on each replica and the acknowledged writes. Devices learn each configuration at once; delays are
/// covered by the replication simulator.
struct Model {
    world: World,
    has: BTreeMap<(PgId, DeviceId), BTreeSet<u64>>,
    acknowledged: BTreeMap<PgId, BTreeSet<u64>>,
    epochs: BTreeMap<PgId, Epoch>,
    /// Each server's process and incarnation.
    incarnations: BTreeMap<u8, (u8, u64)>,
    writes: u64,
    /// Number of times that a replica outside the in-sync set was chosen as primary.
    chosen: u64,
    /// Injected bug: primaries serve IO before the MDM has activated their PG configuration.
    answers_early: bool,
}

impl Model {
    fn new(answers_early: bool) -> Self {
        let mut world = World { manual_activation: true, ..World::with_sds(4) };
        world.ok(create_volume("v", GIB));
        let incarnations = (1..=4).map(|n| (n, (n, 1))).collect();
        let (has, acknowledged, epochs) = Default::default();
        Self { world, has, acknowledged, epochs, incarnations, writes: 0, chosen: 0, answers_early }
    }

    fn pgs(&self) -> Vec<Pg> {
        self.world.state.pgs_of(POOL).cloned().collect()
    }

    fn step(&mut self, rng: &mut ChaCha8Rng) {
        let before = self.pgs();
        let n = rng.random_range(1..=4_u8);
        let (process, incarnation) = self.incarnations[&n];
        let pg = before.choose(rng).expect("eight PGs").clone();
        let answers = pg.config.primary.is_some() && (pg.is_activated() || self.answers_early);
        match rng.random_range(0..20_u32) {
            0..=2 => drop(self.world.apply(lost(n, process))),
            3..=5 => drop(self.world.apply(returned(n, process, incarnation))),
            6..=7 => self.restart(n, rng.random_bool(0.3)),
            8..=12 if answers => self.write(&pg),
            13..=14 => self.activate(&pg),
            15..=17 if answers => self.join(&pg),
            18 if answers => self.drop_secondary(&pg),
            _ => {}
        }
        self.reconcile(&before);
    }

    fn restart(&mut self, n: u8, empty: bool) {
        let (process, incarnation) = self.incarnations[&n];
        // Test process ids are one byte and must not repeat, which limits the restarts of one server.
        let Some(process) = process.checked_add(10) else { return };
        let incarnation = incarnation + 1;
        self.incarnations.insert(n, (process, incarnation));
        let Body::RegisterComponent(mut restart) = register_sds(n, process, incarnation) else { unreachable!() };
        restart.devices = vec![proto::OpenedDevice { empty, ..opened(n, incarnation) }];
        self.world.ok(Body::RegisterComponent(restart));
        if empty {
            self.has.retain(|(_, device), _| *device != DeviceId(n.into()));
        }
    }

    fn write(&mut self, pg: &Pg) {
        self.writes += 1;
        for member in &pg.config.in_sync {
            self.has.entry((pg.id, member.device)).or_default().insert(self.writes);
        }
        self.acknowledged.entry(pg.id).or_default().insert(self.writes);
    }

    fn propose(&mut self, pg: &Pg, proposal: proto::Proposal) {
        let Some(primary) = pg.config.primary.and_then(|device| pg.config.member(device)) else { return };
        let (process, _) = self.incarnations[&(primary.sds.get() as u8)];
        let pool_id = pg.id.pool.get();
        let index = pg.id.index.get();
        let expected_epoch = pg.config.epoch.get();
        let proposal = proto::Proposal { pool_id, index, expected_epoch, ..proposal };
        self.world.propose(primary.sds.get() as u8, process, proposal);
    }

    fn activate(&mut self, pg: &Pg) {
        self.propose(pg, proto::Proposal { activate: true, ..Default::default() });
    }

    /// The primary resyncs all out-of-sync replicas and proposes them.
    fn join(&mut self, pg: &Pg) {
        let Some(primary) = pg.config.primary else { return };
        let joiners: Vec<_> = self.world.state.joiners(pg).map(|device| (device.id, device.incarnation)).collect();
        let full = self.has.get(&(pg.id, primary)).cloned().unwrap_or_default();
        let mut in_sync: Vec<_> =
            pg.config.in_sync.iter().map(|m| member_message(m.device.get(), m.incarnation.get())).collect();
        for (device, incarnation) in joiners {
            self.has.insert((pg.id, device), full.clone());
            in_sync.push(member_message(device.get(), incarnation.get()));
        }
        self.propose(pg, proto::Proposal { in_sync, ..Default::default() });
    }

    fn drop_secondary(&mut self, pg: &Pg) {
        let stays = pg.config.in_sync.iter().filter(|member| Some(member.device) == pg.config.primary);
        let in_sync = stays.map(|m| member_message(m.device.get(), m.incarnation.get())).collect();
        self.propose(pg, proto::Proposal { in_sync, ..Default::default() });
    }

    /// Asserts that no primary lacks an acknowledged write, and copies its data to the others in each new epoch (safety
    /// rule S1).
    fn reconcile(&mut self, before: &[Pg]) {
        for (before, pg) in before.iter().zip(self.pgs()) {
            let Some(primary) = pg.config.primary else { continue };
            let has = self.has.get(&(pg.id, primary)).cloned().unwrap_or_default();
            let acknowledged = self.acknowledged.get(&pg.id).cloned().unwrap_or_default();
            let missing: Vec<_> = acknowledged.difference(&has).collect();
            assert!(missing.is_empty(), "{}: device {primary} is the primary and lacks {missing:?}", pg.id);
            if self.epochs.insert(pg.id, pg.config.epoch) != Some(pg.config.epoch) {
                for member in &pg.config.in_sync {
                    self.has.insert((pg.id, member.device), has.clone());
                }
            }
            let left = before.config.member(primary).is_none();
            self.chosen += u64::from(left && before.config.epoch != pg.config.epoch);
        }
    }
}

fn run_random_history(seed: u64, answers_early: bool) -> (u64, u64) {
    let mut rng = rng(seed);
    let mut model = Model::new(answers_early);
    for _ in 0..400 {
        model.world.now += rng.random_range(0..400_000_u64);
        model.step(&mut rng);
    }
    (model.writes, model.chosen)
}

#[test]
fn no_primary_lacks_an_acknowledged_write() {
    let mut writes = 0;
    let mut chosen = 0;
    let mut runs = 0;
    for seed in Seeds::half_fixed(30).and(&[17_798_190_030_820_661_914]) {
        let (more, fallen_back) = run_random_history(seed, false);
        writes += more;
        chosen += fallen_back;
        runs += 1;
    }
    println!("{writes} writes, {chosen} fallback replicas chosen");
    assert!(runs < 10 || (chosen > 0 && writes > 0), "the runs had no writes or no fallback");
}

#[test]
fn serving_before_activation_is_detected() {
    let lost = |seed| std::panic::catch_unwind(|| run_random_history(seed, true)).is_err();
    assert!((0..40).any(lost), "the bug was not noticed");
}
