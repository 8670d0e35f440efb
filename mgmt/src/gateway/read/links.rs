//! How objects are related. goscaleio follows `links` instead of building paths, so links and relationships come from one table.

use serde_json::{Value, json};

use super::text;
use crate::gateway::id::Kind::{
    self, Device, FaultSet, ProtectionDomain, Sdc, Sds, SnapshotPolicy, StoragePool, System, VTree, Volume,
};

/// Which objects belong to the owner of a relationship.
#[derive(Clone, Copy)]
pub(super) enum Tie {
    All,
    /// Objects that have the owner's id in this field.
    Field(&'static str),
    /// The volumes mapped to the owner, an SDC.
    Mapping,
    /// The servers with a device in the owner, a pool.
    Device,
}

/// Owner kind, relationship name, member kind, and how members are selected.
const RELATIONSHIPS: &[(Kind, &str, Kind, Tie)] = &[
    (System, "ProtectionDomain", ProtectionDomain, Tie::All),
    (System, "Sdc", Sdc, Tie::All),
    (System, "SnapshotPolicy", SnapshotPolicy, Tie::All),
    (ProtectionDomain, "StoragePool", StoragePool, Tie::Field("protectionDomainId")),
    (ProtectionDomain, "Sds", Sds, Tie::Field("protectionDomainId")),
    (ProtectionDomain, "FaultSet", FaultSet, Tie::Field("protectionDomainId")),
    (StoragePool, "Volume", Volume, Tie::Field("storagePoolId")),
    (StoragePool, "VTree", VTree, Tie::Field("storagePoolId")),
    (StoragePool, "Device", Device, Tie::Field("storagePoolId")),
    (StoragePool, "SpSds", Sds, Tie::Device),
    (FaultSet, "Sds", Sds, Tie::Field("faultSetId")),
    (Sds, "Device", Device, Tie::Field("sdsId")),
    (Sdc, "Volume", Volume, Tie::Mapping),
    (VTree, "Volume", Volume, Tie::Field("vtreeId")),
    (SnapshotPolicy, "SourceVolume", Volume, Tie::Field("snplIdOfSourceVolume")),
    (SnapshotPolicy, "AutoSnapshotVolume", Volume, Tie::Field("snplIdOfAutoSnapshot")),
];

const PARENTS: &[(&str, Kind)] = &[
    ("systemId", System),
    ("protectionDomainId", ProtectionDomain),
    ("storagePoolId", StoragePool),
    ("faultSetId", FaultSet),
    ("sdsId", Sds),
    ("vtreeId", VTree),
    ("ancestorVolumeId", Volume),
];

pub(super) fn relationship(owner: Kind, name: &str) -> Option<(Kind, Tie)> {
    RELATIONSHIPS.iter().find(|row| (row.0, row.1) == (owner, name)).map(|&(.., kind, tie)| (kind, tie))
}

/// Adds `links` to an object.
pub(super) fn linked(kind: Kind, mut object: Value) -> Value {
    let own = format!("/api/instances/{kind}::{}", text(&object["id"]));
    let mut links = vec![("self".to_owned(), own.clone())];
    for name in RELATIONSHIPS.iter().filter(|row| row.0 == kind).map(|row| row.1).chain(["Statistics"]) {
        links.push((format!("/api/{kind}/relationship/{name}"), format!("{own}/relationships/{name}")));
    }
    for (field, parent) in PARENTS {
        if let Some(id) = object[field].as_str() {
            links.push((format!("/api/parent/relationship/{field}"), format!("/api/instances/{parent}::{id}")));
        }
    }
    object["links"] = links.into_iter().map(|(rel, href)| json!({ "rel": rel, "href": href })).collect();
    object
}
