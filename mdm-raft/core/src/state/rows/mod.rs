//! Row encoding of each domain type: a big-endian key, and a value of one format byte plus protobuf
//! (`proto/rows.proto`).
//!
//! A row that fails to decode aborts the load, because an incomplete state would give wrong answers (invariant I8).

mod alerts;
mod audit_event;
pub mod config;
mod control_daemons;
mod difference;
mod exactly_once;
mod health;
mod io_tokens;
mod joining;
mod key_encoding;
mod node;
mod pg;
mod pg_reports;
mod project;
pub mod properties;
mod rebuild_job;
pub(super) mod replication;
mod schedule;
pub mod snapshot;
mod token_rejections;
mod topology;
mod user;
mod volume;
pub(super) mod volume_backup;

use prost::Message;

use super::{table::Table, tag::Tag};
pub use crate::pb::pflex::mdm::rows::v1 as proto;

/// The format byte of every row that this version writes.
const FORMAT: u8 = 1;

/// A type that is stored as the row of a table of the MDM state.
pub trait Row: Clone + PartialEq {
    /// The table that stores rows of this type.
    const TABLE: Table;
    /// The key type, which orders the table.
    type Key: Copy + Ord + std::fmt::Debug;

    /// Returns this row's key in its table of the MDM state.
    fn key(&self) -> Self::Key;
    /// Encodes a row's key for the MDM state database.
    fn encode_key(key: Self::Key) -> Vec<u8>;
    /// Encodes the row's value for the MDM state database.
    fn encode(&self) -> Vec<u8>;
    /// Decodes a stored row.
    ///
    /// # Errors
    /// When the bytes are not a row of this table.
    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError>;
    /// Whether a key of [`Self::TABLE`] is that of this type of row. Types that share a table must tell theirs apart.
    fn is_key(_key: &[u8]) -> bool {
        true
    }
    /// Whether the row changes even with commands that have no effect.
    fn is_bookkeeping(_key: Self::Key) -> bool {
        false
    }
    /// What the table's index finds this row by.
    fn tags(&self) -> Vec<Tag> {
        Vec::new()
    }
}

/// Why a stored row failed to decode.
#[derive(Debug, thiserror::Error)]
pub enum RowError {
    /// The row's key has the wrong length or an invalid value.
    #[error("key {key:02x?} is invalid for this table")]
    Key {
        /// The stored row key that failed to decode.
        key: Vec<u8>,
    },
    /// The row's value is empty or from a newer version.
    #[error("unsupported row format {found:?}; this binary reads format {FORMAT}")]
    Format {
        /// The unsupported format byte of the stored row; `None` if the row's value is empty.
        found: Option<u8>,
    },
    /// The stored row's value is not a valid protobuf message of its table.
    #[error("the stored row does not decode as protobuf")]
    Protobuf(#[from] prost::DecodeError),
    /// A field of the stored row has an invalid value.
    #[error("field {field} has an invalid value: {value}")]
    Field {
        /// The name of the stored row's field that has an invalid value.
        field: &'static str,
        /// The invalid value found in the stored row's field.
        value: String,
    },
}

fn encode_value(message: &impl Message) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + message.encoded_len());
    bytes.push(FORMAT);
    message.encode_raw(&mut bytes);
    bytes
}

fn decode_value<M: Message + Default>(value: &[u8]) -> Result<M, RowError> {
    match value.split_first() {
        Some((&FORMAT, body)) => Ok(M::decode(body)?),
        found => Err(RowError::Format { found: found.map(|(byte, _)| *byte) }),
    }
}

fn invalid_field(field: &'static str, value: impl std::fmt::Display) -> RowError {
    RowError::Field { field, value: value.to_string() }
}

/// Decodes an optional id. 0 means `None`, because ids start at 1.
fn optional<Id: From<u32>>(raw: u32) -> Option<Id> {
    (raw != 0).then(|| Id::from(raw))
}
