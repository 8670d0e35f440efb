//! Restores of a backup into existing volumes.
//!
//! The worker writes an empty layer in each volume's tree, and one command puts all volumes on those layers. They
//! cannot be mapped meanwhile, so neither this nor the safety snapshots need a barrier.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::{ids::ByteCount, internal_volume};

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, created, snapshot::barrier::StagedTrees, validate},
        feature,
        model::{BackupJob, BackupJobKind, BackupJobVolume, Volume},
        project_bugs::ProjectBug,
    },
};

impl feature::Backups {
    pub(super) fn start_in_place(
        &mut self,
        context: Context,
        mut job: BackupJob,
        start: &proto::StartRestore,
        manifest: &proto::BackupManifest,
    ) -> Effect {
        if !start.pool.is_empty() {
            return Err(validate::invalid("restore", "a volume that is restored in place stays in its pool"));
        }
        let mut trees = StagedTrees::default();
        let mut planned = Vec::new();
        let mut seen = BTreeSet::new();
        let mut needed: BTreeMap<&str, (u64, usize)> = BTreeMap::new();
        for (entry, stored) in std::mem::take(&mut job.volumes).into_iter().zip(&manifest.volumes) {
            let Some(name) = start.names.get(&entry.name).or(start.names.is_empty().then_some(&entry.name)) else {
                continue;
            };
            let volume = self.named_volume(name)?;
            if !seen.insert(volume.id) {
                return Err(validate::invalid(format!("volume {name}"), "the name is given twice"));
            }
            let size = self.check_can_replace(volume, stored)?;
            let (growth, snapshots) = needed.entry(&volume.project).or_default();
            *growth = growth.saturating_add(self.projects().growth(volume, size));
            *snapshots += 1;
            // The backup's project must neither see nor cancel a job that writes another's volume.
            if volume.project != job.project && self.projects().has_boundary_rules() {
                job.project.clear();
            }
            self.projects().check_quota(&format!("volume {name}"), &volume.project, *growth)?;
            self.projects().check_snapshots(&volume.project, *snapshots)?;
            let safety =
                self.replications().safety_snapshot(context, volume, &format!("before-restore.job-{}", job.id.0))?;
            let head = trees.add_layer(self, volume, volume.head, None)?;
            let staging = Volume {
                name: internal_volume::name(name, &job.suffix()),
                size,
                snapshot_of: Some(volume.id),
                ..volume.derive_internal(trees.add_standby_layer(self, volume, volume.head)?, context.wall_time_ms)
            };
            trees.shrink(self, &staging, ByteCount(0))?;
            planned.push((entry, Volume { head, epoch: volume.epoch.next(), ..volume.clone() }, [safety, staging]));
        }
        self.snapshots().check_snapshot_limits(planned.iter().flat_map(|(.., added)| added), false)?;
        trees.commit(self.snapshots_mut());
        for (entry, volume, [safety, staging]) in planned {
            self.replace(volume);
            self.volumes_mut().add_volume(safety);
            job.volumes.push(BackupJobVolume { internal: Some(self.volumes_mut().add_volume(staging)), ..entry });
        }
        created(self.enqueue(job).0, false)
    }

    /// Does nothing for other jobs. If it is refused, as during a snapshot, the worker reports its end again.
    pub(super) fn finish_in_place(&mut self, job: &BackupJob) -> Result<(), CommandRejection> {
        let mut trees = StagedTrees::default();
        let mut restored = Vec::new();
        for (volume, staging) in self.replaced_by(job) {
            self.snapshots().check_no_open_barrier(volume)?;
            self.recovery().check_not_dormant(volume.pool)?;
            let head = trees.add_standby_layer(self, volume, staging.head)?;
            restored.push(Volume { head, size: staging.size, epoch: volume.epoch.next(), ..volume.clone() });
        }
        trees.commit(self.snapshots_mut());
        restored.into_iter().for_each(|volume| self.replace(volume));
        Ok(())
    }

    pub(in crate::state::apply) fn check_not_being_restored(&self, volume: &Volume) -> Result<(), CommandRejection> {
        let replaces_it = |job: &&BackupJob| self.replaced_by(job).any(|(it, _)| it.id == volume.id);
        let Some(job) = self.all_backup_jobs().find(replaces_it) else { return Ok(()) };
        let what = format!("a backup is being restored into it; wait, or run `pflex backup job cancel {}`", job.id.0);
        Err(CommandRejection::new(ErrorCode::InUse, format!("volume {}", volume.name), what))
    }

    /// Returns by how much each running restore will raise the charge for a volume of `project`.
    pub(in crate::state::apply) fn growth_in_place(&self, project: &str) -> Vec<u64> {
        let replaced = self.all_backup_jobs().flat_map(|job| self.replaced_by(job));
        let own = replaced.filter(|(volume, _)| volume.project == project);
        own.map(|(volume, staging)| self.projects().growth(volume, staging.size)).collect()
    }

    /// Returns each volume that `job` restores in place, with its staging volume.
    fn replaced_by<'a>(&'a self, job: &'a BackupJob) -> impl Iterator<Item = (&'a Volume, &'a Volume)> {
        let entries = job.volumes.iter().take_while(|_| job.kind == BackupJobKind::Restore);
        let staging = entries.filter_map(|entry| self.job_volume(job, entry));
        staging.filter_map(|staging| Some((self.volumes.get(staging.snapshot_of?)?, staging)))
    }

    /// Returns the size that the volume will have.
    fn check_can_replace(
        &self,
        volume: &Volume,
        stored: &proto::BackupManifestVolume,
    ) -> Result<ByteCount, CommandRejection> {
        let object = format!("volume {}", volume.name);
        let refuse = |code, what: &str| Err(CommandRejection::new(code, &object, what));
        self.replications().check_not_standby(volume)?;
        self.replications().check_can_change(volume)?;
        self.snapshots().check_no_open_barrier(volume)?;
        self.snapshots().check_layer_support(volume.pool)?;
        if volume.frozen {
            return refuse(ErrorCode::Precondition, "it is a read-only snapshot");
        }
        // Any project may take the name of a deleted volume. A request with another name has chosen this volume.
        let is_namesake = volume.name == stored.name && !ProjectBug::RestoresByName.is_planted();
        if is_namesake && volume.project != stored.project && self.projects().has_boundary_rules() {
            let what = "the backup has a volume of this name from another project; restore that as a new volume";
            return refuse(ErrorCode::Precondition, what);
        }
        if self.mappings_of(volume.id).next().is_some() {
            return refuse(ErrorCode::InUse, "it is mapped; stop its application and unmap it first");
        }
        if volume.wrapped_key != stored.wrapped_key {
            return refuse(ErrorCode::Precondition, "its encryption differs from the backup's; restore a new volume");
        }
        let pool = self.pools.get(volume.pool).expect("a volume's pool exists");
        let size = self.volumes().check_new_staging(&volume.name, pool, stored.size_bytes, &stored.wrapped_key)?;
        self.volumes().check_overcommit(&object, pool, size, volume.size).map(|()| size)
    }
}
