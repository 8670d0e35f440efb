//! The fixed-size keys and locations of the rows in the heap.

use pflex_proto::codec::{CodecError, Reader, Wire};

use crate::meta::Table;

/// The longest key of a row in the heap, which is that of a chunk.
const MAX_KEY_BYTES: usize = 20;
const TAIL_BYTES: usize = 8;
const LENGTH_AT: usize = 1 + MAX_KEY_BYTES - TAIL_BYTES;

/// Names one part of a row. Neighbouring chunks differ only in `tail`, so the directory stores `group` once for many.
///
/// Keys sort like the rows' keys, provided that a table's keys with the same first byte have the same length.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Key {
    /// Big-endian: table u8, the key without its tail padded to 12 bytes, key length u8, part u16.
    pub(super) group: u128,
    /// The last bytes of the key: up to 8, but never the first.
    pub(super) tail: u64,
}

impl Key {
    pub(super) const BYTES: usize = 24;

    /// Returns the key of a row's first part, or `None` if `key` is empty or too long.
    pub(super) fn new(table: Table, key: &[u8]) -> Option<Self> {
        if key.is_empty() || key.len() > MAX_KEY_BYTES {
            return None;
        }
        let (head, rest) = key.split_at(head_bytes(key.len()));
        let mut group = [0; 16];
        let mut tail = [0; TAIL_BYTES];
        group[0] = table as u8;
        group[1..=head.len()].copy_from_slice(head);
        group[LENGTH_AT] = key.len() as u8;
        tail[TAIL_BYTES - rest.len()..].copy_from_slice(rest);
        Some(Self { group: u128::from_be_bytes(group), tail: u64::from_be_bytes(tail) })
    }

    /// Returns a key that precedes all of a table's rows from `key` on.
    pub(super) fn before(table: Table, key: &[u8]) -> Self {
        let mut group = [0; 16];
        group[0] = table as u8;
        group[1] = key.first().copied().unwrap_or(0);
        Self { group: u128::from_be_bytes(group), tail: 0 }
    }

    /// Returns the lowest key above this one.
    pub(super) const fn successor(self) -> Self {
        match self.tail.checked_add(1) {
            Some(tail) => Self { tail, ..self },
            None => Self { group: self.group.saturating_add(1), tail: 0 },
        }
    }

    pub(super) const fn next_part(self) -> Self {
        Self { group: self.group + 1, ..self }
    }

    pub(super) const fn is_first_part(self) -> bool {
        self.group as u16 == 0
    }

    pub(super) const fn is_in(self, table: Table) -> bool {
        self.group.to_be_bytes()[0] == table as u8
    }

    /// Returns the key of the row.
    pub(super) fn to_bytes(self) -> Vec<u8> {
        let group = self.group.to_be_bytes();
        let length = usize::from(group[LENGTH_AT]).clamp(1, MAX_KEY_BYTES);
        let head = head_bytes(length);
        [&group[1..=head], &self.tail.to_be_bytes()[TAIL_BYTES - (length - head)..]].concat()
    }
}

fn head_bytes(key_bytes: usize) -> usize {
    key_bytes.saturating_sub(TAIL_BYTES).max(1)
}

impl Wire for Key {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.group.to_be_bytes());
        self.tail.encode(out);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self { group: u128::from_be_bytes(reader.get()?), tail: reader.get()? })
    }
}

/// Where a record is. From the lowest bit: whether another part follows 1, length 17, address in the area 46.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Location(pub(super) u64);

impl Location {
    /// Stands for a deleted key in the manifest. No record has a length of zero.
    pub(super) const DELETED: Self = Self(0);

    pub(super) const fn new(address: u64, bytes: usize, has_more: bool) -> Self {
        Self(address << 18 | (bytes as u64) << 1 | has_more as u64)
    }

    pub(super) const fn address(self) -> u64 {
        self.0 >> 18
    }

    pub(super) const fn bytes(self) -> usize {
        (self.0 >> 1) as usize & ((1 << 17) - 1)
    }

    pub(super) const fn has_more(self) -> bool {
        self.0 & 1 == 1
    }
}
