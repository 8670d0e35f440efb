//! The rows of nodes, and the one row of the cluster's upgrade.

use super::{
    Row, RowError, decode_value, encode_value,
    key_encoding::{invalid_key, keyed, parse_key_after},
};
use crate::state::{
    Tag,
    model::{NodeRecord, Upgrade},
};

// The first bytes of the keys.
const NODE: u8 = 22;
const UPGRADE: u8 = 23;

impl Row for NodeRecord {
    keyed!(DataProtection as NODE, u64, |row| row.id);

    fn tags(&self) -> Vec<Tag> {
        Vec::from_iter(self.chore.is_some().then_some(Tag::InChore))
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(self)
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        Ok(Self { id: parse_key_after(NODE, key)?, ..decode_value(value)? })
    }
}

impl Row for Upgrade {
    keyed!(DataProtection as UPGRADE, u8, |_row| 0);

    fn encode(&self) -> Vec<u8> {
        encode_value(self)
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        if parse_key_after::<u8>(UPGRADE, key)? == 0 { decode_value(value) } else { Err(invalid_key(key)) }
    }
}
