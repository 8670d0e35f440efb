//! Making a backup.
//!
//! Reading order: `pending` (marker, checkpoint and commit), `start` (where each volume begins), `changes`, `plan`
//! with `compaction`, `volume`, `index`, `packs`.

mod changes;
mod compaction;
mod index;
mod metadata;
mod packs;
mod pending;
mod plan;
mod ranges;
mod start;
mod volume;

use std::sync::Arc;

use pflex_proto::pb;

pub(crate) use self::start::check_packs;
use self::{changes::Changes, pending::PendingBackup, volume::VolumeWriter};
use crate::{
    Error, OnProgress, Progress, Repository, Result, Source,
    format::{BLOCK_BYTES, PAGE_BYTES, names::is_valid_backup_id, records::VolumeState},
};

/// Bounds the extents that are kept between counting and reading them, over all volumes, to 24 MiB.
const MAX_CACHED_EXTENTS: usize = 1 << 20;

/// A volume to back up.
pub struct VolumeInput {
    /// The name of one of the backup's volumes.
    pub name: String,
    /// The volume's content.
    pub source: Arc<dyn Source>,
    /// What [`Source::changed`] compares with. If it is missing or damaged, the volume is backed up in full.
    pub base: Option<Base>,
}

/// A volume of a finished backup.
#[derive(Clone, Debug)]
pub struct Base {
    /// The backup's id.
    pub backup: String,
    /// The volume's name in that backup.
    pub name: String,
}

impl Repository {
    /// Makes `backup`, resumes it from its checkpoint, or returns it if it is finished. The result has the byte counts.
    ///
    /// Several workers may run the same backup at once. `job_id` is compared with [`crate::Cleanup::job_id`].
    pub async fn backup(
        &self,
        backup: &pb::Backup,
        job_id: u64,
        volumes: Vec<VolumeInput>,
        progress: OnProgress<'_>,
    ) -> Result<pb::Backup> {
        let inputs = match_inputs(backup, volumes)?;
        if let Some(finished) = self.prepare_backup(&backup.id).await? {
            return Ok(finished);
        }
        let mut pending = start::begin(self, backup, job_id, &inputs).await?;
        if let Err(error) = self.write_volumes(&mut pending, &inputs, progress).await {
            return pending.unless_finished_by_another(error).await;
        }
        let mut backup = pb::Backup { metadata: false, ..backup.clone() };
        for (volume, state) in backup.volumes.iter_mut().zip(pending.volumes()) {
            volume.data_bytes = state.data_bytes;
            volume.incremental = !state.base_backup.is_empty();
        }
        pending.commit(backup).await
    }

    /// Checks the id and the repository, and returns the backup if it is already finished.
    async fn prepare_backup(&self, id: &str) -> Result<Option<pb::Backup>> {
        if !is_valid_backup_id(id) {
            let id = id.escape_debug();
            return Err(Error::permanent(format!("backup id \"{id}\" must have 1 to 64 letters, digits, - and _")));
        }
        self.check_writable().await?;
        pending::finished(self, id).await
    }

    async fn write_volumes(
        &self,
        pending: &mut PendingBackup,
        inputs: &[VolumeInput],
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let cached_extents = MAX_CACHED_EXTENTS / inputs.len();
        let mut all_changes = Vec::new();
        for (input, state) in inputs.iter().zip(pending.volumes()) {
            all_changes.push(Changes::count(input.source.clone(), state, cached_extents).await?);
        }
        let mut later_bytes: u64 = all_changes.iter().map(|changes| changes.data_bytes).sum();
        for (index, (input, changes)) in inputs.iter().zip(all_changes).enumerate() {
            later_bytes -= changes.data_bytes;
            let VolumeState { name, size_bytes, finished, read_bytes, .. } = pending.volumes()[index].clone();
            if finished {
                continue;
            }
            let others = pending.volumes().iter().map(|state| state.read_bytes).sum::<u64>() - read_bytes;
            let report = |done: u64, total: u64| {
                let total_bytes = Some(others + total + later_bytes);
                progress(Progress { done_bytes: others + done, total_bytes, ..Progress::default() });
            };
            match VolumeWriter::run(self, pending, index, changes, &report).await {
                Err(error) if error.is_damage() => {
                    pending.check_marker().await?;
                    tracing::warn!(volume = name, %error, "the base is damaged; backing up in full");
                    let state = VolumeState { name, size_bytes, ..VolumeState::default() };
                    let changes = Changes::count(input.source.clone(), &state, cached_extents).await?;
                    pending.set_volume(index, state);
                    VolumeWriter::run(self, pending, index, changes, &report).await?;
                }
                result => result?,
            }
        }
        Ok(())
    }
}

/// Puts `inputs` into the order of the backup's volumes.
fn match_inputs(backup: &pb::Backup, mut inputs: Vec<VolumeInput>) -> Result<Vec<VolumeInput>> {
    let invalid = |cause: String| Error::permanent(format!("cannot make backup {}: {cause}", backup.id));
    if inputs.is_empty() || inputs.len() != backup.volumes.len() {
        return Err(invalid(format!("it has {} volumes and {} sources", backup.volumes.len(), inputs.len())));
    }
    let mut ordered = Vec::<VolumeInput>::new();
    for pb::BackupVolume { name, size_bytes, .. } in &backup.volumes {
        if !size_bytes.is_multiple_of(BLOCK_BYTES) || size_bytes / PAGE_BYTES >= u32::MAX.into() {
            return Err(invalid(format!("volume {name} has an unsupported size of {size_bytes} bytes")));
        }
        if ordered.iter().any(|input| input.name == *name) {
            return Err(invalid(format!("two volumes are named {name}")));
        }
        let position = inputs.iter().position(|input| input.name == *name);
        ordered.push(inputs.swap_remove(position.ok_or_else(|| invalid(format!("volume {name} has no source")))?));
    }
    Ok(ordered)
}
