//! Test data as applications write it, which random bytes never are: blocks that end in their own CRC32C or have that of
//! zeros, nearly empty blocks, images of pflex's own structures, and blocks that recur.
//!
//! A checker that must know which write it has read uses [`labelled`]. One that compares bytes uses [`data`].

use std::ops::Range;

/// The size of a block.
pub const BLOCK: usize = 4096;
/// Where a block has its label: clear of a structure's header at the start, and of a checksum at the end.
const LABEL_BYTES: Range<usize> = 2048..2048 + size_of::<Label>();
const CHECKSUM_AT: usize = BLOCK - size_of::<u32>();
/// Structures that pflex has written, and the magic numbers of others: of its database, disk labels, backups and frames.
const STRUCTURES: [&[u8]; 8] = [
    include_bytes!("../samples/superblock"),
    include_bytes!("../samples/journal-group"),
    include_bytes!("../samples/export"),
    b"pflexMD1",
    b"EFI PART",
    b"PFLEXREP",
    b"PFLEXBAK",
    b"PFX1",
];
/// How many different blocks recur in [`data`]. With so few, they are often equal, swapped, or back after a change.
const RECURRING: u64 = 4;

/// What identifies a block.
pub type Label = [u64; 4];

/// Returns a block that depends on `label` alone, and contains it.
pub fn labelled(label: Label) -> [u8; BLOCK] {
    let hash = label.iter().fold(0, |hash, word| mix(hash ^ word));
    let mut block = [0; BLOCK];
    match hash % 8 {
        0 | 1 => fill_with_noise(hash, &mut block),
        2 => {}
        3 => {
            let structure = STRUCTURES[index(hash >> 8, STRUCTURES.len())];
            fill_with_noise(hash, &mut block[..64]);
            block[..structure.len()].copy_from_slice(structure);
        }
        _ => fill_with_word(hash, &mut block),
    }
    // The first halves of two blocks differ too, so that a torn write shows.
    block[LABEL_BYTES.start - size_of::<u64>()..LABEL_BYTES.start].copy_from_slice(&hash.to_le_bytes());
    block[LABEL_BYTES].copy_from_slice(label.map(u64::to_le_bytes).as_flattened());
    match (hash >> 16) % 4 {
        0 | 1 => end_with_own_checksum(&mut block),
        2 => end_for_checksum_of_zeros(&mut block),
        _ => {}
    }
    block
}

/// Returns the label of a block that [`labelled`] has made. To check the rest of the block, make it again.
pub fn label_of(block: &[u8; BLOCK]) -> Label {
    let (words, _) = block[LABEL_BYTES].as_chunks();
    std::array::from_fn(|word| u64::from_le_bytes(words[word]))
}

/// Returns the `length` bytes of one write. A quarter of its blocks recur, also under other seeds, but the first block
/// differs for each seed. No block is all zeros, so the data takes its full space.
pub fn data(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(length.next_multiple_of(BLOCK));
    for position in (0..).take(length.div_ceil(BLOCK)) {
        let hash = mix(mix(seed) ^ position);
        let recurs = position > 0 && hash.is_multiple_of(4);
        bytes.extend_from_slice(&if recurs { recurring(hash >> 8) } else { labelled([seed, position, 1, 0]) });
    }
    bytes.truncate(length);
    // A part of a block would lose its label.
    let whole = length - length % BLOCK;
    fill_with_noise(seed, &mut bytes[whole..]);
    bytes
}

/// Returns one of a few blocks that all have the same CRC32C.
pub fn recurring(choice: u64) -> [u8; BLOCK] {
    let mut block = [0; BLOCK];
    fill_with_word(!(choice % RECURRING), &mut block);
    end_with_own_checksum(&mut block);
    block
}

/// Returns bytes that cannot be compressed, like those of an encrypted volume.
pub fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    fill_with_noise(seed, &mut bytes);
    bytes
}

/// Returns a block that ends in the CRC32C of its other bytes, like ext4's superblock and extent blocks. All such
/// blocks have the same CRC32C, and those of different `seed`s have different bytes.
pub fn self_checksummed(seed: u64) -> Vec<u8> {
    let mut block = [0; BLOCK];
    fill_with_word(!seed, &mut block);
    end_with_own_checksum(&mut block);
    block.to_vec()
}

