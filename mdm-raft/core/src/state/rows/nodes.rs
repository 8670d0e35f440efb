//! Rows of registered components.

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{KeyWriter, two_u32},
    proto,
    topology::registration,
};
use crate::state::{
    model::{Component, HistoryRow, Kind, Node},
    table::Table,
};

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

pub(super) fn component(key: &[u8]) -> Result<Component, RowError> {
    let (kind, id) = two_u32(key)?;
    Ok(Component { kind: kind_of(kind)?, id })
}

pub(super) fn component_key(component: Component) -> Vec<u8> {
    KeyWriter::default().u32(kind_code(component.kind)).u32(component.id).done()
}

impl Row for Node {
    const TABLE: Table = Table::ClusterNodes;
    type Key = Component;

    fn key(&self) -> Component {
        self.component
    }

    fn encode_key(key: Component) -> Vec<u8> {
        component_key(key)
    }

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
        Ok(Self { component: component(key)?, name: row.name, registration })
    }
}

impl Row for HistoryRow {
    const TABLE: Table = Table::RegistrationHistory;
    /// A registration history row is keyed by the component and its registration count.
    type Key = (Component, u64);

    fn key(&self) -> (Component, u64) {
        (self.component, self.registration.count)
    }

    fn encode_key((component, count): (Component, u64)) -> Vec<u8> {
        KeyWriter::default().u32(kind_code(component.kind)).u32(component.id).u64(count).done()
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Registration::from(&self.registration))
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let registration =
            registration(Some(decode_value(value)?))?.ok_or_else(|| invalid_field("registration", "missing"))?;
        let (head, _) = key.split_at_checked(8).ok_or_else(|| RowError::Key { key: key.to_vec() })?;
        let row = Self { component: component(head)?, registration };
        if Self::encode_key(row.key()) == key { Ok(row) } else { Err(RowError::Key { key: key.to_vec() }) }
    }
}
