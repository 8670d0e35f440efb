//! The content of a block: data as applications write it, with a stamp inside from which all of it follows. A read thus
//! shows which write it saw, whether the data belongs to this block and this run, and whether the block is torn.
//!
//! A stamp is a magic number, the run, the block and the value. A block of zeros was never written.

use pflex_testing::blocks;

use crate::history::{Block, Content, Value};

/// The product's atomic block size.
pub const BLOCK_BYTES: usize = blocks::BLOCK;
const MAGIC: u64 = u64::from_le_bytes(*b"pflexjep");

/// Returns the data of a write.
pub fn write(run: u64, block: Block, value: Value) -> [u8; BLOCK_BYTES] {
    blocks::labelled([MAGIC, run, block.0, value.0])
}

/// Decodes a block's content into the value written, or a description of the corruption.
pub fn read(run: u64, block: Block, data: &[u8; BLOCK_BYTES]) -> Content {
    if *data == [0; BLOCK_BYTES] {
        return Content::Whole(Value::INITIAL);
    }
    let label = blocks::label_of(data);
    let [magic, stamp_run, stamp_block, value] = label;
    let value = Value(value);
    if magic != MAGIC {
        return Content::Broken(format!("the block has no stamp ({magic:#018x}...)"));
    }
    let whole = blocks::labelled(label);
    if *data != whole {
        let wrong = data.iter().zip(whole).filter(|(found, written)| **found != *written).count();
        return Content::Broken(format!("torn: value {value}, with {wrong} other bytes"));
    }
    match () {
        () if stamp_run != run => Content::Broken(format!("the whole block holds value {value} of another run")),
        () if stamp_block != block.0 => {
            Content::Broken(format!("the whole block holds value {value} of block {stamp_block}"))
        }
        () => Content::Whole(value),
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
    fn a_mixed_block_is_broken_wherever_the_tear_is() {
        let mut blocks: Vec<_> = (1..12).map(|write_number| write(RUN, BLOCK, Value(write_number))).collect();
        blocks.push([0; BLOCK_BYTES]);
        for (old, new) in blocks.iter().flat_map(|old| blocks.iter().map(move |new| (old, new))) {
            for tear in [26, 512, 2048, 2560, BLOCK_BYTES - 2] {
                let mut data = *old;
                data[..tear].copy_from_slice(&new[..tear]);
                let is_broken = matches!(read(RUN, BLOCK, &data), Content::Broken(_));
                assert_eq!(is_broken, data != *old && data != *new, "torn at {tear}");
            }
        }
    }

    #[test]
    fn foreign_content_is_named() {
        assert_eq!(
            broken(&write(RUN, Block(4), Value::for_client(1, 2))),
            "the whole block holds value 1.2 of block 4"
        );
        assert_eq!(broken(&write(8, BLOCK, Value::for_client(1, 2))), "the whole block holds value 1.2 of another run");
        assert!(broken(&[0xff; BLOCK_BYTES]).starts_with("the block has no stamp"));
    }
}
