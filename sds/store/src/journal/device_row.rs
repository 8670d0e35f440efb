//! The device row of the metadata, which says where replay begins.
//!
//! Format u8, generation u64, tail lsn u64, tail sequence u64. Format 2 appends one `PoolSplit` (pool u32, PG count
//! u32, record number u64); format 3 appends a u32 count and that many.

use pflex_proto::codec::{CodecError, Reader, Wire as _};

use super::ring::Position;
use crate::pg_split::PoolSplits;

pub(crate) struct DeviceRow {
    pub(crate) generation: u64,
    pub(crate) tail: Position,
    pub(crate) splits: PoolSplits,
}

impl DeviceRow {
    pub(crate) fn decode(row: &[u8]) -> Result<Self, CodecError> {
        let mut reader = Reader::new(row);
        let format: u8 = reader.get()?;
        let generation = reader.get()?;
        let tail = Position { lsn: reader.get()?, sequence: reader.get()? };
        let splits = PoolSplits::decode(format, &mut reader)?;
        reader.finish()?;
        Ok(Self { generation, tail, splits })
    }
}

/// Encodes a device row.
pub(crate) fn device_row(generation: u64, tail: Position, splits: &PoolSplits) -> Vec<u8> {
    let mut end = Vec::new();
    let mut out = vec![splits.encode(&mut end)];
    generation.encode(&mut out);
    tail.lsn.encode(&mut out);
    tail.sequence.encode(&mut out);
    out.extend(end);
    out
}
