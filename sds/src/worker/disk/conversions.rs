//! Conversions between the types of the store and of the replication core: block runs, operations and replica
//! differences.

use pflex_proto::{ids::LayerId, sizes_and_chunk_to_pg::BLOCK_SIZE};

use crate::{
    checksummed_payload::Payload,
    replication::{
        self, BlockRun, Extent, OperationEntry, RunContent, WriteKind,
        erasure::{CodedBlocks, PartialRead},
    },
    store::{self, BlockRange, ReadData, Run},
};

/// Extracts `extent` from a read of whole blocks. The checksums are kept only if the extent covers the whole read.
pub(crate) fn extract_extent(read: &ReadData, range: BlockRange, extent: Extent) -> Payload {
    let start = (extent.offset - u32::from(range.first()) * BLOCK_SIZE) as usize;
    let data = read.data.slice(start..start + extent.length as usize);
    if data.len() == read.data.len() {
        Payload::verified(data, read.checksums.as_slice())
    } else {
        Payload::verified(data, [])
    }
}

/// Returns a block's checksum. Blocks past the end of `sums` count as zeros.
fn block_checksum(sums: &[u32], block: usize, zero: u32) -> u32 {
    sums.get(block).copied().unwrap_or(zero)
}

/// Returns the range from the first to the last block in which two replicas of a chunk differ; `None` if they are
/// equal.
pub(crate) fn differing_range(own: &[u32], theirs: &[u32]) -> Option<BlockRange> {
    let zero = store::zero_checksums(1)[0];
    let differs =
        |block: &u16| block_checksum(own, (*block).into(), zero) != block_checksum(theirs, (*block).into(), zero);
    let first = BlockRange::WHOLE.blocks().find(differs)?;
    let last = BlockRange::WHOLE.blocks().rev().find(differs)?;
    BlockRange::new(first, last + 1 - first)
}

/// Returns the runs of adjacent blocks in `read` whose checksums differ from `theirs`. `read` starts at block `from` of
/// the chunk.
pub(crate) fn differing_runs(read: &ReadData, from: u16, theirs: &[u32]) -> Vec<BlockRun<Payload>> {
    let zero = store::zero_checksums(1)[0];
    let differs = |block: usize| read.checksums[block] != block_checksum(theirs, usize::from(from) + block, zero);
    let mut runs = Vec::new();
    let mut block = 0;
    while block < read.checksums.len() {
        if !differs(block) {
            block += 1;
            continue;
        }
        let first = block;
        while block < read.checksums.len() && differs(block) {
            block += 1;
        }
        let bytes = read.data.slice(first * BLOCK_SIZE as usize..block * BLOCK_SIZE as usize);
        let zeros = bytes.iter().all(|byte| *byte == 0);
        runs.push(BlockRun {
            layer: LayerId(0),
            first_block: from + first as u16,
            blocks: (block - first) as u16,
            content: if zeros {
                RunContent::Zeros
            } else {
                RunContent::Data(Payload::verified(bytes, &read.checksums[first..block]))
            },
        });
    }
    runs
}

pub(crate) fn to_store_run(extent: Extent, kind: WriteKind<Payload>) -> Option<Run> {
    let blocks = BlockRange::from_bytes(extent.offset, extent.length)?;
    Some(match kind {
        WriteKind::Zeroes => Run::zeros(blocks),
        WriteKind::Coded(_) => return None,
        WriteKind::Data(payload) => Run { blocks, checksums: payload.checksums.to_vec(), data: Some(payload.data) },
    })
}

pub(crate) fn block_run_to_store_run(run: BlockRun<Payload>) -> Option<Run> {
    let blocks = BlockRange::new(run.first_block, run.blocks)?;
    Some(match run.content {
        RunContent::Zeros | RunContent::Absent => Run::zeros(blocks),
        RunContent::Coded(_) => return None,
        RunContent::Data(payload) => Run { blocks, checksums: payload.checksums.to_vec(), data: Some(payload.data) },
    })
}

pub(crate) fn to_store_coded(coded: &replication::erasure::CodedBlocks) -> store::CodedBlocks {
    store::CodedBlocks { header: coded.header().clone(), blocks: coded.blocks(), checksums: coded.checksums().to_vec() }
}

pub(crate) fn to_store_client(key: replication::ClientKey) -> store::Client {
    store::Client { sdc: key.sdc, volume: key.volume }
}

pub(crate) fn to_store_operation(entry: OperationEntry) -> store::Operation {
    store::Operation {
        client: to_store_client(entry.client),
        id: entry.operation,
        version: entry.version,
        chunk: entry.chunk,
    }
}

/// Wraps a read that has zeros in place of its `coded` blocks. The bytes of a read-modify-write follow its blocks.
pub(crate) fn partial_read(
    local: ReadData,
    coded: Vec<store::CodedBlocks>,
    written: &[u8],
) -> Option<PartialRead<Payload>> {
    let data = if written.is_empty() { local.data } else { [&local.data[..], written].concat().into() };
    let coded = coded.into_iter().map(|it| CodedBlocks::new(it.header, it.blocks, it.checksums));
    Some(PartialRead { local: Payload::verified(data, local.checksums), coded: coded.collect::<Option<_>>()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(changed: &[usize]) -> ReadData {
        let mut data = vec![0_u8; BlockRange::WHOLE.bytes()];
        for block in changed {
            data[block * BLOCK_SIZE as usize] = 1;
        }
        let checksums = data.chunks(BLOCK_SIZE as usize).map(crc32c::crc32c).collect();
        ReadData { data: data.into(), checksums, version: None }
    }

    #[test]
    fn only_differing_blocks_are_sent_and_adjacent_ones_form_one_run() {
        let (own, theirs) = (chunk(&[3, 4, 9]), chunk(&[9, 200]).checksums);
        assert_eq!(differing_range(&own.checksums, &theirs), BlockRange::new(3, 198));
        assert_eq!(differing_range(&own.checksums, &own.checksums), None);
        let part = ReadData {
            data: own.data.slice(3 * BLOCK_SIZE as usize..),
            checksums: own.checksums[3..].to_vec(),
            version: None,
        };
        let runs = differing_runs(&part, 3, &theirs);
        let ranges: Vec<_> =
            runs.iter().map(|run| (run.first_block, run.blocks, run.content.data().is_some())).collect();
        assert_eq!(ranges, [(3, 2, true), (200, 1, false)]);
        assert!(differing_runs(&chunk(&[]), 0, &[]).is_empty(), "a missing remote chunk equals local zeros");
    }
}
