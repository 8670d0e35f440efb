//! What the rows of the large tables can be looked up by, besides their keys.
//!
//! A table indexes each row under its tags, and follows every write at once, so commands can use the index too. Tags
//! are never stored. A tag that holds the checksum of a name may also find other rows; the query filters those out.

use pflex_proto::ids::{ByteCount, PgId, PoolId, SdcId, SdsId, VolumeId};

use super::model::{BarrierId, Event, PolicyId, Properties, Severity, Volume, VolumeBackups, VolumeTree};
use crate::planner::flatten;

/// A property by which a table finds rows. Rows with the same tag are in key order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Tag {
    /// A user's volume, but no snapshot, in this pool.
    VolumeIn(PoolId),
    /// A user's snapshot in this pool.
    SnapshotIn(PoolId),
    /// An internal volume in this pool.
    InternalIn(PoolId),
    /// A user's volume or snapshot of this size.
    Size(ByteCount),
    /// A volume that is assigned to this schedule.
    OnPolicy(PolicyId),
    /// An encrypted volume, by its wrapped key.
    WrappedKey(Checksum),
    /// Any snapshot of a user.
    Snapshot,
    /// A user's snapshot of this volume.
    SnapshotOf(VolumeId),
    /// A user's snapshot that this barrier took.
    TakenBy(BarrierId),
    /// A user's snapshot whose name contains `@TEXT.`, as those of the schedule TEXT do.
    NamedAfter(Checksum),
    /// A user's volume of this project.
    VolumeOf(Checksum),
    /// A user's snapshot of this project.
    ProjectSnapshot(Checksum),
    /// An internal volume, a client, a session or an audit event of this project.
    ChargedTo(Checksum),
    /// An internal snapshot or staging volume of this volume.
    InternalOf(VolumeId),
    /// A mapping to this client.
    MappedTo(SdcId),
    /// A tree that a volume move copies from.
    Moving,
    /// A tree with enough layers to be near a limit.
    Large,
    /// A tree with this many records of deletions and shrinks.
    Records(usize),
    /// The properties of a volume with pending revocations.
    Revoking,
    /// The properties of a volume with temporary mappings.
    TemporarilyMapped,
    /// An IO token for this volume.
    TokenFor(VolumeId),
    /// An audit event about this object.
    About(Checksum),
    /// An audit event that is a warning or critical.
    Warning,
    /// The audit event of a forced promotion.
    Promotion,
    /// The backup record of a volume, by the id of its newest backup.
    NewestBackup(Checksum),
    /// A chunk of this PG whose replicas differ.
    DiffersIn(PgId),
    /// A device of this server.
    DeviceOf(SdsId),
    /// A node that has a chore.
    InChore,
}

/// Stands for a name or key in a tag.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Checksum(u32);

impl Checksum {
    pub(super) fn of(bytes: impl AsRef<[u8]>) -> Self {
        Self(crc32c::crc32c(bytes.as_ref()))
    }
}

pub(super) fn of_volume(volume: &Volume) -> Vec<Tag> {
    let mut tags = Vec::from_iter(volume.policy.map(Tag::OnPolicy));
    tags.extend((!volume.wrapped_key.is_empty()).then(|| Tag::WrappedKey(Checksum::of(&volume.wrapped_key))));
    if !volume.project.is_empty() && !volume.is_internal() {
        let tag = if volume.snapshot_of.is_some() { Tag::ProjectSnapshot } else { Tag::VolumeOf };
        tags.push(tag(Checksum::of(&volume.project)));
    }
    match volume.snapshot_of {
        origin if volume.is_internal() => {
            tags.push(Tag::InternalIn(volume.pool));
            tags.extend(origin.map(Tag::InternalOf).into_iter().chain(charged_to(&volume.project)));
        }
        None => tags.extend([Tag::VolumeIn(volume.pool), Tag::Size(volume.size)]),
        Some(origin) => {
            tags.extend([Tag::SnapshotIn(volume.pool), Tag::Size(volume.size), Tag::Snapshot, Tag::SnapshotOf(origin)]);
            tags.extend(volume.created_by_barrier.map(Tag::TakenBy));
            for part in volume.name.split('@').skip(1) {
                tags.extend(part.match_indices('.').map(|(dot, _)| Tag::NamedAfter(Checksum::of(&part[..dot]))));
            }
        }
    }
    tags
}

pub(super) fn charged_to(project: &str) -> Option<Tag> {
    (!project.is_empty()).then(|| Tag::ChargedTo(Checksum::of(project)))
}

pub(super) fn of_tree(tree: &VolumeTree) -> Vec<Tag> {
    let mut tags = vec![Tag::Records(tree.layers.retired.len() + tree.layers.boundaries.len())];
    tags.extend(tree.moving.is_some().then_some(Tag::Moving));
    tags.extend(flatten::is_large(tree).then_some(Tag::Large));
    tags
}

pub(super) fn of_properties(row: &Properties) -> Vec<Tag> {
    let temporary = (!row.attributes().temporary_mappings.is_empty()).then_some(Tag::TemporarilyMapped);
    temporary.into_iter().chain((!row.revocations.is_empty()).then_some(Tag::Revoking)).collect()
}

pub(super) fn of_event(event: &Event) -> Vec<Tag> {
    let objects = event.parts.iter().map(|part| &part.object).chain([&event.object]);
    let mut tags: Vec<_> = objects.map(|object| Tag::About(Checksum::of(object))).collect();
    tags.extend((event.severity >= Severity::Warning).then_some(Tag::Warning));
    tags.extend((event.kind == "pg.promote").then_some(Tag::Promotion));
    tags.extend(charged_to(&event.project));
    tags
}

pub(super) fn of_backups(row: &VolumeBackups) -> Vec<Tag> {
    row.newest.iter().map(|newest| Tag::NewestBackup(Checksum::of(&newest.base.backup))).collect()
}
