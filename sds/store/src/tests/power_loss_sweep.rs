//! Simulates a power loss at every IO boundary (submission, execution, completion), with several outcomes for unsynced
//! data. Each resulting image is opened and compared with the model of `random_crash_simulation` or
//! `snapshot_crash_simulation`.
//!
//! `random_crash_simulation` picks one image and continues from it; this test checks all of them.

use std::sync::Arc;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{
    Bug, MemoryDevice, MemoryMeta,
    paging_workload::Build,
    random_crash_simulation::{World, assert_all_detected, assert_bugs_detected, seeds},
    snapshot_crash_simulation,
};
use crate::device::{SECTORS, UnsyncedPage};

/// Random workload actions per test run; each gives several points at which power is cut.
const ACTIONS: usize = 180;
/// Fewer workload actions with snapshot layers, because several volumes are read after each simulated power cut.
const LAYERED_ACTIONS: usize = 30;

/// A simulated store under power-loss testing, with a model of what it must recover.
pub(super) trait CrashModel {
    /// Performs one random action of the power-loss test's workload on the store.
    fn act(&mut self);
    fn disks(&self) -> (&Arc<MemoryDevice>, &Arc<MemoryMeta>);
    /// Opens the store from the state that a simulated power cut left, and compares it with the model.
    fn open(&self, device: &Arc<MemoryDevice>, meta: &Arc<MemoryMeta>);
}

impl CrashModel for World {
    fn act(&mut self) {
        Self::act(self);
    }

    fn disks(&self) -> (&Arc<MemoryDevice>, &Arc<MemoryMeta>) {
        (&self.device, &self.meta)
    }

    fn open(&self, device: &Arc<MemoryDevice>, meta: &Arc<MemoryMeta>) {
        drop(self.recover(device, meta, Build::Current));
    }
}

/// Which unsynced pages survive the power loss.
#[derive(Clone, Copy, Debug)]
pub(super) enum Survival {
    /// No unsynced page survives the power loss.
    Lost,
    /// All unsynced pages survive the power loss.
    Kept,
    /// The first half of the unsynced pages survives the power loss.
    FirstHalf,
    /// Only the second half of the unsynced pages survives: the disk reordered the writes.
    Reordered,
    /// Every other sector of each unsynced page survives the power loss.
    Torn,
    /// All unsynced pages survive the power loss, but the last one is torn.
    TornLast,
    /// Each unsynced sector survives the power loss at random.
    Random,
}

impl Survival {
    pub(super) const ALL: [Self; 7] =
        [Self::Lost, Self::Kept, Self::FirstHalf, Self::Reordered, Self::Torn, Self::TornLast, Self::Random];

    pub(super) fn keeps(self, page: UnsyncedPage, random: &mut impl rand::Rng) -> [bool; SECTORS] {
        let UnsyncedPage { number, total } = page;
        match self {
            Self::Lost => [false; SECTORS],
            Self::Kept => [true; SECTORS],
            Self::FirstHalf => [number < total / 2; SECTORS],
            Self::Reordered => [number >= total / 2; SECTORS],
            Self::Torn => std::array::from_fn(|sector| sector % 2 == number % 2),
            Self::TornLast => std::array::from_fn(|sector| number + 1 < total || sector < SECTORS / 2),
            Self::Random => std::array::from_fn(|_| random.random()),
        }
    }
}

/// Runs a random workload and checks a power cut at every IO boundary. Returns how many crash images were opened.
pub(super) fn crash_everywhere(seed: u64, mut world: impl CrashModel, actions: usize) -> u64 {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut last = None;
    let mut opened = 0;
    for _ in 0..actions {
        world.act();
        let (device, meta) = world.disks();
        let queued = meta.queued();
        let boundary = (device.boundary(), queued);
        if last.replace(boundary) == Some(boundary) {
            continue;
        }
        for survival in Survival::ALL {
            let device = device.after_power_loss(|page| survival.keeps(page, &mut random));
            for survive in [0, queued] {
                let meta = meta.after_power_loss(survive);
                world.open(&device.after_power_loss(|_| [true; SECTORS]), &meta);
                opened += 1;
                if queued == 0 {
                    break;
                }
            }
        }
    }
    opened
}

#[test]
fn power_cut_at_every_boundary_loses_nothing_that_was_reported_durable() {
    for seed in seeds(3) {
        let opened = std::panic::catch_unwind(|| {
            let mut layered = snapshot_crash_simulation::World::new(seed, None);
            // Warm up until snapshots and clones exist.
            (0..300).for_each(|_| CrashModel::act(&mut layered));
            [crash_everywhere(seed, World::new(seed, None), ACTIONS), crash_everywhere(seed, layered, LAYERED_ACTIONS)]
        });
        let Ok(opened) = opened else { panic!("PFLEX_SEED={seed} fails") };
        println!("seed {seed}: {opened:?} images opened, those with layers last");
        assert!(opened[0] > 300 && opened[1] > 30, "too few IO boundaries: {opened:?}");
    }
}

#[test]
fn power_cut_at_every_boundary_of_large_overwrites_loses_nothing() {
    let run = |seed| crash_everywhere(seed, snapshot_crash_simulation::Overwrites::new(seed), LAYERED_ACTIONS);
    seeds(1).for_each(|seed| assert!(run(seed) > 30, "too few IO boundaries"));
    assert_bugs_detected(8, &[Bug::JournalBeforeSync], run);
}

#[test]
fn power_cuts_detect_lying_disks_and_injected_bugs() {
    // Premature reuse of a unit shows only while a checkpoint is in flight; `random_crash_simulation` targets that
    // case.
    assert_all_detected(8, &[Bug::PersistVisibleOperations, Bug::OverwriteReferenced], |seed, disk_bug| {
        crash_everywhere(seed, World::new(seed, disk_bug), ACTIONS)
    });
}
