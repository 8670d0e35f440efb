//! Rows of projects.

use super::{
    Row, RowError, decode_value, encode_value,
    key_encoding::{keyed, parse_key_after},
};
use crate::state::model::Project;

/// The first byte of the key.
const PROJECT: u8 = 20;

impl Row for Project {
    keyed!(DataProtection as PROJECT, u32, |row| row.id);

    fn encode(&self) -> Vec<u8> {
        encode_value(self)
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        Ok(Self { id: parse_key_after(PROJECT, key)?, ..decode_value(value)? })
    }
}
