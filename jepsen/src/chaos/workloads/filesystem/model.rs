//! The expected files of the file system. Any IO error is a violation, so every operation has a known outcome.

use std::collections::BTreeMap;

use rand::{RngExt as _, seq::IteratorRandom as _};
use rand_chacha::ChaCha8Rng;
use serde::Serialize;

const MAX_FILES: u32 = 24;
const MAX_FILE_BLOCKS: u64 = 48;
/// The prefix of the files that are written during one fault, and then only read.
const COLD: &str = "cold";
/// More than an inode holds, so that ext4 needs an extent block, which ends in its own CRC32C.
const COLD_EXTENTS: u64 = 6;
/// Enough for an hour of faults, in a third of the volume.
const MAX_COLD_FILES: u64 = 384;

/// An operation on the files. Each change ends with an fsync.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Operation {
    /// Writes a temporary file and renames it to `file`.
    Replace {
        file: String,
        blocks: u64,
        value: u64,
    },
    /// Overwrites or appends one block.
    Write {
        file: String,
        block: u64,
        value: u64,
    },
    Rename {
        file: String,
        to: String,
    },
    Delete {
        file: String,
    },
    Read {
        file: String,
    },
}

impl Operation {
    pub(super) const fn name(&self) -> &'static str {
        match self {
            Self::Replace { .. } => "replace",
            Self::Write { .. } => "write",
            Self::Rename { .. } => "rename",
            Self::Delete { .. } => "delete",
            Self::Read { .. } => "read",
        }
    }
}

/// The value of each block of each file.
#[derive(Default, Debug)]
pub(super) struct Model(BTreeMap<String, Vec<u64>>);

impl Model {
    pub(super) fn files(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    /// Chooses a valid operation. `value` must be unique and not 0.
    pub(super) fn choose(&self, random: &mut ChaCha8Rng, value: u64) -> Operation {
        let any = format!("file{}", random.random_range(0..MAX_FILES));
        let may_be_cold = random.random_ratio(1, 10);
        let files = self.0.iter().filter(|(file, _)| may_be_cold || !file.starts_with(COLD));
        let existing = files.choose(random).map(|(file, values)| (file.clone(), values.len() as u64));
        match (random.random_range(0..10), existing) {
            (0..3, Some((file, _))) => Operation::Read { file },
            (3..7, Some((file, _))) if file.starts_with(COLD) => Operation::Read { file },
            (3..5, Some((file, blocks))) => {
                Operation::Write { file, block: random.random_range(0..=blocks.min(MAX_FILE_BLOCKS - 1)), value }
            }
            (5, Some((file, _))) => Operation::Rename { file, to: any },
            (6, Some((file, _))) => Operation::Delete { file },
            _ => Operation::Replace { file: any, blocks: random.random_range(1..=MAX_FILE_BLOCKS), value },
        }
    }

    /// Returns the next operation on the cold file of this fault, unless the file is complete.
    pub(super) fn extend_cold(&self, fault: u64, value: u64) -> Option<Operation> {
        let file = format!("{COLD}{fault}");
        match self.0.get(&file).map(|values| values.len() as u64) {
            None if fault < MAX_COLD_FILES => Some(Operation::Replace { file, blocks: 1, value }),
            // The hole before each block begins a new extent.
            Some(blocks) if blocks < 2 * COLD_EXTENTS - 1 => Some(Operation::Write { file, block: blocks + 1, value }),
            None | Some(_) => None,
        }
    }

    pub(super) fn apply(&mut self, operation: &Operation) {
        match operation {
            Operation::Replace { file, blocks, value } => {
                drop(self.0.insert(file.clone(), vec![*value; *blocks as usize]))
            }
            Operation::Write { file, block, value } => {
                let values = self.0.entry(file.clone()).or_default();
                let block = *block as usize;
                values.resize(values.len().max(block + 1), 0);
                values[block] = *value;
            }
            Operation::Rename { file, to } => {
                let values = self.0.remove(file).unwrap_or_default();
                self.0.insert(to.clone(), values);
            }
            Operation::Delete { file } => drop(self.0.remove(file)),
            Operation::Read { .. } => {}
        }
    }

    /// Checks the values that a read of a whole file returned.
    pub(super) fn check_read(&self, file: &str, values: &[u64]) -> Result<(), String> {
        match self.0.get(file) {
            Some(expected) if expected == values => Ok(()),
            Some(expected) => Err(format!("its blocks hold {values:?}, expected {expected:?}")),
            None => Err("it should not exist".to_owned()),
        }
    }

    /// Checks the names in the directory, which may be in any order.
    pub(super) fn check_listing(&self, mut files: Vec<String>) -> Result<(), String> {
        files.sort();
        if files == self.files() {
            Ok(())
        } else {
            Err(format!("the files are {files:?}, expected {:?}", self.files()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn model() -> Model {
        let mut model = Model::default();
        for operation in [
            Operation::Replace { file: "a".into(), blocks: 2, value: 1 },
            Operation::Replace { file: "b".into(), blocks: 1, value: 2 },
            Operation::Replace { file: "c".into(), blocks: 1, value: 3 },
            Operation::Write { file: "a".into(), block: 0, value: 4 },
            Operation::Write { file: "a".into(), block: 2, value: 5 },
            Operation::Rename { file: "a".into(), to: "b".into() },
            Operation::Delete { file: "c".into() },
        ] {
            model.apply(&operation);
        }
        model
    }

    #[test]
    fn a_lost_overwrite_append_or_rename_is_a_violation() {
        assert_eq!(model().check_read("b", &[4, 1, 5]), Ok(()));
        for wrong in [&[1, 1, 5][..], &[4, 1], &[2], &[]] {
            assert!(model().check_read("b", wrong).is_err(), "{wrong:?}");
        }
        assert!(model().check_read("a", &[4, 1, 5]).is_err());
    }

    #[test]
    fn a_cold_file_is_fragmented_and_then_only_read() {
        let mut model = Model::default();
        while let Some(operation) = model.extend_cold(3, 9) {
            model.apply(&operation);
        }
        let mut random = rand::SeedableRng::seed_from_u64(1);
        for value in 10..1_000 {
            let operation = model.choose(&mut random, value);
            model.apply(&operation);
        }
        assert_eq!(model.check_read("cold3", &[9, 0, 9, 0, 9, 0, 9, 0, 9, 0, 9]), Ok(()));
    }

    #[test]
    fn a_missing_or_resurrected_file_is_a_violation() {
        assert_eq!(model().check_listing(vec!["b".into()]), Ok(()));
        assert!(model().check_listing(Vec::new()).is_err());
        assert!(model().check_listing(vec!["c".into(), "b".into()]).is_err());
    }
}
