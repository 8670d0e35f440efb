//! The one row of the consoles' alerts. Its channels have passwords, so backups omit it.

use super::{
    Row, RowError, decode_value, encode_value,
    key_encoding::{invalid_key, keyed, parse_key_after},
};
use crate::state::model::SharedAlerts;

/// The first byte of the key.
const ALERTS: u8 = 19;

impl Row for SharedAlerts {
    keyed!(UnexportedSecrets as ALERTS, u8, |_row| 0);

    fn encode(&self) -> Vec<u8> {
        encode_value(self)
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        if parse_key_after::<u8>(ALERTS, key)? == 0 { decode_value(value) } else { Err(invalid_key(key)) }
    }
}
