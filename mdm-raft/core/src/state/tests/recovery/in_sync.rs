//! Checks `state::recovery::in_sync` against a device model: every replica that it calls `valid` has
//! every acknowledged write.
//!
//! The model covers the relevant part of the replication protocol: configurations committed by the MDM, devices that
//! learn them late or never and persist each before acting on it, writes that reach every in-sync replica, joins that
//! only the primary proposes (safety rule S3), replicas that lose all data (S13), and a backup taken at a random point.
//! `PFLEX_SEED` reruns one seed.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{ClusterGeneration, DeviceId, Epoch, Incarnation, Member, PgId, SdsId, VolatilityId};
use rand::{RngExt as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;

use crate::{
    state::{
        model::{KnownConfig, PgReports},
        recovery::in_sync::choose,
    },
    test_seeds::{Seeds, rng},
};

const DEVICES: u32 = 4;
const COPIES: usize = 3;

#[derive(Clone, Default)]
struct Replica {
    incarnation: u64,
    known: Option<KnownConfig>,
    writes: BTreeSet<u64>,
    /// The last epoch in which the primary reconciled this replica.
    opened: Epoch,
    /// On a primary: the replica it proposed to add, whose acknowledgements it needs until the outcome is known (safety
    /// rule S3).
    proposed: Option<DeviceId>,
}

/// A simulated placement group, for testing which replicas a restore from backup considers in sync.
struct Model {
    now: KnownConfig,
    replicas: BTreeMap<DeviceId, Replica>,
    acknowledged: BTreeSet<u64>,
    next_write: u64,
    /// The newest configuration that a replica knew when it lost all its data and metadata.
    forgotten: Option<KnownConfig>,
}

impl Model {
    fn new() -> Self {
        let device = |n| DeviceId(n);
        let replicas: BTreeMap<_, _> =
            (1..=DEVICES).map(|n| (device(n), Replica { incarnation: 1, ..Replica::default() })).collect();
        let mut model =
            Self { now: config(1, &[]), replicas, acknowledged: BTreeSet::new(), next_write: 0, forgotten: None };
        let in_sync: Vec<Member> = (1..=COPIES as u32).map(|n| model.member(device(n))).collect();
        model.now = config(1, &in_sync);
        model
    }

    fn member(&self, device: DeviceId) -> Member {
        Member { device, sds: SdsId(device.get()), incarnation: Incarnation(self.replicas[&device].incarnation) }
    }

    fn is_present(&self, member: &Member) -> bool {
        self.replicas[&member.device].incarnation == member.incarnation.get()
    }

    fn commit(&mut self, in_sync: Vec<Member>, primary: Option<DeviceId>) {
        let epoch = self.now.epoch.next();
        self.now = KnownConfig { primary, ..config(epoch.get(), &in_sync) };
    }

    /// Delivers the newest configuration to a device, which ignores it if it names another incarnation of that device.
    fn learn(&mut self, device: DeviceId) {
        let now = self.now.clone();
        let other_incarnation = now.in_sync.iter().any(|member| member.device == device && !self.is_present(member));
        let copy = self.replicas.get_mut(&device).expect("the device is in the model");
        if !other_incarnation && copy.known.as_ref().is_none_or(|known| known.order() < now.order()) {
            copy.known = Some(now);
            copy.proposed = None;
        }
    }

    /// When an epoch opens, the primary makes all its replicas identical to its own (safety rule S1).
    fn open(&mut self, device: DeviceId) {
        let Some(known) = self.replicas[&device].known.clone().filter(|known| known.primary == Some(device)) else {
            return;
        };
        let here =
            |member: &Member| self.is_present(member) && self.replicas[&member.device].known.as_ref() == Some(&known);
        if known.in_sync.iter().all(here) {
            let writes = self.replicas[&device].writes.clone();
            for member in &known.in_sync {
                let copy = self.replicas.get_mut(&member.device).expect("the device is in the model");
                copy.opened = known.epoch;
                copy.writes.clone_from(&writes);
            }
        }
    }

    /// Sends a write to the primary and some replicas. It is acknowledged if it reached all required ones.
    fn write(&mut self, rng: &mut ChaCha8Rng, device: DeviceId) {
        let primary = &self.replicas[&device];
        let Some(known) = primary.known.clone().filter(|known| known.primary == Some(device)) else { return };
        if primary.opened != known.epoch {
            return;
        }
        let needed: BTreeSet<DeviceId> =
            known.in_sync.iter().map(|member| member.device).chain(primary.proposed).collect();
        let mut everywhere = true;
        let all = rng.random_bool(0.7);
        for needed in needed {
            let copy = self.replicas.get_mut(&needed).expect("the device is in the model");
            let takes = copy.known.as_ref() == Some(&known) && (needed == device || all || rng.random_bool(0.5));
            let takes = takes && (copy.opened == known.epoch || !known.has_in_sync(needed));
            everywhere &= takes;
            if takes {
                copy.writes.insert(self.next_write);
            }
        }
        if everywhere {
            self.acknowledged.insert(self.next_write);
        }
        self.next_write += 1;
    }

    /// The primary resyncs a replica and proposes it for the in-sync set (safety rules S3, S10).
    fn join(&mut self, rng: &mut ChaCha8Rng, device: DeviceId, joiner: DeviceId) {
        let primary = &self.replicas[&device];
        let Some(known) = primary.known.clone().filter(|known| known.primary == Some(device)) else { return };
        let fits = primary.opened == known.epoch && primary.proposed.is_none() && !known.has_in_sync(joiner);
        if !fits || self.replicas[&joiner].known.as_ref() != Some(&known) || known.in_sync.len() >= COPIES {
            return;
        }
        let writes = primary.writes.clone();
        self.replicas.get_mut(&joiner).expect("the device is in the model").writes = writes;
        self.replicas.get_mut(&device).expect("the device is in the model").proposed = Some(joiner);
        // The primary's proposal to add the resynced replica may be lost, or its epoch may be stale.
        if known.epoch == self.now.epoch && rng.random_bool(0.7) {
            let in_sync = known.in_sync.iter().copied().chain([self.member(joiner)]).collect();
            self.commit(in_sync, Some(device));
        }
    }

    /// Removes a member from the in-sync set, as after a failure or the primary's proposal.
    fn lose(&mut self, rng: &mut ChaCha8Rng, device: DeviceId) {
        let left: Vec<Member> = self.now.in_sync.iter().filter(|member| member.device != device).copied().collect();
        if self.now.has_in_sync(device) && left.iter().any(|member| self.is_present(member)) {
            let present: Vec<DeviceId> = left.iter().filter(|m| self.is_present(m)).map(|m| m.device).collect();
            let primary = present.choose(rng).copied();
            self.commit(left, primary);
        }
    }

    /// Wipes a device's data and metadata. The MDM may or may not learn of it.
    fn empty(&mut self, rng: &mut ChaCha8Rng, device: DeviceId) {
        let copy = self.replicas.get_mut(&device).expect("the device is in the model");
        let newest = copy.known.take().into_iter().chain(self.forgotten.take());
        self.forgotten = newest.max_by_key(KnownConfig::order);
        *copy = Replica { incarnation: copy.incarnation + 1, ..Replica::default() };
        if rng.random_bool(0.6) {
            self.lose(rng, device);
        }
    }

    /// Restarts a device with its data intact and registers it.
    fn restart(&mut self, device: DeviceId) {
        let before = self.member(device);
        self.replicas.get_mut(&device).expect("the device is in the model").incarnation += 1;
        let after = self.member(device);
        self.replicas.get_mut(&device).expect("the device is in the model").opened = Epoch(0);
        if self.now.in_sync.contains(&before) {
            let in_sync = self.now.in_sync.iter().map(|m| if *m == before { after } else { *m }).collect();
            self.commit(in_sync, self.now.primary);
        }
    }

    fn step(&mut self, rng: &mut ChaCha8Rng) {
        let device = DeviceId(rng.random_range(1..=DEVICES));
        let primary = self.now.primary.filter(|_| rng.random_bool(0.7)).unwrap_or(device);
        match rng.random_range(0..100_u32) {
            0..=34 => self.learn(device),
            35..=54 => self.open(primary),
            55..=79 => self.write(rng, primary),
            80..=87 => self.join(rng, primary, device),
            88..=93 => self.lose(rng, device),
            94..=97 => self.restart(device),
            _ => self.empty(rng, device),
        }
    }
}

fn config(epoch: u64, in_sync: &[Member]) -> KnownConfig {
    KnownConfig {
        generation: ClusterGeneration(1),
        epoch: Epoch(epoch),
        primary: in_sync.first().map(|member| member.device),
        in_sync: in_sync.to_vec(),
        replicas: in_sync.iter().map(|member| member.device).collect(),
        volatility: VolatilityId(1),
        served: false,
        erasure: None,
        leaving: None,
    }
}

type Rule = fn(&PgReports, &BTreeSet<DeviceId>) -> Vec<DeviceId>;

fn the_rule(reports: &PgReports, reported: &BTreeSet<DeviceId>) -> Vec<DeviceId> {
    choose(reports, |device| reported.contains(&device)).map(|choice| choice.valid).unwrap_or_default()
}

/// Runs one random history. Fails if `rule` chooses a replica that lacks writes; `Ok(true)` means that it chose any.
fn run(seed: u64, rule: Rule) -> Result<bool, String> {
    let mut rng = rng(seed);
    let mut model = Model::new();
    let steps = rng.random_range(20..200_u32);
    let backup_at = rng.random_range(0..steps);
    let mut base = model.now.clone();
    for step in 0..steps {
        model.step(&mut rng);
        if step == backup_at {
            base = model.now.clone();
        }
    }
    let all: BTreeSet<DeviceId> = model.replicas.keys().copied().collect();
    let reported: BTreeSet<DeviceId> =
        if rng.random_bool(0.5) { all } else { all.into_iter().filter(|_| rng.random_bool(0.75)).collect() };
    let reported_config = |device: &DeviceId| Some((*device, model.replicas[device].known.clone()?));
    let reports = PgReports {
        pg: PgId::default(),
        by: reported.iter().filter_map(reported_config).collect(),
        base: Some(base.clone()),
    };
    // Skip runs in which only lost devices knew the newest configuration: the operator accepted that loss.
    let newest = reports.by.values().map(KnownConfig::order).max().max(Some(base.order()));
    let knew_more = model
        .replicas
        .iter()
        .any(|(device, copy)| !reported.contains(device) && copy.known.as_ref().map(KnownConfig::order) > newest);
    // Newer configurations are also undetectable if all devices that knew them were wiped. The writes acknowledged in
    // them are then gone too.
    let forgotten = model.forgotten.as_ref().map(KnownConfig::order) > newest;
    if knew_more || forgotten {
        return Ok(false);
    }
    let good = rule(&reports, &reported);
    for device in &good {
        let missing: Vec<_> = model.acknowledged.difference(&model.replicas[device].writes).collect();
        if !missing.is_empty() {
            return Err(format!("seed {seed}: device {device} was chosen and lacks {missing:?}: {reports:?}"));
        }
    }
    Ok(!good.is_empty())
}

#[test]
fn every_chosen_replica_has_all_acknowledged_writes() {
    let mut served = 0;
    for seed in Seeds::new(6_000) {
        served += u32::from(run(seed, the_rule).unwrap());
    }
    if pflex_proto::test_seed::seed_from_env().is_none() {
        assert!(served > 3_000, "too few runs chose a replica: {served}");
    }
}

/// The simulation must catch each plausible but wrong rule for choosing in-sync replicas after a restore.
#[test]
fn wrong_rules_are_detected() {
    let as_the_backup_says: Rule = |reports, reported| {
        let base = reports.base.as_ref().unwrap();
        base.in_sync.iter().map(|member| member.device).filter(|device| reported.contains(device)).collect()
    };
    let whoever_is_named: Rule = |reports, reported| {
        let choice = choose(reports, |device| reported.contains(&device)).unwrap();
        choice.newest.in_sync.iter().map(|m| m.device).filter(|device| reported.contains(device)).collect()
    };
    let whoever_believes_it: Rule = |reports, _| {
        reports.by.iter().filter(|(device, known)| known.has_in_sync(**device)).map(|(device, _)| *device).collect()
    };
    // A plausible but wrong rule: choose the newest configuration of a reporting primary. A lost primary may have
    // served a newer one.
    let newest_that_was_served: Rule = |reports, _| {
        let served = |(device, known): &(&DeviceId, &KnownConfig)| known.primary == Some(**device);
        let newest = reports.by.iter().filter(served).map(|(_, known)| known).max_by_key(|known| known.order());
        let members = newest.map(|known| known.in_sync.clone()).unwrap_or_default();
        members.iter().map(|member| member.device).filter(|device| reports.by.contains_key(device)).collect()
    };
    for (name, rule) in [
        ("as the backup says", as_the_backup_says),
        ("whoever is named", whoever_is_named),
        ("whoever believes it", whoever_believes_it),
        ("the newest that was served", newest_that_was_served),
    ] {
        assert!((0..20_000).any(|seed| run(seed, rule).is_err()), "{name}: the wrong rule was not detected");
    }
}
