//! The resident state of the database, and the manifest entries that change it.
//!
//! An entry, little-endian, starts with its tag:
//! - 1, an inline row: table u8, key length u8, key, value length u32, value
//! - 2, the deletion of an inline row: table u8, key length u8, key
//! - 3, locations in the heap: the group of their [`Key`]s 16, count u16, and for each the tail u64 and [`Location`]
//!   u64

use std::collections::BTreeMap;

use pflex_proto::codec::{CodecError, Reader, Wire as _};

use super::{
    directory::Directory,
    key::{Key, Location},
};
use crate::meta::Table;

const INLINE: u8 = 1;
const INLINE_DELETED: u8 = 2;
const LOCATIONS: u8 = 3;
/// The most that one location takes in the manifest, and the least.
pub(super) const MAX_LOCATION_BYTES: usize = 1 + 16 + 2 + LOCATION_BYTES;
pub(super) const LOCATION_BYTES: usize = 16;

/// A table's number, and a key in it.
pub(super) type InlineKey = (u8, Vec<u8>);

/// Whether a row is kept in the manifest and in memory. These are the few rows whose loss would cost the whole device,
/// or that every commit changes.
pub(super) const fn is_inline(table: Table, key: &[u8]) -> bool {
    match table {
        Table::Devices | Table::Pgs | Table::Configs | Table::Notes => true,
        Table::Chunks | Table::Index | Table::Catalog => key.len() <= 1,
    }
}

/// The inline rows, and the directory of all others.
#[derive(Debug, Default)]
pub(super) struct Tables {
    pub(super) directory: Directory,
    inline: BTreeMap<InlineKey, Vec<u8>>,
    inline_bytes: usize,
}

impl Tables {
    /// Returns how many bytes a sweep writes for the inline rows.
    pub(super) const fn inline_bytes(&self) -> usize {
        self.inline_bytes
    }

    pub(super) fn get_inline(&self, table: Table, key: &[u8]) -> Option<&Vec<u8>> {
        self.inline.get(&(table as u8, key.to_vec()))
    }

    /// Iterates in order over a table's inline rows from `from` on.
    pub(super) fn inline_from(&self, table: Table, from: &[u8]) -> impl Iterator<Item = (&Vec<u8>, &Vec<u8>)> {
        let rows = self.inline.range((table as u8, from.to_vec())..(table as u8 + 1, Vec::new()));
        rows.map(|((_, key), value)| (key, value))
    }

    pub(super) fn set_inline(&mut self, key: InlineKey, value: Option<Vec<u8>>) {
        let overhead = 7 + key.1.len();
        let bytes = |value: &Option<Vec<u8>>| value.as_ref().map_or(0, |value| overhead + value.len());
        self.inline_bytes += bytes(&value);
        self.inline_bytes -= bytes(&match value {
            Some(value) => self.inline.insert(key, value),
            None => self.inline.remove(&key),
        });
    }

    pub(super) fn encode_all_inline(&self, out: &mut Vec<u8>) {
        self.inline.iter().for_each(|(key, value)| encode_inline(key, Some(value), out));
    }

    /// Applies the manifest entries of one commit.
    pub(super) fn replay(&mut self, entries: &[u8]) -> Result<(), CodecError> {
        let mut reader = Reader::new(entries);
        while reader.remaining() > 0 {
            match reader.get()? {
                tag @ (INLINE | INLINE_DELETED) => {
                    let table: u8 = reader.get()?;
                    let length: u8 = reader.get()?;
                    let key = reader.take(length.into())?.to_vec();
                    let length = (tag == INLINE).then(|| reader.get::<u32>()).transpose()?;
                    let value = length.map(|length| reader.take(length as usize)).transpose()?;
                    self.set_inline((table, key), value.map(<[u8]>::to_vec));
                }
                LOCATIONS => {
                    let group = u128::from_be_bytes(reader.get()?);
                    let count = reader.get::<u16>()?;
                    for [tail, location] in
                        reader.take(usize::from(count) * LOCATION_BYTES)?.as_chunks().0.as_chunks().0
                    {
                        let key = Key { group, tail: u64::from_le_bytes(*tail) };
                        self.directory.set(key, Location(u64::from_le_bytes(*location)));
                    }
                }
                tag => return Err(CodecError::BadTag { what: "manifest entry", value: tag.into() }),
            }
        }
        Ok(())
    }
}

pub(super) fn encode_inline((table, key): &InlineKey, value: Option<&Vec<u8>>, out: &mut Vec<u8>) {
    out.extend([if value.is_some() { INLINE } else { INLINE_DELETED }, *table, key.len() as u8]);
    out.extend_from_slice(key);
    if let Some(value) = value {
        (value.len() as u32).encode(out);
        out.extend_from_slice(value);
    }
}

pub(super) fn encode_locations(locations: &[(Key, Location)], out: &mut Vec<u8>) {
    for run in locations.chunk_by(|a, b| a.0.group == b.0.group).flat_map(|run| run.chunks(u16::MAX.into())) {
        out.push(LOCATIONS);
        out.extend_from_slice(&run[0].0.group.to_be_bytes());
        (run.len() as u16).encode(out);
        for (key, location) in run {
            out.extend_from_slice(&key.tail.to_le_bytes());
            out.extend_from_slice(&location.0.to_le_bytes());
        }
    }
}
