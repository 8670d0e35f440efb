//! Rows of labels and access limits. They share the table `config`, because an older build refuses a database with a
//! table that it does not know, even an empty one.
//!
//! The key is a zero byte, the kind and the id. All other keys of that table are text.

use pflex_proto::pb::EntityKind;

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{key_bytes, parse_key_after},
    proto,
};
use crate::state::{
    model::{Entity, Properties},
    table::Table,
    tag::{self, Tag},
};

const PREFIX: u8 = 0;

impl Row for Properties {
    const TABLE: Table = Table::Config;
    type Key = Entity;

    fn tags(&self) -> Vec<Tag> {
        tag::of_properties(self)
    }

    fn is_key(key: &[u8]) -> bool {
        key.first() == Some(&PREFIX)
    }

    fn key(&self) -> Entity {
        self.of
    }

    fn encode_key(entity: Entity) -> Vec<u8> {
        key_bytes((PREFIX, (entity.kind as u8, entity.id)))
    }

    fn encode(&self) -> Vec<u8> {
        let Self { of: _, labels, read_only, attributes, revocations } = self.clone();
        let attributes = (attributes != Default::default()).then_some(attributes);
        encode_value(&proto::Properties { labels, read_only, attributes, revocations })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let proto::Properties { labels, read_only, attributes, revocations } = decode_value(value)?;
        let (kind, id) = parse_key_after::<(u8, u64)>(PREFIX, key)?;
        let kind = EntityKind::try_from(i32::from(kind)).map_err(|_| invalid_field("kind", kind))?;
        Ok(Self { of: Entity { kind, id }, labels, read_only, attributes: attributes.unwrap_or_default(), revocations })
    }
}
