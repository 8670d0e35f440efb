//! The steps of an episode, and their random choice.

use std::ops::Range;

use rand::{
    RngExt as _,
    seq::{IndexedRandom as _, IteratorRandom as _},
};
use rand_chacha::ChaCha8Rng;

use super::{
    super::support::BLOCK,
    POOLS,
    model::{MAX_BLOCKS, Model, is_snapshot},
};

/// No step adds volumes or snapshots once an episode has this many.
const MAX_VOLUMES: usize = 7;

#[derive(Clone, Debug)]
pub(super) enum Step {
    /// A write of `value`, or a trim if it is 0.
    Write {
        volume: String,
        blocks: Range<u64>,
        value: u64,
    },
    /// A read of a whole volume or snapshot.
    Read {
        name: String,
    },
    Change(Change),
}

/// A `pflex` command. Repeating one has no further effect, because new names are unique and sizes are absolute.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Create { volume: String, blocks: u64, pool: &'static str },
    Map { name: String, sdc: String },
    Snapshot { volumes: Vec<String>, name: String },
    Clone { source: String, volume: String },
    Restore { volume: String, snapshot: String, safety: String },
    Grow { volume: String, blocks: u64 },
    Shrink { volume: String, blocks: u64 },
    Move { volume: String, pool: &'static str },
    Flatten { volume: String },
    Delete { name: String },
}

impl Change {
    /// Returns the operation's name in the journal, and the command.
    pub(super) fn command(&self) -> (&'static str, String) {
        match self {
            Self::Create { volume, blocks, pool } => {
                ("create", format!("volume create {volume} --size {} --pool {pool}", blocks * BLOCK))
            }
            Self::Map { name, sdc } => ("map", format!("volume map {name} {sdc}")),
            Self::Snapshot { volumes, name } => {
                let names: Vec<_> = volumes.iter().map(|volume| format!("{volume}@{name}")).collect();
                ("snapshot", format!("snapshot create {}", names.join(" ")))
            }
            Self::Clone { source, volume } => ("clone", format!("volume clone {source} {volume}")),
            Self::Restore { snapshot, safety, .. } => {
                ("restore", format!("snapshot restore {snapshot} --safety-name {safety} --while-mapped --yes"))
            }
            Self::Grow { volume, blocks } => ("grow", format!("volume resize {volume} --size {}", blocks * BLOCK)),
            Self::Shrink { volume, blocks } => {
                ("shrink", format!("volume resize {volume} --size {} --discard-data --yes", blocks * BLOCK))
            }
            Self::Move { volume, pool } => ("move", format!("volume move {volume} --pool {pool} --wait")),
            Self::Flatten { volume } => ("flatten", format!("volume flatten {volume} --wait")),
            Self::Delete { name } if is_snapshot(name) => ("delete", format!("snapshot delete {name} --yes")),
            Self::Delete { name } => ("delete", format!("volume delete {name} --yes")),
        }
    }

    /// Returns the volume whose content the command replaces, resizes or copies, and which is read afterwards.
    pub(super) fn volume_to_read(&self) -> Option<&str> {
        match self {
            Self::Clone { volume, .. }
            | Self::Restore { volume, .. }
            | Self::Grow { volume, .. }
            | Self::Shrink { volume, .. }
            | Self::Move { volume, .. }
            | Self::Flatten { volume } => Some(volume),
            Self::Create { .. } | Self::Map { .. } | Self::Snapshot { .. } | Self::Delete { .. } => None,
        }
    }
}

/// Chooses a step that is valid in a model with at least one volume. `number` must be unique and not 0; new volumes are
/// named `prefix` and `number`.
pub(super) fn choose(model: &Model, random: &mut ChaCha8Rng, prefix: &str, number: u64) -> Step {
    let pick = |random: &mut ChaCha8Rng, wanted: &dyn Fn(&str) -> bool| {
        model.names().filter(|name| wanted(name)).choose(random).map(str::to_owned)
    };
    let has_room = model.names().count() < MAX_VOLUMES;
    loop {
        let volume = pick(random, &|name| !is_snapshot(name)).expect("the last volume is never deleted");
        let any = pick(random, &|_| true).expect("the model has a volume");
        let size = model.blocks(&volume);
        return Step::Change(match random.random_range(0..32) {
            0..12 => {
                let value = if random.random_bool(0.25) { 0 } else { number };
                return Step::Write { volume, blocks: choose_blocks(random, size), value };
            }
            12..15 => return Step::Read { name: any },
            15..18 if has_room => {
                let second = pick(random, &|name| !is_snapshot(name)).filter(|second| *second != volume);
                Change::Snapshot { volumes: [volume].into_iter().chain(second).collect(), name: format!("s{number}") }
            }
            18..20 if has_room => Change::Clone { source: any, volume: format!("{prefix}{number}") },
            20..24 if has_room => {
                let Some(snapshot) = pick(random, &|name| name.starts_with(&format!("{volume}@"))) else { continue };
                Change::Restore { volume, snapshot, safety: format!("s{number}") }
            }
            24..26 if size < MAX_BLOCKS => Change::Grow { volume, blocks: random.random_range(size + 1..=MAX_BLOCKS) },
            26..28 if size > 1 => Change::Shrink { volume, blocks: random.random_range(size / 2..size) },
            28 => Change::Move { pool: POOLS[usize::from(model.pool(&volume) == POOLS[0])], volume },
            29 => Change::Flatten { volume },
            30..32 if any != volume => Change::Delete { name: any },
            _ => continue,
        });
    }
}

/// Chooses a few blocks, or up to more than a chunk.
pub(super) fn choose_blocks(random: &mut ChaCha8Rng, size: u64) -> Range<u64> {
    let first = random.random_range(0..size);
    let longest = *[4, 300].choose(random).expect("the list is not empty");
    first..size.min(first + random.random_range(1..=longest))
}
