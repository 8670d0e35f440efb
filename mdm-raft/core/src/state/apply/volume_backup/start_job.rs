//! Creates backup jobs, together with the internal volumes that they read or write.

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::name::quoted;
use pflex_proto::{
    ids::{ByteCount, VolumeId},
    internal_volume,
    pb::EntityKind,
};

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, created, validate},
        feature,
        limits::{
            MAX_BACKUP_JOBS, MAX_BACKUP_JOBS_PER_VOLUME, MAX_BARRIER_VOLUMES, MAX_NAME_BYTES, MAX_SNAPSHOT_NAME_BYTES,
            MAX_VOLUMES,
        },
        model::{BackupJob, BackupJobKind, BackupJobVolume, JobId, TargetId, TokenMode, Volume},
        projects::common_project,
    },
};

impl feature::Backups {
    pub(super) fn start_backup(&mut self, context: Context, start: &proto::StartBackup) -> Effect {
        let target = self.usable_target(&start.target)?.id;
        if start.metadata != start.sources.is_empty() {
            return Err(validate::invalid("backup", "give either volumes and snapshots, or --metadata"));
        }
        if start.metadata {
            self.check_can_queue()?;
            return created(self.enqueue(self.draft_job(context, BackupJobKind::Metadata, target)).0, false);
        }
        let source = |name: &String| self.named_volume(&self.resolve(EntityKind::Volume, name)).cloned();
        let sources: Vec<Volume> = start.sources.iter().map(source).collect::<Result<_, _>>()?;
        let job = BackupJob { full: start.full, ..self.draft_job(context, BackupJobKind::Backup, target) };
        self.queue_backup(context, job, &sources)
    }

    /// Queues `job` as the backup of `sources`. Writable ones are captured by one snapshot barrier.
    pub(super) fn queue_backup(&mut self, context: Context, mut job: BackupJob, sources: &[Volume]) -> Effect {
        self.check_can_queue()?;
        if sources.len() > MAX_BARRIER_VOLUMES {
            return Err(validate::limit("backup", MAX_BARRIER_VOLUMES, "volumes in one backup"));
        }
        let mut names = BTreeSet::new();
        let mut origins = BTreeSet::new();
        for source in sources {
            let volume = self.backed_up_volume(source)?;
            if !names.insert(volume.name.clone()) || !origins.insert(volume.origin) {
                let what = "it is given twice, and a backup holds one point in time of each volume";
                return Err(validate::invalid(format!("volume {}", volume.name), what));
            }
            job.volumes.push(volume);
        }
        self.snapshots().check_snapshot_limits(sources.iter(), false)?;
        job.project = common_project(sources.iter().map(|source| source.project.as_str()));
        let suffix = job.suffix();
        let writable = sources.iter().filter(|source| !source.frozen).collect::<Vec<_>>();
        if !writable.is_empty() {
            let staged = self.volumes().stage_internal_snapshots(&writable, &suffix)?;
            job.barrier = Some(self.snapshots_mut().commit_staged_barrier(context, staged));
        }
        for (volume, source) in job.volumes.iter_mut().zip(sources).filter(|(_, source)| source.frozen) {
            job.taken_wall_ms = job.taken_wall_ms.min(self.content_wall_ms(source));
            volume.internal = Some(self.volumes_mut().add_internal_alias(context, source, &suffix));
        }
        created(self.enqueue(job).0, false)
    }

