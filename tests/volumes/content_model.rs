//! A model of the content of volumes and snapshots, as plain maps that are copied whole. Unlike the product, it shares
//! no data between them.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use rand::{RngExt as _, rngs::StdRng, seq::IteratorRandom as _};

use crate::kit::io::BLOCK;

/// The maximum size of a volume in the randomized tests: three chunks.
pub(crate) const MAX_BLOCKS: u64 = 768;
/// The model creates no more snapshots or clones once it has this many volumes and snapshots.
const MAX_VOLUMES: usize = 9;
pub(crate) const POOLS: [&str; 2] = ["default", "other"];

#[derive(Clone, Debug, Default)]
pub(crate) struct Volume {
    pub(crate) blocks: u64,
    /// Maps each written block to the unique number (stamp) of its last write; other blocks are zeros.
    pub(crate) stamps: BTreeMap<u64, u64>,
    pub(crate) read_only: bool,
    /// The content at each snapshot or clone of this volume or its ancestors, oldest first.
    pub(crate) ancestors: Vec<Rc<BTreeMap<u64, u64>>>,
}

/// Counts the blocks stored for volumes that share one origin: each volume's content, and that of the latest common
/// ancestor of any two.
pub(crate) fn blocks_held(volumes: &[&Volume]) -> u64 {
    let mut held: BTreeSet<_> = volumes.iter().flat_map(|volume| &volume.stamps).collect();
    for (nth, one) in volumes.iter().enumerate() {
        for other in &volumes[..nth] {
            let common = one.ancestors.iter().zip(&other.ancestors).rfind(|(one, other)| Rc::ptr_eq(one, other));
            held.extend(common.into_iter().flat_map(|(content, _)| content.iter()));
        }
    }
    held.len() as u64
}

#[derive(Clone, Debug)]
pub(crate) enum Step {
    /// A test step that writes blocks with a pattern derived from the number `stamp`; 0 trims them instead.
    Write {
        volume: String,
        first: u64,
        count: u64,
        stamp: u64,
    },
    Snapshot {
        volumes: Vec<String>,
        name: String,
        writable: bool,
    },
    Clone {
        source: String,
        name: String,
    },
    Delete(String),
    Resize {
        volume: String,
        blocks: u64,
        discard: bool,
    },
    Restore {
        volume: String,
        snapshot: String,
        safety: String,
    },
    Flatten(String),
    Move {
        volume: String,
        pool: &'static str,
    },
}

impl Step {
    /// Returns the `pflex` command for this test step, or `None` if the step is IO.
    pub(crate) fn command(&self) -> Option<String> {
        let flag = |is_set: &bool, flag| if *is_set { flag } else { "" };
        Some(match self {
            Self::Write { .. } => return None,
            Self::Snapshot { volumes, name, writable } => {
                let names: Vec<_> = volumes.iter().map(|volume| format!("{volume}@{name}")).collect();
                format!("snapshot create {} {}", names.join(" "), flag(writable, "--writable"))
            }
            Self::Clone { source, name } => format!("volume clone {source} {name}"),
            Self::Delete(name) => {
                format!("{} delete {name} --yes", if name.contains('@') { "snapshot" } else { "volume" })
            }
            Self::Resize { volume, blocks, discard } => {
                format!("volume resize {volume} --size {} --yes {}", blocks * BLOCK, flag(discard, "--discard-data"))
            }
            Self::Restore { snapshot, safety, .. } => {
                format!("snapshot restore {snapshot} --safety-name {safety} --while-mapped --yes")
            }
            Self::Flatten(volume) => format!("volume flatten {volume} --wait"),
            Self::Move { volume, pool } => format!("volume move {volume} --pool {pool} --wait"),
        })
    }
}

#[derive(Debug, Default)]
pub(crate) struct Model(pub(crate) BTreeMap<String, Volume>);

impl Model {
    /// Chooses a random volume operation that is valid in the model's current state. `number` must be unique.
    pub(crate) fn choose(&self, random: &mut StdRng, number: u64) -> Step {
        let writable = || self.0.iter().filter(|(_, volume)| !volume.read_only).map(|(name, _)| name.clone());
        let has_room = self.0.len() < MAX_VOLUMES;
        let name = format!("n{number}");
        loop {
            let volume = writable().choose(random).unwrap();
            let any = self.0.keys().choose(random).unwrap().clone();
            let is_own_snapshot =
                |name: &&String| name.rsplit_once('@').is_some_and(|(of, _)| of == volume) && self.0[*name].read_only;
            let snapshot = self.0.keys().filter(is_own_snapshot).choose(random).cloned();
            return match random.random_range(0..44) {
                kind @ 0..20 => {
                    let first = random.random_range(0..self.0[&volume].blocks);
                    let count = random.random_range(1..=[3, 300][kind % 2]).min(self.0[&volume].blocks - first);
                    Step::Write { volume, first, count, stamp: if kind < 5 { 0 } else { number } }
                }
                20..24 if has_room => {
                    let volumes = BTreeSet::from([volume, writable().choose(random).unwrap()]).into_iter().collect();
                    Step::Snapshot { volumes, name, writable: random.random_bool(0.2) }
                }
                24..26 if has_room => Step::Clone { source: any, name },
                26..31 if any != volume => Step::Delete(any),
                31..34 => Step::Resize {
                    volume,
                    blocks: random.random_range(1..=MAX_BLOCKS),
                    discard: random.random_bool(0.7),
                },
                34..42 if self.0.len() < MAX_VOLUMES + 2 => {
                    let Some(snapshot) = snapshot else { continue };
                    Step::Restore { volume, snapshot, safety: name }
                }
                42 if !volume.contains('@') => Step::Flatten(volume),
                43 if !volume.contains('@') => Step::Move { volume, pool: POOLS.into_iter().choose(random).unwrap() },
                _ => continue,
            };
        }
    }

    /// Applies a volume operation to the model. Returns false if the cluster must refuse the operation.
    pub(crate) fn apply(&mut self, step: &Step) -> bool {
        match step {
            Step::Write { volume, first, count, stamp } => {
                let stamps = &mut self.0.get_mut(volume).unwrap().stamps;
                stamps.extend((*first..first + count).map(|block| (block, *stamp)));
                stamps.retain(|_, stamp| *stamp != 0);
            }
            Step::Snapshot { volumes, name, writable } => {
                volumes.iter().for_each(|volume| self.copy(volume, &format!("{volume}@{name}"), !writable));
            }
            Step::Clone { source, name } => self.copy(source, name, false),
            Step::Delete(name) => drop(self.0.remove(name)),
            Step::Resize { volume, blocks, discard } => {
                let volume = self.0.get_mut(volume).unwrap();
                if !discard && volume.stamps.range(blocks..).next().is_some() {
                    return false;
                }
                volume.stamps.split_off(blocks);
                volume.blocks = *blocks;
            }
            Step::Restore { volume, snapshot, safety } => {
                self.copy(volume, &format!("{volume}@{safety}"), true);
                self.copy(snapshot, volume, false);
            }
            Step::Flatten(_) | Step::Move { .. } => {}
        }
        true
    }

    fn copy(&mut self, from: &str, to: &str, read_only: bool) {
        if let Some(source) = self.0.get_mut(from).filter(|source| !source.read_only) {
            source.ancestors.push(Rc::new(source.stamps.clone()));
        }
        self.0.insert(to.to_owned(), Volume { read_only, ..self.0[from].clone() });
    }
}
