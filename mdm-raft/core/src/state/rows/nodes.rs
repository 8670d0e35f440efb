//! Rows of registered components.

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{KeyPart, KeyReader, invalid_key, keyed, parse_key},
    proto,
    topology::registration,
};
use crate::state::model::{Component, HistoryRow, Kind, Node};

pub(super) const fn kind_code(kind: Kind) -> u32 {
    match kind {
        Kind::Mdm => 1,
        Kind::Sds => 2,
        Kind::Sdc => 3,
        Kind::Mgmt => 4,
    }
}

pub(super) fn kind_of(code: u32) -> Result<Kind, RowError> {
    Ok(match code {
        1 => Kind::Mdm,
        2 => Kind::Sds,
        3 => Kind::Sdc,
        4 => Kind::Mgmt,
        other => return Err(invalid_field("component kind", other)),
    })
}

impl KeyPart for Component {
    fn write(self, key: &mut Vec<u8>) {
        (kind_code(self.kind), self.id).write(key);
    }

    fn read(reader: &mut KeyReader<'_>) -> Result<Self, RowError> {
        let (kind, id) = <(u32, u32)>::read(reader)?;
        Ok(Self { kind: kind_of(kind)?, id })
    }
}

impl Row for Node {
    keyed!(ClusterNodes, Component, |row| row.component);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Node {
            kind: kind_code(self.component.kind),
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
