//! Cluster map updates that an apply produces for watchers. Updates contain whole objects, never single fields.

use std::collections::BTreeSet;

use pflex_proto::ids::{DeviceId, DomainId, PoolId, Revision, SdcId, SdsId, VolumeId, VtreeId};

use super::{
    State,
    model::{Device, Domain, Mapping, OpenBarrier, Pg, Pool, Project, Sdc, Sds, Volume, VolumeTree},
    rows::config::ConfigRow,
};

/// One change of the cluster map, as sent to watchers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MapEvent {
    /// The revision of the cluster map change. A watcher applies all changes of one revision together.
    pub revision: Revision,
    /// The object of the cluster map that changed or was removed.
    pub change: MapChange,
}

/// The new value of an object in the cluster map, or its removal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MapChange {
    /// A protection domain was added to the cluster map or changed.
    Domain(Domain),
    /// A pool was added to the cluster map or changed.
    Pool(Pool),
    /// A server (SDS) was added to the cluster map or changed.
    Sds(Sds),
    /// A device was added to the cluster map or changed.
    Device(Device),
    /// A placement group was added to the cluster map, or its configuration changed.
    Pg(Pg),
    /// A client (SDC) was added to the cluster map or changed.
    Sdc(Sdc),
    /// A volume tree (a volume with its snapshots and clones) was added to the cluster map or changed.
    Tree(VolumeTree),
    /// A new or changed volume in the cluster map, with all its mappings and its open snapshot barrier.
    Volume(Volume, Vec<Mapping>, Option<OpenBarrier>),
    /// A project was added, changed or removed. These are all that exist now.
    Projects(Vec<Project>),
    /// An object was removed from the cluster map. Removing a pool also removes its placement groups.
    Removed(ObjectRef),
    /// The recovery after a restore from backup has ended (safety rule S19).
    RecoveryEnded,
    /// Content checks have begun.
    ContentChecksBegan,
    /// After a restore, a server's stored cluster map was adopted. That changes which volume ids count as deleted,
    /// which only a full map can convey (safety rule S19).
    CatalogAdopted,
}

/// Identifies an object that was removed from the cluster map.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the kinds of objects")]
pub enum ObjectRef {
    Domain(DomainId),
    Pool(PoolId),
    Sds(SdsId),
    Device(DeviceId),
    Sdc(SdcId),
    Tree(VtreeId),
    Volume(VolumeId),
}

impl State {
    /// Returns the map changes of the current command, ordered so that no object is referenced before it exists.
    pub(super) fn map_changes(&self) -> Vec<MapChange> {
        let mut changes = Vec::new();
        let mut removed = Vec::new();
        /// One event for each changed row of a table whose rows are map objects.
        macro_rules! table {
            ($changes:expr, $kind:ident) => {
                for (id, _, now) in $changes {
                    match now {
                        Some(row) => changes.push(MapChange::$kind(row.clone())),
                        None => removed.push(MapChange::Removed(ObjectRef::$kind(id))),
                    }
                }
            };
        }
        table!(self.domains.changes(), Domain);
        table!(self.pools.changes(), Pool);
        table!(self.sds.changes(), Sds);
        // Each minute's sample has the journal position of every busy device, which is not in the map. A leader of
        // release 0.6.0 expects its servers to confirm that revision too.
        let devices = self.devices.changes().filter(|(_, before, now)| {
            let is_same = |(before, now): (&Device, &Device)| {
                *before == Device { journal_groups: before.journal_groups, ..now.clone() }
            };
            !(before.zip(*now).is_some_and(is_same) && self.has_content_checks())
        });
        table!(devices, Device);
        table!(self.sdcs.changes(), Sdc);
        table!(self.trees.changes(), Tree);
        if self.projects.changes().next().is_some() {
            changes.push(MapChange::Projects(self.projects.values().cloned().collect()));
        }
        // Skip placement groups whose configuration was only activated (safety rule S11): clients do not need that, and
        // the primary learns it from the answer to its request.
        let pgs = self.pgs.changes().filter(|(_, before, now)| {
            before
                .zip(*now)
                .is_none_or(|(before, now)| before.config.epoch != now.config.epoch || before.forced != now.forced)
        });
        changes.extend(pgs.filter_map(|(_, _, now)| now.cloned().map(MapChange::Pg)));
        // A volume's update includes its mappings and the state of its snapshot barrier.
        let barriers = self.barriers.changes().filter_map(|(.., now)| now).flat_map(|barrier| &barrier.volumes);
        let volumes: BTreeSet<VolumeId> = self
            .volumes
            .changes()
            .filter(|(_, before, now)| before.zip(*now).is_none_or(|(before, now)| !before.differs_in_data_only(now)))
            .map(|(id, ..)| id)
            .chain(self.mappings.changes().map(|((volume, _), ..)| volume))
            .chain(barriers.map(|one| one.volume))
            .collect();
        for id in volumes {
            match self.volumes.get(id) {
                Some(volume) => {
                    let mappings = self.mappings_of(id).cloned().collect();
                    changes.push(MapChange::Volume(volume.clone(), mappings, self.snapshots().open_barrier_of(volume)));
                }
                None => removed.push(MapChange::Removed(ObjectRef::Volume(id))),
            }
        }
        changes.extend(removed);
        let recovering = |row: &ConfigRow| matches!(row, ConfigRow::Cluster(cluster) if cluster.recovering);
        if self.config.changes().any(|(_, before, _)| before.is_some_and(recovering)) && !self.is_recovering() {
            changes.push(MapChange::RecoveryEnded);
        }
        let lacks_checks = |row: &ConfigRow| matches!(row, ConfigRow::Cluster(cluster) if !cluster.content_checks);
        if self.config.changes().any(|(_, before, _)| before.is_some_and(lacks_checks)) && self.has_content_checks() {
            changes.push(MapChange::ContentChecksBegan);
        }
        if self.has_adopted_catalog() {
            changes.push(MapChange::CatalogAdopted);
        }
        changes
    }

    /// Returns whether the current command adopted a server's catalog (its stored cluster map) after a restore.
    pub(super) fn has_adopted_catalog(&self) -> bool {
        self.config.changes().any(|(_, before, now)| match (before, now) {
            (Some(ConfigRow::Cluster(before)), Some(ConfigRow::Cluster(now))) => {
                before.revision_of_backup != now.revision_of_backup
            }
            _ => false,
        })
    }
}
