//! Labels and the access limit: what is kept about an object for its users, and is not part of the cluster map.

use std::collections::BTreeMap;

use pflex_proto::pb::EntityKind;

/// An object of any kind.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Entity {
    /// The object's kind.
    pub kind: EntityKind,
    /// The object's id within its kind.
    pub id: u64,
}

/// The properties of one object. An object with no label and no access limit has no row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Properties {
    /// The object that these labels and this access limit belong to.
    pub of: Entity,
    /// User-defined labels. Values are never empty.
    pub labels: BTreeMap<String, String>,
    /// The volume can be mapped read-only and in no other way.
    pub read_only: bool,
}