    pub(super) fn start_backup_restore(&mut self, context: Context, start: &proto::StartRestore) -> Effect {
        let (mut job, manifest) =
            self.job_on_backup(context, BackupJobKind::Restore, &start.target, &start.manifest)?;
        let object = format!("backup {}", job.backup);
        if manifest.volumes.is_empty() {
            let what = "it holds the metadata, not volumes; download it with `pflex backup restore ID --file FILE`, \
                 and run `pflex cluster restore`";
            return Err(validate::invalid(object, what));
        }
        if let Some(name) = start.names.keys().find(|name| !job.volumes.iter().any(|volume| volume.name == **name)) {
            let what = format!("it has no volume {}; see `pflex backup show {}`", quoted(name), job.backup);
            return Err(CommandRejection::new(ErrorCode::NotFound, object, what));
        }
        job.salvage = start.salvage;
        if start.in_place {
            return self.start_in_place(context, job, start, manifest);
        }
        let pool = self.projects().pool_for(&object, &job.project, &self.resolve(EntityKind::Pool, &start.pool))?;
        let mut charged: BTreeMap<&str, u64> = BTreeMap::new();
        let mut staging = Vec::new();
        let mut names = BTreeSet::new();
        for (volume, stored) in std::mem::take(&mut job.volumes).into_iter().zip(&manifest.volumes) {
            let Some(name) = start.names.get(&volume.name).or(start.names.is_empty().then_some(&volume.name)) else {
                continue;
            };
            let name = self.snapshots().new_volume_name(name).map_err(|mut refusal| {
                refusal.what += &format!(" (--as {}=NEW-NAME)", volume.name);
                refusal
            })?;
            if !names.insert(name.clone()) {
                return Err(validate::invalid(format!("volume {name}"), "the name is given twice"));
            }
            let size = self.volumes().check_new_staging(&name, pool, stored.size_bytes, &stored.wrapped_key)?;
            let volume = BackupJobVolume { settings: stored.settings.clone(), ..volume };
            let sum = charged.entry(&stored.project).or_default();
            *sum = sum.saturating_add(size.get());
            staging.push((volume, name, size, stored));
        }
        for (project, bytes) in charged.into_iter().filter(|(project, _)| !project.is_empty()) {
            // A project that this cluster lacks is created with its volumes.
            if self.projects().by_name(project).is_none() {
                self.projects().new_project(project)?;
            }
            self.projects().check_pool(&object, project, pool.id)?;
            self.projects().check_quota(&object, project, bytes)?;
        }
        let total = staging.iter().fold(0_u64, |sum, (_, _, size, _)| sum.saturating_add(size.get()));
        self.volumes().check_overcommit(&object, pool, ByteCount(total), ByteCount(0))?;
        if self.volumes.len() + staging.len() > MAX_VOLUMES {
            return Err(validate::limit(object, MAX_VOLUMES, "volumes"));
        }
        let pool = pool.id;
        let suffix = job.suffix();
        for (volume, name, size, stored) in staging {
            let name = internal_volume::name(&name, &suffix);
            let id = self.volumes_mut().add_empty_volume(context, name, pool, size, stored.wrapped_key.clone());
            self.update::<Volume>(id, |staging| staging.project.clone_from(&stored.project));
            job.volumes.push(BackupJobVolume { internal: Some(id), ..volume });
        }
        created(self.enqueue(job).0, false)
    }

    pub(super) fn start_verify_or_delete(&mut self, context: Context, start: &proto::StartVerifyOrDelete) -> Effect {
        let kind = if start.delete { BackupJobKind::Delete } else { BackupJobKind::Verify };
        let (job, _) = self.job_on_backup(context, kind, &start.target, &start.manifest)?;
        created(self.enqueue(job).0, false)
    }

    /// Returns a job without volumes, with the id that [`Self::enqueue`] allocates next.
    pub(super) fn draft_job(&self, context: Context, kind: BackupJobKind, target: TargetId) -> BackupJob {
        BackupJob {
            id: self.next_job_id(),
            kind,
            target,
            backup: String::new(),
            schedule: String::new(),
            policy: None,
            run: 0,
            full: false,
            salvage: false,
            barrier: None,
            worker: None,
            created_wall_ms: context.wall_time_ms,
            taken_wall_ms: context.wall_time_ms,
            volumes: Vec::new(),
            project: String::new(),
        }
    }

    pub(super) fn check_can_queue(&self) -> Result<(), CommandRejection> {
        if self.backups.jobs.len() >= MAX_BACKUP_JOBS {
            return Err(validate::limit("backup", MAX_BACKUP_JOBS, "unfinished backup jobs"));
        }
        self.topology().check_not_recovering("backup")
    }

    /// Stores a job from [`Self::draft_job`], and names the backup that it makes.
    pub(super) fn enqueue(&mut self, mut job: BackupJob) -> JobId {
        let id = job.id;
        self.allocate_id(|counters| counters.job = id);
        if job.kind.writes() {
            let cluster = self.cluster().map(|it| [&it.id.as_bytes()[..], &it.generation.get().to_le_bytes()].concat());
            job.backup = backup_id(job.taken_wall_ms, crc32c::crc32c(&cluster.unwrap_or_default()), id);
        }
        // The leader verifies backups without their manifests, and a project must learn of damage to its own.
        if job.kind == BackupJobKind::Verify && job.project.is_empty() && self.projects().has_boundary_rules() {
            let origins = job.volumes.iter().map(|it| self.volume(it.origin).filter(|_| it.is_newest));
            job.project = common_project(origins.map(|origin| origin.map_or("", |origin| origin.project.as_str())));
        }
        self.tables().jobs.put(job);
        id
    }

