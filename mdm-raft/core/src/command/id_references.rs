//! The fields of commands in which `id:N` may stand for a name.
//!
//! An older build would treat `id:N` as an unknown name. So a command that uses it has at least the version
//! [`PROPERTIES_VERSION`], and ids are resolved only in such commands.

use pflex_proto::{id_in_place_of_name, pb::EntityKind};

use super::Body;

/// The command version that brought ids in place of names, labels, access limits and mappings with conditions.
pub const PROPERTIES_VERSION: u32 = 8;

/// Lists the fields of a Raft command that name an object, by shared or mutable borrow.
macro_rules! references {
    ($body:expr, $($borrow:tt)+) => {{
        use EntityKind::{Domain, FaultSet, Pool, Schedule, Sdc, Volume};
        // The command's `Object` enum uses the same numbers as `EntityKind`.
        let kind = |raw: i32| EntityKind::try_from(raw).unwrap_or_default();
        match $body {
            Body::CreatePool(it) => vec![(Domain, $($borrow)+ it.domain)],
            Body::CreateFaultSet(it) => vec![(Domain, $($borrow)+ it.domain)],
            Body::CreateSds(it) => vec![(Domain, $($borrow)+ it.domain), (FaultSet, $($borrow)+ it.fault_set)],
            Body::CreateVolume(it) => vec![(Pool, $($borrow)+ it.pool)],
            Body::AssignDevice(it) => vec![(Pool, $($borrow)+ it.pool)],
            Body::SetRebuildPolicy(it) => vec![(Pool, $($borrow)+ it.pool)],
            Body::Delete(it) => vec![(kind(it.kind), $($borrow)+ it.name)],
            Body::Rename(it) => vec![(kind(it.kind), $($borrow)+ it.name)],
            Body::SetAttributes(it) => vec![(kind(it.kind), $($borrow)+ it.name)],
            Body::SetLabels(it) => vec![(kind(it.kind), $($borrow)+ it.name)],
            Body::ApproveSdc(it) => vec![(Sdc, $($borrow)+ it.name)],
            Body::ResizeVolume(it) => vec![(Volume, $($borrow)+ it.name)],
            Body::SetAccessLimit(it) => vec![(Volume, $($borrow)+ it.volume)],
            Body::MapVolume(it) => vec![(Volume, $($borrow)+ it.volume), (Sdc, $($borrow)+ it.sdc)],
            Body::MapVolumeIf(it) => vec![(Volume, $($borrow)+ it.volume), (Sdc, $($borrow)+ it.sdc)],
            Body::LimitMapping(it) => vec![(Volume, $($borrow)+ it.volume), (Sdc, $($borrow)+ it.sdc)],
            Body::UnmapVolume(it) => vec![(Volume, $($borrow)+ it.volume), (Sdc, $($borrow)+ it.sdc)],
            Body::SetCopies(it) => vec![(Pool, $($borrow)+ it.pool)],
            Body::SetMinInSync(it) => vec![(Pool, $($borrow)+ it.pool)],
            Body::SetCompression(it) => vec![(Pool, $($borrow)+ it.pool)],
            Body::SetPoolThresholds(it) => vec![(Pool, $($borrow)+ it.pool)],
            Body::BeginCut(it) => {
                let volumes = ($($borrow)+ it.targets).into_iter().map(|target| $($borrow)+ target.volume);
                let snapshot = ($($borrow)+ it.options).into_iter().map(|options| $($borrow)+ options.snapshot);
                volumes.chain(snapshot).map(|name| (Volume, name)).collect()
            }
            Body::DeleteSnapshots(it) => ($($borrow)+ it.snapshots).into_iter().map(|name| (Volume, name)).collect(),
            Body::BeginMove(it) => vec![(Volume, $($borrow)+ it.volume), (Pool, $($borrow)+ it.pool)],
            Body::AbandonMove(it) => vec![(Volume, $($borrow)+ it.volume)],
            Body::KeepReplicas(it) => vec![(Volume, $($borrow)+ it.volume), (EntityKind::Sds, $($borrow)+ it.sds)],
            Body::UndeleteVolume(it) => vec![(Volume, $($borrow)+ it.snapshot)],
            Body::ThawSnapshot(it) => vec![(Volume, $($borrow)+ it.snapshot)],
            Body::ProtectSnapshot(it) => vec![(Volume, $($borrow)+ it.snapshot)],
            Body::SetPolicy(it) => vec![(Schedule, $($borrow)+ it.name)],
            Body::ChangePolicy(it) => vec![(Schedule, $($borrow)+ it.name)],
            Body::DeletePolicy(it) => vec![(Schedule, $($borrow)+ it.name)],
            Body::FollowPolicy(it) => vec![(Volume, $($borrow)+ it.volume), (Schedule, $($borrow)+ it.policy)],
            _by_name_only => Vec::new(),
        }
    }};
}

impl Body {
    /// Returns whether this Raft command refers to any object by id instead of by name.
    pub fn refers_by_id(&self) -> bool {
        references!(self, &).iter().any(|(_, name)| id_in_place_of_name::id_of(name).is_some())
    }

    /// Returns the names or ids of the volumes that this Raft command refers to.
    pub fn volume_references(&self) -> Vec<&String> {
        references!(self, &).into_iter().filter(|(kind, _)| *kind == EntityKind::Volume).map(|(_, name)| name).collect()
    }

    /// Returns the objects that the command names in the fields of this table.
    pub fn references(&self) -> Vec<(EntityKind, &String)> {
        references!(self, &)
    }

    /// Returns the command with each object name or `id:N` reference replaced by the result of `resolve`.
    #[must_use]
    pub fn resolved(mut self, resolve: impl Fn(EntityKind, &str) -> String) -> Self {
        for (kind, name) in references!(&mut self, &mut) {
            *name = resolve(kind, name);
        }
        self
    }
}
