//! Finds, damages and restores blocks in a server's device file, without knowing which chunks they belong to.

use std::{
    collections::BTreeSet,
    fs::{File, OpenOptions},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use rand::{Rng, RngExt as _};
use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};

use super::failed;
use crate::cluster::{Cluster, ClusterError, Process};

pub(super) const BLOCK_BYTES: usize = 4096;
/// A device file consists of units of this size. The first holds the superblock, and the others hold volume data, or
/// the metadata of a self-contained device.
pub(super) const UNIT_BYTES: u64 = 1 << 20;
/// Where the first unit lists those with metadata, as little-endian u32 that count from the second. Zeros follow.
/// This is the second copy of that table, which is never damaged.
const UNIT_TABLE: std::ops::Range<u64> = 528 << 10..1008 << 10;
/// The first copies of the two anchors, and of the start of the unit table.
const METADATA_ROOTS: [u64; 3] = [4 << 10, 8 << 10, 16 << 10];
/// Metadata units consist of segments. The second half of one may be the copy of its first half.
const SEGMENT_BYTES: u64 = 256 << 10;

/// A block of a device file, with its content when it was read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Block {
    offset: u64,
    pub(super) content: Vec<u8>,
}

/// The data file of a device. The journal is in another file.
pub(super) struct DeviceFile(File);

/// Returns the path of a server's only device, whose name depends on how the cluster was set up.
pub(crate) fn path(cluster: &Cluster, server: Process) -> Result<PathBuf, ClusterError> {
    let mut paths = ["device", "device0"].into_iter().map(|name| cluster.process_dir(server).join(name));
    paths.find(|path| path.exists()).ok_or_else(|| failed(format!("find the device of {server}"))("no such file"))
}

impl DeviceFile {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        OpenOptions::new().read(true).write(true).open(path).map(Self)
    }

    /// Returns a random block from each written extent of each `stride` bytes of data, unless it is all zeros.
    pub(super) fn sample(&self, stride: u64, random: &mut impl Rng) -> io::Result<Vec<Block>> {
        let mut blocks = Vec::new();
        let mut end = UNIT_BYTES;
        let metadata = self.metadata_units()?;
        loop {
            let start = match seek(&self.0, SeekFrom::Data(end)) {
                Err(Errno::NXIO) => return Ok(blocks),
                start => start? / BLOCK_BYTES as u64 * BLOCK_BYTES as u64,
            };
            // The server may have freed the extent since it was found.
            end = seek(&self.0, SeekFrom::Hole(start))?.max(start + 1).next_multiple_of(BLOCK_BYTES as u64);
            end = end.min((start + 1).next_multiple_of(stride));
            let offset = random.random_range(start..end) / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
            let content = self.read(offset)?;
            if content != [0; BLOCK_BYTES] && !metadata.contains(&(offset / UNIT_BYTES - 1)) {
                blocks.push(Block { offset, content });
            }
        }
    }

    /// Returns the blocks at the root of the metadata, and its other written blocks. None is a second copy, so the
    /// device survives damage to any of them, also over several rounds.
    pub(super) fn metadata(&self) -> io::Result<(Vec<Block>, Vec<Block>)> {
        let block = |offset| self.read(offset).map(|content| Block { offset, content });
        let mut blocks = Vec::new();
        for start in self.metadata_units()?.into_iter().filter(|unit| *unit > 0).map(|unit| (unit + 1) * UNIT_BYTES) {
            for offset in (start..start + UNIT_BYTES).step_by(BLOCK_BYTES) {
                if offset % SEGMENT_BYTES < SEGMENT_BYTES / 2 {
                    blocks.extend(Some(block(offset)?).filter(|block| block.content != [0; BLOCK_BYTES]));
                }
            }
        }
        Ok((METADATA_ROOTS.into_iter().map(block).collect::<io::Result<_>>()?, blocks))
    }

    /// Replaces a block with `new`, unless its content has changed since it was read. Returns whether it did.
    ///
    /// The server must be paused: a write of its own between the comparison and the replacement would be lost.
    pub(super) fn replace(&self, old: &Block, new: &Block) -> io::Result<bool> {
        let is_unchanged = self.read(old.offset)? == old.content;
        if is_unchanged {
            self.0.write_all_at(&new.content, new.offset)?;
        }
        Ok(is_unchanged)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    /// Returns the units that hold metadata. A scrub does not count damage there.
    fn metadata_units(&self) -> io::Result<BTreeSet<u64>> {
        let mut table = vec![0; (UNIT_TABLE.end - UNIT_TABLE.start) as usize];
        self.0.read_exact_at(&mut table, UNIT_TABLE.start)?;
        let units: BTreeSet<u64> = table.as_chunks().0.iter().map(|unit| u32::from_le_bytes(*unit).into()).collect();
        // Unit 0 cannot be told from the padding, so it is spared unless there is no table.
        Ok(if units.len() > 1 { units } else { BTreeSet::new() })
    }

    fn read(&self, offset: u64) -> io::Result<Vec<u8>> {
        let mut content = vec![0; BLOCK_BYTES];
        self.0.read_exact_at(&mut content, offset).map(|()| content)
    }
}

