//! The row formats of peers, replications and the secrets of NVMe hosts. They share existing tables, for the reason
//! given in `snapshot`.

use super::{
    Row, RowError, decode_value, encode_value,
    key_encoding::{invalid_key, key_bytes},
};
use crate::state::{
    model::{HostSecrets, Peer, PeerKeys, Replication},
    table::Table,
};

/// The first bytes of the keys.
const PEER: u8 = 16;
const REPLICATION: u8 = 17;
const HOST: u8 = 18;

macro_rules! rows {
    ($($row:ident by $id:ident in $table:ident as $kind:ident;)*) => {$(
        impl Row for $row {
            const TABLE: Table = Table::$table;
            type Key = u64;

            fn is_key(key: &[u8]) -> bool {
                matches!(key, [$kind, id @ ..] if id.len() == 8)
            }

            fn key(&self) -> u64 {
                self.$id
            }

            fn encode_key(key: u64) -> Vec<u8> {
                key_bytes(($kind, key))
            }

            fn encode(&self) -> Vec<u8> {
                encode_value(self)
            }

            fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
                let row: Self = decode_value(value)?;
                if Self::encode_key(row.$id) == key { Ok(row) } else { Err(invalid_key(key)) }
            }
        }
    )*};
}

rows! {
    Peer by id in DataProtection as PEER;
    PeerKeys by peer_id in UnexportedSecrets as PEER;
    Replication by id in DataProtection as REPLICATION;
    HostSecrets by host_id in UnexportedSecrets as HOST;
}
