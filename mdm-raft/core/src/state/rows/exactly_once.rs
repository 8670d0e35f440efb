//! Rows of exactly-once sessions and their stored outcomes.

use pflex_proto::ids::{ClientId, ClientSequence, LogTime};
use prost::Message as _;

use super::{
    Row, RowError, decode_value, encode_value,
    key_encoding::{keyed, parse_key},
    proto,
};
use crate::{
    command::Outcome,
    state::{
        Tag,
        model::{Session, StoredOutcome, UserId},
        tag,
    },
};

impl Row for Session {
    keyed!(Sessions, ClientId, |row| row.client);

    fn tags(&self) -> Vec<Tag> {
        Vec::from_iter(tag::charged_to(&self.project))
    }

    fn is_bookkeeping(_: Self::Key) -> bool {
        true
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Session {
            name: self.name.clone(),
            last_seen_log_ms: self.last_seen.get(),
            low_water: self.low_water.get(),
            kept: self.stored_weight,
            project: self.project.clone(),
            user: self.user.map_or(0, |user| user.0),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Session = decode_value(value)?;
        Ok(Self {
            client: parse_key(key)?,
            name: row.name,
            last_seen: LogTime(row.last_seen_log_ms),
            low_water: ClientSequence(row.low_water),
            stored_weight: row.kept,
            project: row.project,
            user: Some(UserId(row.user)).filter(|user| user.0 != 0),
        })
    }
}

impl Row for StoredOutcome {
    keyed!(SessionOutcomes, (ClientId, ClientSequence), |row| (row.client, row.sequence));

    fn is_bookkeeping(_: Self::Key) -> bool {
        true
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::KeptOutcome { fingerprint: self.fingerprint, outcome: self.outcome.encode_to_vec() })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let (client, sequence) = parse_key(key)?;
        let row: proto::KeptOutcome = decode_value(value)?;
        Ok(Self { client, sequence, fingerprint: row.fingerprint, outcome: Outcome::decode(row.outcome.as_slice())? })
    }
}