    /// Checks that `source` can be backed up. A snapshot is stored under the name of its volume.
    fn backed_up_volume(&self, source: &Volume) -> Result<BackupJobVolume, CommandRejection> {
        let object = format!("volume {}", source.name);
        if source.frozen {
            self.volumes().check_can_alias(source)?;
        }
        let origin = if source.frozen { self.volumes().alias_owner(source) } else { source };
        let has_origin = |job: &&BackupJob| job.volumes.iter().any(|volume| volume.origin == origin.id);
        let backups = self.all_backup_jobs().filter(|job| job.kind == BackupJobKind::Backup);
        if backups.filter(has_origin).count() >= MAX_BACKUP_JOBS_PER_VOLUME {
            return Err(validate::limit(object, MAX_BACKUP_JOBS_PER_VOLUME, "unfinished backups of one volume"));
        }
        let deleted_volume = origin.name.rsplit_once('@').filter(|_| origin.frozen).map(|(volume, _)| volume);
        let name = deleted_volume.unwrap_or(&origin.name).to_owned();
        Ok(BackupJobVolume {
            name,
            origin: origin.id,
            internal: None,
            token_mode: source.token_mode,
            base: None,
            settings: None,
            is_newest: false,
        })
    }

    /// Returns the point in time of a read-only volume's content, by the wall clock.
    fn content_wall_ms(&self, source: &Volume) -> u64 {
        let shown = self.replications().replication_of(source.id).and_then(|replication| replication.shown);
        shown.filter(|_| source.is_standby()).map_or(source.created_wall_ms, |point| point.taken_at_ms)
    }

    /// Returns a job on an existing backup, with all its volumes. The manifest comes from the target, and is not
    /// trusted.
    fn job_on_backup<'a>(
        &self,
        context: Context,
        kind: BackupJobKind,
        target: &str,
        manifest: &'a Option<proto::BackupManifest>,
    ) -> Result<(BackupJob, &'a proto::BackupManifest), CommandRejection> {
        let target = self.usable_target(target)?.id;
        self.check_can_queue()?;
        let manifest = manifest.as_ref().ok_or_else(|| validate::invalid("backup", "no backup was given"))?;
        let backup = validate::name("backup", &manifest.id)?;
        let is_name = |name: &str| name.len() <= MAX_SNAPSHOT_NAME_BYTES && name.bytes().all(|c| c.is_ascii_graphic());
        if manifest.volumes.len() > MAX_BARRIER_VOLUMES
            || manifest.schedule.len() > MAX_NAME_BYTES
            || !manifest
                .volumes
                .iter()
                .flat_map(|volume| [&volume.name, &volume.project])
                .chain([&manifest.schedule])
                .all(|name| is_name(name))
        {
            return Err(validate::invalid(
                format!("backup {backup}"),
                "its manifest has invalid names or too many volumes",
            ));
        }
        let newest_of = |id| Some(&self.backups.volumes.get((id, target))?.newest.as_ref()?.base.backup);
        let volume = |volume: &proto::BackupManifestVolume| BackupJobVolume {
            name: volume.name.clone(),
            origin: VolumeId(volume.volume_id),
            internal: None,
            token_mode: if volume.per_io_tokens { TokenMode::PerIo } else { TokenMode::Lease },
            base: None,
            settings: None,
            is_newest: self.has_attributes() && newest_of(VolumeId(volume.volume_id)) == Some(&backup),
        };
        let schedule = manifest.schedule.clone();
        let volumes = manifest.volumes.iter().map(volume).collect();
        let project = common_project(manifest.volumes.iter().map(|volume| volume.project.as_str()));
        Ok((BackupJob { backup, schedule, volumes, project, ..self.draft_job(context, kind, target) }, manifest))
    }
}

/// Returns the id of a new backup, like `20261227-120000-9f3a1c2e`. The last part starts with the milliseconds, so that
/// ids sort by time; the rest tells jobs and clusters apart.
fn backup_id(taken_wall_ms: u64, cluster: u32, job: JobId) -> String {
    const BITS: u32 = 22;
    let time = i64::try_from(taken_wall_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    let serial = u64::from(cluster).wrapping_add(job.0) % (1 << BITS);
    format!("{}-{:08x}", time.unwrap_or_default().strftime("%Y%m%d-%H%M%S"), (taken_wall_ms % 1_000) << BITS | serial)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_ids_sort_by_time_and_differ_by_job() {
        let noon = 1_798_372_800_000;
        assert_eq!(backup_id(noon, 0, JobId(1)), "20261227-120000-00000001");
        let ids = [(0, 9), (1, 1), (1, 2), (999, 1), (1_000, 1)].map(|(ms, job)| backup_id(noon + ms, 77, JobId(job)));
        assert!(ids.is_sorted_by(|a, b| a < b && a.len() == b.len()), "{ids:?}");
    }
}
