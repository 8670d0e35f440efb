//! Labels and the access limit: what is kept about an object for its users, and is not part of the cluster map.

use std::collections::BTreeMap;

use pflex_proto::pb::EntityKind;

/// Identifies a cluster object of any kind, such as a volume or a pool.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Entity {
    /// The kind of cluster object, such as volume or pool.
    pub kind: EntityKind,
    /// The id of the cluster object (such as a volume or a pool) within its kind.
    pub id: u64,
}

/// The labels and access limit of one cluster object. An object with neither has no row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Properties {
    /// The object that these labels and this access limit belong to.
    pub of: Entity,
    /// The user-defined labels of a cluster object, such as a volume. Values are never empty.
    pub labels: BTreeMap<String, String>,
    /// The volume can be mapped read-only and in no other way.
    pub read_only: bool,
}
