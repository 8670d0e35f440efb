//! Lookups by name and by device uuid: derived from the tables, never stored.

use pflex_base::cow_map::{CowMap, CowSet};
use pflex_proto::{
    ids::{DeviceId, DeviceUuid, DomainId, FaultSetId, PoolId, SdcId, SdsId, VolumeId, VtreeId},
    internal_volume,
};

use super::{State, model::Volume, transfer_index::TransferIndex};

/// Indexes from name to id. Names are unique per kind in the whole cluster.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct NameIndex {
    pub(super) domains: CowMap<String, DomainId>,
    pub(super) pools: CowMap<String, PoolId>,
    pub(super) fault_sets: CowMap<String, FaultSetId>,
    pub(super) sds: CowMap<String, SdsId>,
    pub(super) sdcs: CowMap<String, SdcId>,
    /// Without the internal volumes, so that no command can name one.
    pub(super) volumes: CowMap<String, VolumeId>,
    /// The internal volumes, by the suffix of their name.
    pub(super) internal: CowSet<(String, VolumeId)>,
    pub(super) devices: CowMap<DeviceUuid, DeviceId>,
    /// The volumes of each volume tree, except the one that shares the tree's id. Most trees have no others.
    pub(super) trees: CowSet<(VtreeId, VolumeId)>,
    pub(super) transfers: TransferIndex,
}

impl NameIndex {
    /// Builds the name-to-id indexes from the full tables of the MDM state.
    pub(super) fn build(state: &State) -> Self {
        Self {
            domains: state.domains.values().map(|row| (row.name.clone(), row.id)).collect(),
            pools: state.pools.values().map(|row| (row.name.clone(), row.id)).collect(),
            fault_sets: state.fault_sets.values().map(|row| (row.name.clone(), row.id)).collect(),
            sds: state.sds.values().map(|row| (row.name.clone(), row.id)).collect(),
            sdcs: state.sdcs.values().map(|row| (row.name.clone(), row.id)).collect(),
            volumes: state.user_volumes().map(|row| (row.name.clone(), row.id)).collect(),
            internal: state.volumes.values().filter_map(by_suffix).collect(),
            devices: state.devices.values().map(|row| (row.uuid, row.id)).collect(),
            trees: state.volumes.values().filter_map(in_tree).collect(),
            transfers: TransferIndex::build(state),
        }
    }

    /// Returns the full names and ids of all snapshots named `VOLUME@...`, including snapshots of snapshots.
    pub(super) fn snapshots_under(&self, volume: &str) -> impl Iterator<Item = (&String, &VolumeId)> {
        let prefix = format!("{volume}@");
        self.volumes.range(prefix.clone()..).take_while(move |(name, _)| name.starts_with(&prefix))
    }
}

impl State {
    /// Updates the indexes from the current command's changes. A command never looks up a name that it has just
    /// created.
    pub(super) fn refresh_names(&mut self) {
        /// Updates a name-to-id index: removes the changed rows' old names, then inserts their new names.
        macro_rules! follow {
            ($($table:ident by $field:ident),*) => {$(
                for (_, before, _) in self.$table.changes() {
                    if let Some(row) = before {
                        self.names.$table.remove(&row.$field);
                    }
                }
                for (id, _, now) in self.$table.changes() {
                    if let Some(row) = now {
                        self.names.$table.insert(row.$field.clone(), id);
                    }
                }
            )*};
        }
        follow!(domains by name, pools by name, fault_sets by name, sds by name, sdcs by name, volumes by name);
        follow!(devices by uuid);
        for (_, before, now) in self.volumes.changes() {
            if let Some(before) = before.and_then(in_tree) {
                self.names.trees.remove(&before);
            }
            self.names.trees.extend(now.and_then(in_tree));
            if let Some(before) = before.and_then(by_suffix) {
                self.names.internal.remove(&before);
            }
            if let Some(now) = now.filter(|now| now.is_internal()) {
                self.names.volumes.remove(&now.name);
                self.names.internal.extend(by_suffix(now));
            }
        }
    }
}

fn by_suffix(volume: &Volume) -> Option<(String, VolumeId)> {
    internal_volume::split(&volume.name).map(|(_, suffix)| (suffix.to_owned(), volume.id))
}

fn in_tree(volume: &Volume) -> Option<(VtreeId, VolumeId)> {
    (volume.vtree.get() != volume.id.get()).then_some((volume.vtree, volume.id))
}
