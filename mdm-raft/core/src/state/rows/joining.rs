//! Rows of the cluster's certificate authorities, their keys, and join tokens.

use pflex_base::certificate::ProcessRole;
use pflex_proto::ids::LogTime;

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{KeyWriter, one_u32, one_u64},
    proto,
};
use crate::state::{
    model::{CaGeneration, CaKey, JoinToken, JoinTokenId, JoinUse, TokenHash, TrustedCa},
    table::Table,
};

impl Row for TrustedCa {
    const TABLE: Table = Table::Authorities;
    type Key = CaGeneration;

    fn key(&self) -> CaGeneration {
        self.generation
    }

    fn encode_key(key: CaGeneration) -> Vec<u8> {
        KeyWriter::default().u32(key.0).done()
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Authority {
            certificate: self.certificate.clone(),
            made_at_ms: self.created_at_ms,
            since_log_ms: self.since.get(),
            between: self.cross_signed.clone(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Authority = decode_value(value)?;
        Ok(Self {
            generation: CaGeneration(one_u32(key)?),
            certificate: row.certificate,
            cross_signed: row.between,
            created_at_ms: row.made_at_ms,
            since: LogTime(row.since_log_ms),
        })
    }
}

impl Row for CaKey {
    const TABLE: Table = Table::AuthorityKeys;
    type Key = CaGeneration;

    fn key(&self) -> CaGeneration {
        self.generation
    }

    fn encode_key(key: CaGeneration) -> Vec<u8> {
        KeyWriter::default().u32(key.0).done()
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::AuthorityKey { key: self.key.clone() })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::AuthorityKey = decode_value(value)?;
        Ok(Self { generation: CaGeneration(one_u32(key)?), key: row.key })
    }
}

impl Row for JoinToken {
    const TABLE: Table = Table::UnexportedSecrets;
    type Key = JoinTokenId;

    fn is_key(key: &[u8]) -> bool {
        key.len() == 8
    }

    fn key(&self) -> JoinTokenId {
        self.id
    }

    fn encode_key(key: JoinTokenId) -> Vec<u8> {
        KeyWriter::default().u64(key.0).done()
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::JoinToken {
            hash: self.hash.0.to_vec(),
            part: self.part.code(),
            name: self.name.clone(),
            domain: self.domain.clone(),
            fault_set: self.fault_set.clone(),
            until_log_ms: self.until.get(),
            made_at_ms: self.created_at_ms,
            used: self.used.clone().map(|JoinUse { public_key, id }| proto::JoinUse { public_key, id }),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::JoinToken = decode_value(value)?;
        let hash = row.hash.as_slice().try_into().map(TokenHash);
        Ok(Self {
            id: JoinTokenId(one_u64(key)?),
            hash: hash.map_err(|_| invalid_field("hash", format_args!("{} bytes long", row.hash.len())))?,
            part: ProcessRole::from_code(row.part).ok_or_else(|| invalid_field("part", row.part))?,
            name: row.name,
            domain: row.domain,
            fault_set: row.fault_set,
            until: LogTime(row.until_log_ms),
            created_at_ms: row.made_at_ms,
            used: row.used.map(|proto::JoinUse { public_key, id }| JoinUse { public_key, id }),
        })
    }
}
