//! Rows of registered components.

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{KeyPart, KeyReader, invalid_key, keyed, parse_key},
    proto,
    topology::registration,
};
use crate::state::model::{Component, ControlDaemon, HistoryRow, Kind};

pub(super) fn kind_of(code: u32) -> Result<Kind, RowError> {
    Kind::from_code(code).ok_or_else(|| invalid_field("component kind", code))
}

impl KeyPart for Component {
    fn write(self, key: &mut Vec<u8>) {
        (self.kind.code(), self.id).write(key);
    }

    fn read(reader: &mut KeyReader<'_>) -> Result<Self, RowError> {
        let (kind, id) = <(u32, u32)>::read(reader)?;
        Ok(Self { kind: kind_of(kind)?, id })
    }
}

impl Row for ControlDaemon {
    keyed!(ClusterNodes, Component, |row| row.component);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Node {
            kind: self.component.kind.code(),
            name: self.name.clone(),
            registration: Some((&self.registration).into()),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Node = decode_value(value)?;
        let registration = registration(row.registration)?.ok_or_else(|| invalid_field("registration", "missing"))?;
        Ok(Self { component: parse_key(key)?, name: row.name, registration })
    }
}

impl Row for HistoryRow {
    // A registration history row is keyed by the component and its registration count.
    keyed!(RegistrationHistory, (Component, u64), |row| (row.component, row.registration.count));

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Registration::from(&self.registration))
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let registration =
            registration(Some(decode_value(value)?))?.ok_or_else(|| invalid_field("registration", "missing"))?;
        let (component, count) = parse_key::<(Component, u64)>(key)?;
        if count == registration.count { Ok(Self { component, registration }) } else { Err(invalid_key(key)) }
    }
}
