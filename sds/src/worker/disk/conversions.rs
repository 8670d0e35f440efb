//! Conversions between the types of the store and of the replication core: block runs and operations.

use pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE;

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
        RunContent::Data(payload) | RunContent::Lost(payload) => {
            Run { blocks, checksums: payload.checksums.to_vec(), data: Some(payload.data) }
        }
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
