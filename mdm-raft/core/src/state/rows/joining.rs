//! Rows of the cluster's certificate authorities, their keys, and join tokens.

use pflex_base::certificate::ProcessRole;
use pflex_proto::ids::LogTime;

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{keyed, parse_key},
    proto,
};
use crate::state::model::{CaGeneration, CaKey, JoinToken, JoinTokenId, JoinUse, TokenHash, TrustedCa};

impl Row for TrustedCa {
    keyed!(Authorities, CaGeneration, |row| row.generation);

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
            generation: parse_key(key)?,
            certificate: row.certificate,
            cross_signed: row.between,
            created_at_ms: row.made_at_ms,
            since: LogTime(row.since_log_ms),
        })
    }
}

impl Row for CaKey {
    keyed!(AuthorityKeys, CaGeneration, |row| row.generation);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::AuthorityKey { key: self.key.clone() })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::AuthorityKey = decode_value(value)?;
        Ok(Self { generation: parse_key(key)?, key: row.key })
    }
}

impl Row for JoinToken {
    keyed!(UnexportedSecrets, JoinTokenId, |row| row.id);

    fn is_key(key: &[u8]) -> bool {
        key.len() == 8
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::JoinToken {
            hash: self.hash.0.to_vec(),
            part: self.part.code(),
            name: self.name.clone(),
            domain: self.domain.clone(),
            fault_set: self.fault_set.clone(),
            project: self.project.clone(),
            until_log_ms: self.until.get(),
            made_at_ms: self.created_at_ms,
            used: self.used.clone().map(|JoinUse { public_key, id }| proto::JoinUse { public_key, id }),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::JoinToken = decode_value(value)?;
        let hash = row.hash.as_slice().try_into().map(TokenHash);
        Ok(Self {
            id: parse_key(key)?,
            hash: hash.map_err(|_| invalid_field("hash", format_args!("{} bytes long", row.hash.len())))?,
            part: ProcessRole::from_code(row.part).ok_or_else(|| invalid_field("part", row.part))?,
            name: row.name,
            domain: row.domain,
            fault_set: row.fault_set,
            project: row.project,
            until: LogTime(row.until_log_ms),
            created_at_ms: row.made_at_ms,
            used: row.used.map(|proto::JoinUse { public_key, id }| JoinUse { public_key, id }),
        })
    }
}
