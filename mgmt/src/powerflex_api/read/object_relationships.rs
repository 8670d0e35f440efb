//! Relationships between PowerFlex objects. Dell's Go client goscaleio follows an object's `links` instead of building
//! paths, so links and relationships come from one table.

use serde_json::{Value, json};

use super::text;
use crate::powerflex_api::object_id::Kind::{
    self, Device, FaultSet, ProtectionDomain, Sdc, Sds, Sdt, SnapshotPolicy, StoragePool, System, VTree, Volume,
};

/// How the members of a PowerFlex relationship, such as a pool's volumes, are selected for its owner.
#[derive(Clone, Copy)]
pub(super) enum Membership {
    All,
    /// A PowerFlex relationship that lists the objects whose JSON field of this name holds the parent's id.
    Field(&'static str),
    /// A PowerFlex relationship that lists the volumes mapped to a client (SDC).
    Mapping,
    /// A PowerFlex relationship that lists the servers with a device in a pool.
    Device,
}

/// The relationships between PowerFlex objects: owner kind, relationship name, member kind, and how members are
/// selected.
const RELATIONSHIPS: &[(Kind, &str, Kind, Membership)] = &[
    (System, "ProtectionDomain", ProtectionDomain, Membership::All),
    (System, "Sdc", Sdc, Membership::All),
    (System, "Sdt", Sdt, Membership::All),
    (ProtectionDomain, "Sdt", Sdt, Membership::All),
    (System, "SnapshotPolicy", SnapshotPolicy, Membership::All),
    (ProtectionDomain, "StoragePool", StoragePool, Membership::Field("protectionDomainId")),
    (ProtectionDomain, "Sds", Sds, Membership::Field("protectionDomainId")),
    (ProtectionDomain, "FaultSet", FaultSet, Membership::Field("protectionDomainId")),
    (StoragePool, "Volume", Volume, Membership::Field("storagePoolId")),
    (StoragePool, "VTree", VTree, Membership::Field("storagePoolId")),
    (StoragePool, "Device", Device, Membership::Field("storagePoolId")),
    (StoragePool, "SpSds", Sds, Membership::Device),
    (FaultSet, "Sds", Sds, Membership::Field("faultSetId")),
    (Sds, "Device", Device, Membership::Field("sdsId")),
    (Sdc, "Volume", Volume, Membership::Mapping),
    (VTree, "Volume", Volume, Membership::Field("vtreeId")),
    (SnapshotPolicy, "SourceVolume", Volume, Membership::Field("snplIdOfSourceVolume")),
    (SnapshotPolicy, "AutoSnapshotVolume", Volume, Membership::Field("snplIdOfAutoSnapshot")),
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

pub(super) fn relationship(owner: Kind, name: &str) -> Option<(Kind, Membership)> {
    RELATIONSHIPS.iter().find(|row| (row.0, row.1) == (owner, name)).map(|&(.., kind, tie)| (kind, tie))
}

/// Adds the `links` field, with the URLs of the object and its related objects, to a PowerFlex object.
pub(super) fn with_links(kind: Kind, mut object: Value) -> Value {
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
