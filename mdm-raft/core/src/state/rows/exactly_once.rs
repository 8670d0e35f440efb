//! Rows of exactly-once sessions and their stored outcomes.

use pflex_proto::ids::{ClientId, ClientSequence, LogTime};
use prost::Message as _;

use super::{
    Row, RowError, decode_value, encode_value,
    key_encoding::{KeyReader, KeyWriter, one_u64},
    proto,
};
use crate::{
    command::Outcome,
    state::{
        model::{Session, StoredOutcome, UserId},
        table::Table,
    },
};

impl Row for Session {
    const TABLE: Table = Table::Sessions;
    type Key = ClientId;

    fn is_bookkeeping(_: Self::Key) -> bool {
        true
    }

    fn key(&self) -> ClientId {
        self.client
    }

    fn encode_key(key: ClientId) -> Vec<u8> {
        KeyWriter::default().u64(key.get()).done()
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Session {
            name: self.name.clone(),
            last_seen_log_ms: self.last_seen.get(),
            low_water: self.low_water.get(),
            kept: self.stored_weight,
            user: self.user.map_or(0, |user| user.0),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Session = decode_value(value)?;
        Ok(Self {
            client: ClientId(one_u64(key)?),
            name: row.name,
            last_seen: LogTime(row.last_seen_log_ms),
            low_water: ClientSequence(row.low_water),
            stored_weight: row.kept,
            user: Some(UserId(row.user)).filter(|user| user.0 != 0),
        })
    }
}

impl Row for StoredOutcome {
    const TABLE: Table = Table::SessionOutcomes;
    type Key = (ClientId, ClientSequence);

    fn is_bookkeeping(_: Self::Key) -> bool {
        true
    }

    fn key(&self) -> (ClientId, ClientSequence) {
        (self.client, self.sequence)
    }

    fn encode_key((client, sequence): (ClientId, ClientSequence)) -> Vec<u8> {
        KeyWriter::default().u64(client.get()).u64(sequence.get()).done()
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::KeptOutcome { fingerprint: self.fingerprint, outcome: self.outcome.encode_to_vec() })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let mut reader = KeyReader::new(key);
        let (client, sequence) = (ClientId(reader.u64()?), ClientSequence(reader.u64()?));
        reader.end()?;
        let row: proto::KeptOutcome = decode_value(value)?;
        Ok(Self { client, sequence, fingerprint: row.fingerprint, outcome: Outcome::decode(row.outcome.as_slice())? })
    }
}