/// Returns a block that has data, and the CRC32C of a block of zeros.
pub fn with_checksum_of_zeros(seed: u64) -> Vec<u8> {
    let mut block = [0; BLOCK];
    fill_with_word(!seed, &mut block);
    end_for_checksum_of_zeros(&mut block);
    block.to_vec()
}

fn end_with_own_checksum(block: &mut [u8; BLOCK]) {
    let checksum = crc32c::crc32c(&block[..CHECKSUM_AT]);
    block[CHECKSUM_AT..].copy_from_slice(&checksum.to_le_bytes());
}

/// A CRC is linear, so the XOR of two self-checksummed blocks has the CRC of zeros. The second one here is empty.
fn end_for_checksum_of_zeros(block: &mut [u8; BLOCK]) {
    let ending = crc32c::crc32c(&block[..CHECKSUM_AT]) ^ crc32c::crc32c(&[0; CHECKSUM_AT]);
    block[CHECKSUM_AT..].copy_from_slice(&ending.to_le_bytes());
}

/// Doubles what is there, which is fast even in a debug build.
fn fill_with_word(word: u64, block: &mut [u8; BLOCK]) {
    let mut filled = size_of::<u64>();
    block[..filled].copy_from_slice(&word.to_le_bytes());
    while filled < BLOCK {
        block.copy_within(..filled, filled);
        filled *= 2;
    }
}

fn fill_with_noise(seed: u64, bytes: &mut [u8]) {
    let mut counter = mix(seed);
    let (words, rest) = bytes.as_chunks_mut();
    for word in words {
        *word = mix(counter).to_le_bytes();
        counter = counter.wrapping_add(1);
    }
    rest.copy_from_slice(&mix(counter).to_le_bytes()[..rest.len()]);
}

/// One step of `SplitMix64`.
const fn mix(state: u64) -> u64 {
    let mut mixed = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

fn index(hash: u64, length: usize) -> usize {
    usize::from(hash.to_le_bytes()[0]) % length
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crc32c::crc32c;

    use super::*;

    #[test]
    fn the_blocks_differ_and_their_checksums_do_not() {
        let pairs = [(self_checksummed(1), self_checksummed(2)), (with_checksum_of_zeros(1), vec![0; BLOCK])];
        for (one, other) in pairs {
            assert!(one != other && crc32c(&one) == crc32c(&other));
        }
    }

    #[test]
    fn labelled_blocks_differ_and_take_every_shape() {
        let blocks: Vec<_> = (0..200).map(|write| labelled([7, 3, write, 0])).collect();
        assert!((0..).zip(&blocks).all(|(write, block)| label_of(block) == [7, 3, write, 0]));
        let count = |has_shape: &dyn Fn(&[u8; BLOCK]) -> bool| blocks.iter().filter(|block| has_shape(block)).count();
        assert!(count(&|block| crc32c(block) == crc32c(&self_checksummed(0))) > 80);
        assert!(count(&|block| crc32c(block) == crc32c(&[0; BLOCK])) > 30);
        assert!(count(&|block| block.starts_with(&[0; 2_000])) > 10);
        assert!(count(&|block| STRUCTURES.iter().any(|structure| block.starts_with(structure))) > 10);
    }

    #[test]
    fn successive_writes_repeat_swap_and_restore_blocks() {
        let writes = [1, 2, 3].map(|seed| data(seed, 1_024 * BLOCK));
        let [first, second, third] = writes.each_ref().map(|write| write.chunks(BLOCK).collect::<Vec<_>>());
        let changed: Vec<usize> = (0..first.len()).filter(|at| first[*at] != second[*at]).collect();
        assert!(changed.len() < first.len(), "a block is written again unchanged");
        assert!(changed.iter().any(|at| first[*at] == third[*at]), "A, then B, then A");
        let changes: BTreeSet<_> = changed.iter().map(|at| (first[*at], second[*at])).collect();
        assert!(changes.iter().any(|(old, new)| changes.contains(&(*new, *old))), "two blocks are swapped");
    }

    #[test]
    fn writes_of_any_length_differ_by_seed() {
        for length in [8, 512, BLOCK, BLOCK + 512] {
            let writes: BTreeSet<_> = (0..100).map(|seed| data(seed, length)).collect();
            assert_eq!(writes.len(), 100);
            assert!(writes.iter().all(|write| write.len() == length));
        }
    }
}
