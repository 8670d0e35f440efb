//! Which internal volumes are in use by transfers: derived from the tables, never stored.
//!
//! Every volume that was ever backed up keeps an internal snapshot as the base of its next backup. Such a *resting*
//! base needs no attention, so no command and no list has to visit it.

use std::collections::BTreeSet;

use pflex_base::cow_map::CowSet;
use pflex_proto::{
    ids::{SdcId, VolumeId},
    internal_volume,
};

use super::{
    State,
    model::{BackupJob, JobId, Volume, VolumeBackups},
};

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct TransferIndex {
    /// The internal volumes other than resting bases.
    active: CowSet<VolumeId>,
    /// The mappings of internal volumes.
    mappings: CowSet<(SdcId, VolumeId)>,
}

impl TransferIndex {
    pub(super) fn build(state: &State) -> Self {
        let internal = || state.volumes.values().filter(|volume| volume.is_internal());
        Self {
            active: internal().filter(|volume| !state.is_resting_base(volume)).map(|volume| volume.id).collect(),
            mappings: internal().flat_map(|it| state.mappings_of(it.id)).map(|it| (it.sdc, it.volume)).collect(),
        }
    }

    /// Counts the internal volumes that are mapped to a worker.
    pub(super) fn mapped_to(&self, sdc: SdcId) -> usize {
        self.mappings.range((sdc, VolumeId(0))..=(sdc, VolumeId(u64::MAX))).len()
    }
}

impl State {
    /// Updates the index from the current command's changes so far.
    pub(super) fn refresh_transfers(&mut self) {
        let mut index = std::mem::take(&mut self.names.transfers);
        let records = self.backups.volumes().changes().flat_map(|(_, before, now)| [before, now]).flatten();
        let mut changed: BTreeSet<VolumeId> = records.filter_map(base_of).collect();
        for id in self.volumes.touched() {
            changed.extend(self.backups().backups_of_volume(id).filter_map(base_of).chain([id]));
        }
        for (volume, sdc) in self.mappings.touched() {
            index.mappings.remove(&(sdc, volume));
            changed.insert(volume);
        }
        for id in changed {
            let internal = self.volumes.get(id).filter(|volume| volume.is_internal());
            index.active.set(id, internal.is_some_and(|volume| !self.is_resting_base(volume)));
            self.mappings_of(id).for_each(|mapping| index.mappings.set((mapping.sdc, id), internal.is_some()));
        }
        self.names.transfers = index;
    }

    /// Returns the internal volumes that may have to be mapped, unmapped or deleted, by suffix and id.
    pub(super) fn internal_volumes_in_play(&self) -> BTreeSet<(String, VolumeId)> {
        let mut ids: Vec<VolumeId> = self.names.transfers.active.iter().copied().collect();
        for job in self.backups().all_backup_jobs().filter(|job| job.worker.is_some()) {
            ids.extend(job.volumes.iter().flat_map(|volume| &volume.base).map(|base| base.snapshot));
            ids.extend(self.volumes().internal_volumes_with(&base_suffix(job.id)).map(|volume| volume.id));
        }
        let entry = |id| Some((internal_volume::split(&self.volumes.get(id)?.name)?.1.to_owned(), id));
        ids.into_iter().filter_map(entry).collect()
    }

    fn is_resting_base(&self, volume: &Volume) -> bool {
        let is_of_backup =
            |(_, suffix): (_, &str)| BackupJob::id_in(suffix).is_some_and(|id| base_suffix(id) == suffix);
        let origin = volume.snapshot_of.and_then(|id| self.volumes.get(id)).filter(|origin| !origin.is_internal());
        origin.is_some_and(|origin| {
            self.backups().backups_of_volume(origin.id).any(|row| base_of(row) == Some(volume.id))
        }) && internal_volume::split(&volume.name).is_some_and(is_of_backup)
            && self.mappings_of(volume.id).next().is_none()
    }
}

fn base_of(row: &VolumeBackups) -> Option<VolumeId> {
    Some(row.newest.as_ref()?.base.snapshot)
}

fn base_suffix(job: JobId) -> String {
    format!("backup-{}", job.0)
}
