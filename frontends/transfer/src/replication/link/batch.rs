//! Packs changed ranges into a [`Batch`], and validates and unpacks a peer's.

use bytes::Bytes;
use pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE;
use pflex_sdc::block::ByteRange;

use super::message::{Batch, Position, Run};
use crate::{replication::error::Error, volume::is_zero};

/// Maximum total length of a batch's runs, which also bounds their number and the decompressed size.
pub(crate) const MAX_BATCH_BYTES: u64 = 1 << 20;
const BLOCK: u64 = BLOCK_SIZE as u64;
/// zstd's fastest level that still codes entropy; it passes over incompressible data quickly.
const COMPRESSION_LEVEL: i32 = 1;

/// One write of an unpacked batch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Write { offset: u64, data: Bytes },
    Zero(ByteRange),
}

/// Packs ranges that were read, as (offset, content). Blocks of zeros carry no data; they are left out altogether if the
/// destination `starts_as_zeros`.
pub(in crate::replication) fn pack(start: Position, end: u64, reads: &[(u64, Bytes)], starts_as_zeros: bool) -> Batch {
    let mut runs = Vec::<Run>::new();
    let mut data = Vec::with_capacity(reads.iter().map(|(_, content)| content.len()).sum());
    for (offset, content) in reads {
        for (block, offset) in content.chunks(BLOCK as usize).zip((*offset..).step_by(BLOCK as usize)) {
            let length = block.len() as u32;
            let is_zero = is_zero(block);
            if !is_zero {
                data.extend_from_slice(block);
            } else if starts_as_zeros {
                continue;
            }
            match runs.last_mut() {
                Some(last) if last.is_zero == is_zero && last.offset + u64::from(last.length) == offset => {
                    last.length += length;
                }
                Some(_) | None => runs.push(Run { offset, length, is_zero }),
            }
        }
    }
    let compressed = zstd::bulk::compress(&data, COMPRESSION_LEVEL).ok().filter(|packed| packed.len() < data.len());
    let is_compressed = compressed.is_some();
    Batch { start, end, runs, data: compressed.unwrap_or(data).into(), is_compressed, is_urgent: false }
}

/// Returns a batch's changes, which all lie between its start and its end.
pub(in crate::replication) fn unpack(batch: Batch) -> Result<Vec<Change>, Error> {
    let mut next = batch.start.offset;
    let mut total = 0;
    let mut data_length = 0;
    for run in &batch.runs {
        let end = run.offset.saturating_add(run.length.into());
        let is_aligned = run.offset.is_multiple_of(BLOCK) && (end.is_multiple_of(BLOCK) || end == batch.end);
        if run.length == 0 || run.offset < next || end > batch.end || !is_aligned {
            return Err(Error::protocol(format!("the run of {} bytes at {} is misplaced", run.length, run.offset)));
        }
        next = end;
        total += u64::from(run.length);
        data_length += if run.is_zero { 0 } else { run.length as usize };
    }
    if total > MAX_BATCH_BYTES {
        return Err(Error::protocol(format!("a batch has {total} bytes, and the limit is {MAX_BATCH_BYTES}")));
    }
    let mut data = batch.data;
    if batch.is_compressed {
        let plain = zstd::bulk::decompress(&data, data_length);
        data = plain.map_err(|error| Error::protocol(format!("a batch does not decompress: {error}")))?.into();
    }
    if data.len() != data_length {
        return Err(Error::protocol(format!("a batch has {} bytes for runs of {data_length}", data.len())));
    }
    let change = |run: &Run| {
        if run.is_zero {
            Change::Zero(ByteRange::new(run.offset, run.length.into()))
        } else {
            Change::Write { offset: run.offset, data: data.split_to(run.length as usize) }
        }
    };
    Ok(batch.runs.iter().map(change).collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SIZE: usize = BLOCK as usize;

    fn block(fill: u8) -> Bytes {
        vec![fill; SIZE].into()
    }

    proptest! {
        /// Each block is unchanged (`None`), zeros or data.
        #[test]
        fn applying_a_batch_reproduces_the_changed_blocks(
            blocks in prop::collection::vec(prop::option::of(0..3_u8), 0..24), starts_as_zeros: bool,
        ) {
            let old = if starts_as_zeros { 0 } else { 9 };
            let reads: Vec<_> = (0..).zip(&blocks).filter_map(|(n, fill)| Some((n * BLOCK, block((*fill)?)))).collect();
            let mut volume = vec![old; blocks.len() * SIZE];
            for change in unpack(pack(Position::default(), volume.len() as u64, &reads, starts_as_zeros)).unwrap() {
                match change {
                    Change::Write { offset, data } => volume[offset as usize..][..data.len()].copy_from_slice(&data),
                    Change::Zero(range) => volume[range.offset.0 as usize..range.end().0 as usize].fill(0),
                }
            }
            let expected: Vec<_> = blocks.iter().map(|fill| block(fill.unwrap_or(old))).collect();
            prop_assert!(volume == expected.concat());
        }
    }

    #[test]
    fn a_malformed_batch_is_refused() {
        let start = Position { volume_index: 0, offset: BLOCK };
        let good = pack(start, 4 * BLOCK, &[(BLOCK, block(1)), (3 * BLOCK, block(0))], false);
        assert!(good.is_compressed && unpack(good.clone()).is_ok());
        let damages: [fn(&mut Batch); 11] = [
            |batch| batch.runs[0].offset = 0,
            |batch| batch.runs[0].offset += 512,
            |batch| batch.runs[1].offset = BLOCK,
            |batch| batch.runs[1].offset = 4 * BLOCK,
            |batch| batch.runs[1].offset = u64::MAX - BLOCK + 1,
            |batch| batch.runs[1].length = 0,
            |batch| batch.runs[1].is_zero = false,
            |batch| (batch.end, batch.runs[1].length) = (1 << 30, 1 << 20),
            |batch| batch.is_compressed = false,
            |batch| batch.data.truncate(5),
            |batch| batch.data = zstd::bulk::compress(&vec![1; 64 << 20], 1).unwrap().into(),
        ];
        for (n, damage) in damages.iter().enumerate() {
            let mut batch = good.clone();
            damage(&mut batch);
            assert!(matches!(unpack(batch), Err(Error::Protocol(_))), "damage {n}");
        }
    }
}
