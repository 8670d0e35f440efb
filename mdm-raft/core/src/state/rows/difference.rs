//! Rows of chunks whose replicas differ.

use pflex_erasure::BlockBitmap;
use pflex_proto::ids::{ChunkIndex, DeviceId, PgId, PgIndex, PoolId, VtreeId};

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{keyed, parse_key_after},
    optional, proto,
};
use crate::state::{Tag, model::Difference};

/// The first byte of the key.
const DIFFERENCE: u8 = 21;

impl Row for Difference {
    keyed!(DataProtection as DIFFERENCE, (VtreeId, u64), |row| (row.vtree, row.index.0));

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Difference {
            pool: self.pg.pool.get(),
            pg_index: self.pg.index.get(),
            blocks: self.blocks.words().into(),
            keep: self.keep.map_or(0, DeviceId::get),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let (vtree, index) = parse_key_after(DIFFERENCE, key)?;
        let row: proto::Difference = decode_value(value)?;
        let words = row.blocks.as_slice().try_into().map_err(|why| invalid_field("blocks", why))?;
        Ok(Self {
            vtree,
            index: ChunkIndex(index),
            pg: PgId { pool: PoolId(row.pool), index: PgIndex(row.pg_index) },
            blocks: BlockBitmap::from_words(words),
            keep: optional(row.keep),
        })
    }

    fn tags(&self) -> Vec<Tag> {
        vec![Tag::DiffersIn(self.pg)]
    }
}
