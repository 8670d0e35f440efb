//! PowerFlex object ids: 16 hexadecimal digits, of which two encode the kind and fourteen the object's number in the
//! cluster.
//!
//! Clients store ids, so the code of a kind must never change. The System's id is an exception: it is a prefix of the
//! cluster id.

use std::fmt;

use pflex_common::registration::quoted;
use pflex_proto::{
    id_in_place_of_name,
    pb::EntityKind,
    powerflex_ids::{self, NUMBER_BITS},
};
use serde::{Serialize, Serializer};

use super::{Error, Result, error::Code};

/// A type of PowerFlex object, spelled as in URL paths.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub(super) enum Kind {
    System = 0xf0,
    ProtectionDomain = 0xf1,
    StoragePool = 0xf2,
    FaultSet = 0xf3,
    Sds = 0xf4,
    Device = 0xf5,
    Sdc = 0xf6,
    Volume = powerflex_ids::VOLUME_KIND,
    VTree = 0xf8,
    SnapshotPolicy = 0xf9,
    SnapshotGroup = 0xfa,
    Mdm = 0xfb,
    Sdt = 0xfc,
}

impl Kind {
    /// The PowerFlex object kinds whose instances can be listed under `/api`.
    const LISTED: [Self; 11] = [
        Self::System,
        Self::ProtectionDomain,
        Self::StoragePool,
        Self::FaultSet,
        Self::Sds,
        Self::Device,
        Self::Sdc,
        Self::Volume,
        Self::VTree,
        Self::SnapshotPolicy,
        Self::Sdt,
    ];

    /// Parses a PowerFlex object type from a URL path, including the short forms that OpenStack uses.
    pub(super) fn from_path_segment(word: &str) -> Option<Self> {
        match word {
            "Domain" => Some(Self::ProtectionDomain),
            "Pool" => Some(Self::StoragePool),
            "Client" | "Host" => Some(Self::Sdc),
            _ => Self::LISTED.into_iter().find(|kind| kind.to_string() == word),
        }
    }

    pub(super) fn id(self, number: impl Into<u64>) -> Id {
        Id { kind: self, number: number.into() }
    }

    /// Converts an MDM object number to a PowerFlex id; `None` for 0, which means no object.
    pub(super) fn id_unless_zero(self, number: impl Into<u64>) -> Option<Id> {
        Some(self.id(number)).filter(|id| id.number != 0)
    }

    /// Parses a client-supplied PowerFlex id, which must belong to an object of this kind.
    pub(super) fn parse(self, text: &str) -> Result<Id> {
        let raw = u64::from_str_radix(text, 16).ok().filter(|_| !text.starts_with('+'));
        let raw = raw.ok_or_else(|| {
            Error::malformed(format!("The id {} must be a hexadecimal number", quoted(text)))
                .with_code(Code::IllegalSyntax)
        })?;
        let tag = raw >> NUMBER_BITS;
        let number = raw & ((1 << NUMBER_BITS) - 1);
        if self == Self::System {
            return Ok(self.id(raw));
        }
        if tag == self as u64 && number != 0 {
            return Ok(self.id(number));
        }
        match Self::LISTED.into_iter().find(|other| *other != self && *other as u64 == tag) {
            Some(other) => Err(Error::refused(format!("{text} is the id of a {other}, not of a {self}"))),
            None => Err(Error::not_found(self)),
        }
    }

    /// Returns the MDM's entity kind for this PowerFlex kind, which requests for an object's labels need.
    pub(super) const fn entity(self) -> EntityKind {
        match self {
            Self::ProtectionDomain => EntityKind::Domain,
            Self::StoragePool => EntityKind::Pool,
            Self::FaultSet => EntityKind::FaultSet,
            Self::Sds => EntityKind::Sds,
            Self::Device => EntityKind::Device,
            Self::Sdc | Self::Sdt => EntityKind::Sdc,
            Self::Volume => EntityKind::Volume,
            Self::SnapshotPolicy => EntityKind::Schedule,
            Self::System | Self::VTree | Self::SnapshotGroup | Self::Mdm => EntityKind::Unspecified,
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The PowerFlex id of one object.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Id {
    pub(super) kind: Kind,
    pub(super) number: u64,
}

impl Id {
    /// Formats the PowerFlex id as an object reference for MDM requests.
    pub(super) fn reference(self) -> String {
        id_in_place_of_name::by_id(self.number)
    }

    pub(super) fn has_number(self, number: impl Into<u64>) -> bool {
        self.number == number.into()
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tag = if self.kind == Kind::System { 0 } else { self.kind as u8 };
        write!(f, "{:016x}", powerflex_ids::object(tag, self.number))
    }
}

impl Serialize for Id {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_read_only_as_its_own_kind() {
        let id = Kind::Volume.id(0x100_0000_002a_u64);
        assert_eq!(id.to_string(), "f70001000000002a");
        assert_eq!(Kind::Volume.parse("F70001000000002A").unwrap(), id);
        for wrong in ["f20001000000002a", "2a", "", "+f70001000000002a", "f70001000000002a0", "f700000000000000"] {
            assert!(Kind::Volume.parse(wrong).is_err(), "{wrong}");
        }
    }
}
