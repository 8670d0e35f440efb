//! The expected content of volumes and snapshots, as plain copies. Unlike the product, it shares no data between them.
//!
//! A write or trim with an unknown outcome may take effect at any later time, block by block, but only once and only
//! in the volume that it was sent to. Each read narrows the possible values down to the one that it saw.

use std::{collections::BTreeMap, ops::Range};

use super::{super::support::BLOCK, step::Change};

/// The size limit of a volume: three chunks.
pub(super) const MAX_BLOCKS: u64 = 768;

/// The size in bytes of each volume and snapshot, and the pool of each volume.
pub(super) type Listing = BTreeMap<String, (u64, Option<String>)>;

/// The volumes and snapshots of one episode, by name.
#[derive(Clone, Default, Debug)]
pub(super) struct Model(BTreeMap<String, Volume>);

#[derive(Clone, Debug)]
struct Volume {
    pool: &'static str,
    /// For each block, the values that it may hold if none of `pending` has taken effect.
    blocks: Vec<Vec<u64>>,
    /// For each block, the values of the unacknowledged writes that no read has seen.
    pending: BTreeMap<u64, Vec<u64>>,
}

pub(super) fn is_snapshot(name: &str) -> bool {
    name.contains('@')
}

impl Model {
    pub(super) fn names(&self) -> impl Iterator<Item = &str> + Clone {
        self.0.keys().map(String::as_str)
    }

    pub(super) fn blocks(&self, name: &str) -> u64 {
        self.0[name].blocks.len() as u64
    }

    pub(super) fn pool(&self, name: &str) -> &'static str {
        self.0[name].pool
    }

    pub(super) fn listing(&self) -> Listing {
        let pool = |name| (!is_snapshot(name)).then(|| self.pool(name).to_owned());
        self.names().map(|name| (name.to_owned(), (self.blocks(name) * BLOCK, pool(name)))).collect()
    }

    /// Returns the volumes and snapshots of one pool.
    pub(super) fn in_pool(mut self, pool: &str) -> Self {
        self.0.retain(|_, volume| volume.pool == pool);
        self
    }

    /// Applies a write, or a trim if `value` is 0.
    pub(super) fn write(&mut self, name: &str, blocks: Range<u64>, value: u64, acknowledged: bool) {
        let volume = self.volume(name);
        for block in blocks {
            match acknowledged {
                true => volume.blocks[block as usize] = vec![value],
                false => volume.pending.entry(block).or_default().push(value),
            }
        }
    }

    /// Checks the values that a read of a whole volume returned, and describes the first wrong one.
    pub(super) fn check_read(&mut self, name: &str, values: &[u64]) -> Result<(), String> {
        let Volume { blocks, pending, .. } = self.volume(name);
        if values.len() != blocks.len() {
            return Err(format!("it has {} blocks, expected {}", values.len(), blocks.len()));
        }
        for (block, (possible, value)) in (0..).zip(blocks.iter_mut().zip(values)) {
            if !possible.contains(value) {
                let pending = pending.entry(block).or_default();
                let Some(position) = pending.iter().position(|late| late == value) else {
                    return Err(format!(
                        "block {block} holds {value}, expected one of {:?}",
                        [&possible[..], pending].concat()
                    ));
                };
                pending.remove(position);
            }
            *possible = vec![*value];
        }
        Ok(())
    }

    pub(super) fn apply(&mut self, change: &Change) {
        match change {
            Change::Create { volume, blocks, pool } => {
                let blocks = vec![vec![0]; *blocks as usize];
                self.0.insert(volume.clone(), Volume { pool, blocks, pending: BTreeMap::new() });
            }
            Change::Snapshot { volumes, name } => {
                volumes.iter().for_each(|volume| self.copy(volume, format!("{volume}@{name}")));
            }
            Change::Clone { source, volume } => self.copy(source, volume.clone()),
            Change::Restore { volume, snapshot, safety } => {
                self.copy(volume, format!("{volume}@{safety}"));
                self.volume(volume).blocks = self.0[snapshot].blocks.clone();
            }
            Change::Grow { volume, blocks } | Change::Shrink { volume, blocks } => {
                self.volume(volume).blocks.resize(*blocks as usize, vec![0]);
            }
            Change::Move { volume, pool } => {
                let moves = |name: &str| name.split('@').next() == Some(volume);
                self.0.iter_mut().filter(|(name, _)| moves(name)).for_each(|(_, moved)| moved.pool = pool);
            }
            Change::Delete { name } => drop(self.0.remove(name)),
            Change::Flatten { .. } | Change::Map { .. } => {}
        }
    }

    /// A copy may include the source's pending writes, but none reaches it later.
    fn copy(&mut self, from: &str, to: String) {
        let mut copy = self.0[from].clone();
        for (block, values) in std::mem::take(&mut copy.pending) {
            if let Some(possible) = copy.blocks.get_mut(block as usize) {
                possible.extend(values);
            }
        }
        self.0.insert(to, copy);
    }

    fn volume(&mut self, name: &str) -> &mut Volume {
        self.0.get_mut(name).expect("steps name only volumes of the model")
    }
}
