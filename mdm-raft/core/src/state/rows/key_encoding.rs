//! Row keys of the state database: fixed-width big-endian integers, one after the other.

use pflex_proto::ids::{
    ClientId, ClientSequence, DeviceId, DomainId, FaultSetId, KeyId, PgId, PgIndex, PoolId, Revision, SdcId, SdsId,
    TokenId, VolumeId, VtreeId,
};

use super::RowError;
use crate::state::model::{BarrierId, CaGeneration, CredentialId, JobId, JoinTokenId, PolicyId, TargetId, UserId};

/// The parts of `Row` that concern its key: the table, the key's type, and where a row has its key. A type that shares
/// its table is written as `Table as KIND`; its keys then begin with the byte `KIND`.
macro_rules! keyed {
    ($table:ident $(as $kind:ident)?, $key:ty, |$row:ident| $key_of_row:expr) => {
        const TABLE: $crate::state::Table = $crate::state::Table::$table;
        type Key = $key;

        $(fn is_key(key: &[u8]) -> bool {
            key.first() == Some(&$kind)
        })?

        fn key(&self) -> $key {
            let $row = self;
            $key_of_row
        }

        fn encode_key(key: $key) -> Vec<u8> {
            $(let key = ($kind, key);)?
            $crate::state::rows::key_encoding::key_bytes(key)
        }
    };
}
pub(super) use keyed;

/// A row key, or a part of one. An id is stored as its integer, and a pair as one part after the other.
pub(super) trait KeyPart: Sized {
    fn write(self, key: &mut Vec<u8>);
    fn read(reader: &mut KeyReader<'_>) -> Result<Self, RowError>;
}

/// A stored row key, and the part of it that is not parsed yet.
pub(super) struct KeyReader<'a> {
    key: &'a [u8],
    rest: &'a [u8],
}

pub(super) fn key_bytes(key: impl KeyPart) -> Vec<u8> {
    let mut bytes = Vec::new();
    key.write(&mut bytes);
    bytes
}

/// Parses a stored row key and checks that it has no trailing bytes.
pub(super) fn parse_key<K: KeyPart>(key: &[u8]) -> Result<K, RowError> {
    let mut reader = KeyReader { key, rest: key };
    let parsed = K::read(&mut reader)?;
    if reader.rest.is_empty() { Ok(parsed) } else { Err(invalid_key(key)) }
}

/// Parses a stored row key that begins with the byte `kind`.
pub(super) fn parse_key_after<K: KeyPart>(kind: u8, key: &[u8]) -> Result<K, RowError> {
    let (found, parsed) = parse_key::<(u8, K)>(key)?;
    if found == kind { Ok(parsed) } else { Err(invalid_key(key)) }
}

pub(super) fn invalid_key(key: &[u8]) -> RowError {
    RowError::Key { key: key.to_vec() }
}

macro_rules! integer_parts {
    ($($integer:ty),*) => {$(
        impl KeyPart for $integer {
            fn write(self, key: &mut Vec<u8>) {
                key.extend(self.to_be_bytes());
            }

            fn read(reader: &mut KeyReader<'_>) -> Result<Self, RowError> {
                let (part, rest) = reader.rest.split_first_chunk().ok_or_else(|| invalid_key(reader.key))?;
                reader.rest = rest;
                Ok(Self::from_be_bytes(*part))
            }
        }
    )*};
}

macro_rules! id_parts {
    ($($id:ident),*) => {$(
        impl KeyPart for $id {
            fn write(self, key: &mut Vec<u8>) {
                self.0.write(key);
            }

            fn read(reader: &mut KeyReader<'_>) -> Result<Self, RowError> {
                Ok(Self(KeyPart::read(reader)?))
            }
        }
    )*};
}

integer_parts!(u8, u32, u64, u128);
id_parts!(CaGeneration, DeviceId, DomainId, FaultSetId, KeyId, PgIndex, PoolId, SdcId, SdsId);
id_parts!(BarrierId, ClientId, ClientSequence, CredentialId, JobId, JoinTokenId, PolicyId, Revision, TargetId);
id_parts!(TokenId, UserId, VolumeId, VtreeId);

impl<A: KeyPart, B: KeyPart> KeyPart for (A, B) {
    fn write(self, key: &mut Vec<u8>) {
        self.0.write(key);
        self.1.write(key);
    }

    fn read(reader: &mut KeyReader<'_>) -> Result<Self, RowError> {
        Ok((A::read(reader)?, B::read(reader)?))
    }
}

impl KeyPart for PgId {
    fn write(self, key: &mut Vec<u8>) {
        (self.pool, self.index).write(key);
    }

    fn read(reader: &mut KeyReader<'_>) -> Result<Self, RowError> {
        Ok(Self { pool: PoolId::read(reader)?, index: PgIndex::read(reader)? })
    }
}
