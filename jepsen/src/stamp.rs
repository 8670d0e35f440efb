//! The content of a block: one 32-byte stamp, repeated to fill it. A read thus shows which write it saw, whether the
//! data belongs to this block and this run, and whether the block is torn.
//!
//! Stamp (little-endian): magic u64, run u64, block u64, value u64. A block of zeros was never written.

use std::{collections::BTreeMap, fmt::Write as _};

use crate::history::{Block, Content, Value};

/// The product's atomic block size.
pub const BLOCK_BYTES: usize = 4096;
const STAMP_BYTES: usize = 32;
const STAMPS: usize = BLOCK_BYTES / STAMP_BYTES;
/// The magic number of the 32-byte record (stamp) that a test write repeats to fill its block.
const MAGIC: u64 = u64::from_le_bytes(*b"pflexjep");
/// The maximum number of distinct write records (stamps) listed in the description of a torn block.
const MAX_PARTS: usize = 6;

const _: () = assert!(STAMP_BYTES * STAMPS == BLOCK_BYTES && STAMPS.is_power_of_two());

/// Returns the data for a test write: a record of `run`, `block` and `value`, repeated to fill the block.
pub fn write(run: u64, block: Block, value: Value) -> [u8; BLOCK_BYTES] {
    let mut data = [0; BLOCK_BYTES];
    fill(run, block, value, &mut data);
    data
}

/// Like [`write()`], but in place. It doubles the first stamp, which is fast even in a debug build.
pub fn fill(run: u64, block: Block, value: Value, data: &mut [u8; BLOCK_BYTES]) {
    data[..STAMP_BYTES].copy_from_slice([MAGIC, run, block.0, value.0].map(u64::to_le_bytes).as_flattened());
    let mut filled = STAMP_BYTES;
    while filled < BLOCK_BYTES {
        data.copy_within(..filled, filled);
        filled *= 2;
    }
}

/// Decodes a block's content into the value written, or a description of the corruption.
pub fn read(run: u64, block: Block, data: &[u8; BLOCK_BYTES]) -> Content {
    // Fast path for a block whose stamps are all identical, that is, not torn: this runs for every read.
    let first = &data[..STAMP_BYTES];
    if data[STAMP_BYTES..] == data[..BLOCK_BYTES - STAMP_BYTES] {
        return match parse(run, block, first) {
            Ok(value) => Content::Whole(value),
            Err(what) => Content::Broken(format!("the whole block holds {what}")),
        };
    }
    let mut parts: BTreeMap<String, usize> = BTreeMap::new();
    for stamp in data.chunks_exact(STAMP_BYTES) {
        let what = match parse(run, block, stamp) {
            Ok(value) => format!("value {value}"),
            Err(what) => what,
        };
        *parts.entry(what).or_default() += 1;
    }
    let mut text = format!("torn, {} kinds of parts:", parts.len());
    for (what, count) in parts.iter().take(MAX_PARTS) {
        write!(text, " {count}/{STAMPS} {what};").expect("writing to a string does not fail");
    }
    Content::Broken(text)
}

/// Returns the value of a stamp from this run and block, or else a description of what the stamp is.
fn parse(run: u64, block: Block, stamp: &[u8]) -> Result<Value, String> {
    let mut words = stamp.chunks_exact(8).map(|word| u64::from_le_bytes(word.try_into().expect("eight bytes")));
    let mut next = || words.next().expect("a stamp has four words");
    let (magic, stamp_run, stamp_block, value) = (next(), next(), Block(next()), Value(next()));
    match () {
        () if stamp.iter().all(|byte| *byte == 0) => Ok(Value::INITIAL),
        () if magic != MAGIC => Err(format!("no stamp ({magic:#018x}...)")),
        () if stamp_run != run => Err(format!("value {value} of another run")),
        () if stamp_block != block => Err(format!("value {value} of block {}", stamp_block.0)),
        () => Ok(value),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: u64 = 7;
    const BLOCK: Block = Block(3);

    fn broken(data: &[u8; BLOCK_BYTES]) -> String {
        match read(RUN, BLOCK, data) {
            Content::Broken(text) => text,
            Content::Whole(value) => panic!("taken for {value}"),
        }
    }

    #[test]
    fn a_whole_block_names_its_write() {
        let value = Value::for_client(2, 9);
        assert_eq!(read(RUN, BLOCK, &write(RUN, BLOCK, value)), Content::Whole(value));
        assert_eq!(read(RUN, BLOCK, &[0; BLOCK_BYTES]), Content::Whole(Value::INITIAL));
    }

    #[test]
    fn a_mixed_block_is_torn_wherever_the_tear_is() {
        let (old, new) = (write(RUN, BLOCK, Value::for_client(1, 1)), write(RUN, BLOCK, Value::for_client(2, 2)));
        // Tear the block inside the first stamp's value, between two stamps, half-way, and inside the last stamp's
        // value.
        for tear in [26, 512, 2048, BLOCK_BYTES - 6] {
            let mut data = old;
            data[..tear].copy_from_slice(&new[..tear]);
            let text = broken(&data);
            assert!(text.starts_with("torn, 2 kinds"), "{text}");
        }
        let mut half_zero = old;
        half_zero[2048..].fill(0);
        assert_eq!(broken(&half_zero), "torn, 2 kinds of parts: 64/128 value 1.1; 64/128 value zeros;");
    }

    #[test]
    fn foreign_content_is_named() {
        assert_eq!(
            broken(&write(RUN, Block(4), Value::for_client(1, 2))),
            "the whole block holds value 1.2 of block 4"
        );
        assert_eq!(broken(&write(8, BLOCK, Value::for_client(1, 2))), "the whole block holds value 1.2 of another run");
        assert!(broken(&[0xff; BLOCK_BYTES]).starts_with("the whole block holds no stamp"));
    }
}