impl Block {
    /// Returns this block with a run of bytes changed: one byte, a sector, or all.
    pub(super) fn damaged(&self, random: &mut impl Rng) -> Self {
        let length = [1, 512, BLOCK_BYTES][random.random_range(0..3)];
        let start = random.random_range(0..BLOCK_BYTES / length) * length;
        let mut damaged = self.clone();
        damaged.content[start..start + length].iter_mut().for_each(|byte| *byte ^= random.random_range(1..=u8::MAX));
        damaged
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand_chacha::ChaCha8Rng;

    use super::*;

    /// Returns a device with a superblock, a hole, a unit of zeros, and two units filled with their numbers, 3 and 4.
    fn device() -> DeviceFile {
        let file = tempfile::tempfile().unwrap();
        file.set_len(8 * UNIT_BYTES).unwrap();
        for (unit, byte) in [(0, 9), (2, 0), (3, 3), (4, 4)] {
            file.write_all_at(&vec![byte; UNIT_BYTES as usize], unit * UNIT_BYTES).unwrap();
        }
        DeviceFile(file)
    }

    #[test]
    fn only_written_data_is_sampled() {
        let blocks = device().sample(UNIT_BYTES, &mut ChaCha8Rng::seed_from_u64(1)).unwrap();
        let found: Vec<_> = blocks.iter().map(|block| (block.offset / UNIT_BYTES, block.content[0])).collect();
        assert_eq!(found, [(3, 3), (4, 4)]);
    }

    #[test]
    fn metadata_is_not_sampled_and_has_only_its_first_copies_listed() {
        let device = device();
        device.0.write_all_at(&vec![0; UNIT_BYTES as usize], 0).unwrap();
        device.0.write_all_at(&2_u32.to_le_bytes(), UNIT_TABLE.start).unwrap();
        let blocks = device.sample(UNIT_BYTES, &mut ChaCha8Rng::seed_from_u64(1)).unwrap();
        assert_eq!(blocks.iter().map(|block| block.content[0]).collect::<Vec<_>>(), [4]);
        let (_, metadata) = device.metadata().unwrap();
        assert!(metadata.len() == 128 && metadata.iter().all(|block| block.content[0] == 3));
    }

    #[test]
    fn damage_is_undone_only_where_the_server_has_not_written_since() {
        let device = device();
        let mut random = ChaCha8Rng::seed_from_u64(1);
        let blocks = device.sample(UNIT_BYTES, &mut random).unwrap();
        let damaged: Vec<_> = blocks.iter().map(|block| block.damaged(&mut random)).collect();
        for (block, damaged) in blocks.iter().zip(&damaged) {
            assert!(device.replace(block, damaged).unwrap());
            assert_ne!(device.read(block.offset).unwrap(), block.content);
        }
        device.0.write_all_at(&[7; BLOCK_BYTES], blocks[0].offset).unwrap();
        assert!(!device.replace(&damaged[0], &blocks[0]).unwrap());
        assert!(device.replace(&damaged[1], &blocks[1]).unwrap());
        assert_eq!(device.read(blocks[0].offset).unwrap(), [7; BLOCK_BYTES]);
        assert_eq!(device.read(blocks[1].offset).unwrap(), blocks[1].content);
    }
}
