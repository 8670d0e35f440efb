//! Adds, changes and removes backup targets.

use pflex_proto::{
    ids::{LogTime, SdcId},
    pb::EntityKind,
};

use super::{BackupTables, location};
use crate::{
    command::{ATTRIBUTES_VERSION, ErrorCode, compat, proto, releases::command_version_of},
    state::{
        apply::{CommandRejection, Context, Effect, created, done, validate},
        feature,
        limits::{MAX_BACKUP_TARGETS, MAX_BACKUP_WORKERS},
        model::{BackupTarget, JobId, TargetId, TargetSecrets},
    },
};

/// The number of scheduled metadata backups that a new target keeps.
const DEFAULT_METADATA_KEEP: u32 = 7;
const KEY_BYTES: usize = 32;
/// The longest credential. Session tokens have a few kilobytes.
const MAX_CREDENTIAL_BYTES: usize = 8 << 10;

impl feature::Backups {
    /// Returns the target with this name, or the only one if `name` is empty.
    ///
    /// # Errors
    /// If there is no such target, or it cannot be used until an administrator changes it.
    pub fn find_usable_target(&self, name: &str) -> Result<&BackupTarget, proto::Error> {
        self.usable_target(name).map_err(CommandRejection::into_error)
    }

    /// Returns the target and the secrets that the command would store, without applying it. A new target has id 0.
    ///
    /// # Errors
    /// The refusal that the command would get.
    pub fn preview_target(
        &self,
        set: &proto::SetBackupTarget,
    ) -> Result<(BackupTarget, proto::BackupSecrets), proto::Error> {
        self.checked_target(set).map_err(CommandRejection::into_error)
    }

    pub(super) fn usable_target(&self, name: &str) -> Result<&BackupTarget, CommandRejection> {
        let target = self.target_or_only(name)?;
        match self.backup_target_problem(target) {
            Some(why) => Err(CommandRejection::new(ErrorCode::Precondition, target.object(), why)),
            None => Ok(target),
        }
    }

    pub(super) fn target_or_only(&self, name: &str) -> Result<&BackupTarget, CommandRejection> {
        let mut targets = self.all_backup_targets();
        if !name.is_empty() {
            return targets
                .find(|target| target.name == name)
                .ok_or_else(|| validate::not_found("backup target", name));
        }
        match (targets.next(), targets.next()) {
            (Some(only), None) => Ok(only),
            (None, _) => Err(CommandRejection::new(
                ErrorCode::Precondition,
                "backup target",
                "none exists yet; add one with `pflex backup target add NAME URL`",
            )),
            (Some(_), Some(_)) => Err(validate::invalid("backup target", "there are several; name one with --target")),
        }
    }

    pub(super) fn set_backup_target(&mut self, context: Context, set: &proto::SetBackupTarget) -> Effect {
        let (mut target, secrets) = self.checked_target(set)?;
        let old = self.backup_target(target.id).cloned();
        if old.is_none() {
            target.id = TargetId(self.snapshots_mut().next_barrier_id().0);
        }
        let id = target.id;
        if old.as_ref().is_none_or(|old| old.metadata_every_minutes != target.metadata_every_minutes) {
            target.metadata.since_wall_ms = context.wall_time_ms;
        }
        if old.as_ref().is_some_and(|old| old.encrypted != target.encrypted) {
            // An encrypted backup must not refer to the unencrypted objects of an earlier one.
            let volumes: Vec<_> =
                self.all_volume_backups().filter(|row| row.target == id).map(|row| row.volume).collect();
            self.tables().forget_newest_backups(id, volumes);
        }
        // The change may have removed the cause of a failure, so scheduled backups are retried at once.
        target.metadata.not_before = LogTime(0);
        let schedules: Vec<_> = self.backups.schedules.keys().filter(|(_, target)| *target == id).collect();
        for key in schedules {
            self.tables().schedules.update(key, |schedule| schedule.runs.not_before = LogTime(0));
        }
        self.tables().targets.put(target);
        if secrets != proto::BackupSecrets::default() {
            self.tables().secrets.put(TargetSecrets { target: id, secrets });
        }
        self.tables().requeue_jobs_of_former_workers(id);
        created(id.0, old.is_some())
    }

    pub(super) fn remove_backup_target(&mut self, remove: &proto::RemoveBackupTarget) -> Effect {
        let target = self.target_or_only(&remove.name)?;
        let id = target.id;
        self.check_no_jobs(target)?;
        let schedule = self.all_backup_schedules().find(|schedule| schedule.target == id);
        if let Some(policy) = schedule.and_then(|schedule| self.snapshots().policy(schedule.policy)) {
            let what = format!(
                "schedule {0} backs up to it; run `pflex backup schedule remove {0} --target {1}` first",
                policy.name, target.name
            );
            return Err(CommandRejection::new(ErrorCode::InUse, target.object(), what));
        }
        let volumes: Vec<_> = self.backups.volumes.keys().filter(|(_, target)| *target == id).collect();
        volumes.into_iter().for_each(|key| drop(self.tables().volumes.remove(key)));
        self.tables().secrets.remove(id);
        self.tables().targets.remove(id);
        if self.backups.targets.is_empty() {
            // No row of the feature remains in a cluster that has stopped using it.
            let history: Vec<JobId> = self.backups.history.keys().collect();
            history.into_iter().for_each(|job| drop(self.tables().history.remove(job)));
        }
        done(id.0)
    }

    fn checked_target(
        &self,
        set: &proto::SetBackupTarget,
    ) -> Result<(BackupTarget, proto::BackupSecrets), CommandRejection> {
        let mut target = if set.must_be_new { self.new_target(set)? } else { self.target_or_only(&set.name)?.clone() };
        let object = target.object();
        let invalid = |what| validate::invalid(&object, what);
        if let Some(given) = &set.location {
            let mut new = given.clone();
            if new.url.is_empty() {
                new.url.clone_from(&target.location.url);
            }
            location::check(&new).map_err(invalid)?;
            if !set.must_be_new && new.url != target.location.url {
                return Err(invalid("its URL cannot be changed; add another target".to_owned()));
            }
            if !set.must_be_new && (new.as_of_ms == 0) != (target.location.as_of_ms == 0) {
                return Err(invalid("add another target to read its bucket as of another time".to_owned()));
            }
            // Each target orders only its own jobs, so a prune of one could remove the running backup of the other.
            if let Some(other) =
                self.all_backup_targets().find(|it| it.id != target.id && location::is_same(&it.location, &new))
            {
                let what = format!("{} already uses this location; choose another prefix or directory", other.object());
                return Err(CommandRejection::new(ErrorCode::AlreadyExists, object, what));
            }
            target.location = new;
        }
        if let Some(workers) = &set.workers {
            target.workers = self.checked_workers(&object, &workers.names)?;
        }
        let releases = target.workers.iter().filter_map(|sdc| Some(&self.sdc(*sdc)?.registration.as_ref()?.version));
        if compat::needs_new_worker(&target.location)
            && releases.filter_map(|it| command_version_of(it)).any(|it| it < ATTRIBUTES_VERSION)
        {
            return Err(invalid("a proxy, locks and earlier times need release 0.5.0 on all its workers".to_owned()));
        }
        target.bandwidth_limit = set.bandwidth_limit.unwrap_or(target.bandwidth_limit);
        target.metadata_every_minutes = set.metadata_every_minutes.unwrap_or(target.metadata_every_minutes);
        target.metadata_keep = set.metadata_keep.unwrap_or(target.metadata_keep);
        super::schedule::check_interval(&object, target.metadata_every_minutes)?;
        target.metadata.is_retention_held &= set.metadata_keep.is_none();
        target.verify_every_minutes = set.verify_every_minutes.unwrap_or(target.verify_every_minutes);
        super::schedule::check_interval(&object, target.verify_every_minutes)?;
        if target.metadata_keep == 0 {
            return Err(invalid("it must keep at least 1 metadata backup".to_owned()));
        }
        let given = set.secrets.clone().unwrap_or_default();
        let changes_access = set.location.is_some() || given != proto::BackupSecrets::default();
        let secrets = self.merged_secrets(&target, given)?;
        // A worker checks the new access, and must not do so without the key of an encrypted target.
        if let Some(options) = target.missing_secrets(&secrets).filter(|_| changes_access) {
            let what = format!("its secrets were not restored with the metadata; also give `{options}`");
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        target.has_credentials |= !secrets.access_key_id.is_empty();
        target.encrypted |= !secrets.encryption_key.is_empty();
        Ok((target, secrets))
    }

    fn new_target(&self, set: &proto::SetBackupTarget) -> Result<BackupTarget, CommandRejection> {
        let name = validate::name("backup target", &set.name)?;
        if self.all_backup_targets().any(|target| target.name == name) {
            return Err(validate::exists("backup target", &name));
        }
        let mut target = BackupTarget { name, metadata_keep: DEFAULT_METADATA_KEEP, ..BackupTarget::default() };
        if self.backups.targets.len() >= MAX_BACKUP_TARGETS {
            return Err(validate::limit(target.object(), MAX_BACKUP_TARGETS, "backup targets"));
        }
        if set.location.is_none() {
            return Err(validate::invalid(target.object(), "no URL was given"));
        }
        if set.workers.is_none() {
            target.workers = self
                .nvme()
                .all_client_daemons()
                .filter(|sdc| sdc.project.is_empty())
                .map(|sdc| sdc.id)
                .take(2)
                .collect();
            let what = match target.workers.len() {
                0 => "a client must run its jobs, and the cluster has none; add one with `pflex sdc add`",
                1 => return Ok(target),
                _ => "the cluster has several clients; name those that may run its jobs with --worker",
            };
            return Err(validate::invalid(target.object(), what));
        }
        Ok(target)
    }

    fn checked_workers(&self, object: &str, names: &[String]) -> Result<Vec<SdcId>, CommandRejection> {
        if !(1..=MAX_BACKUP_WORKERS).contains(&names.len()) {
            return Err(validate::invalid(object, format!("it must have 1 to {MAX_BACKUP_WORKERS} workers")));
        }
        let mut workers = Vec::new();
        for name in names {
            let id = self.named_sdc(&self.resolve(EntityKind::Sdc, name))?.id;
            self.projects().check_may_serve_all(id)?;
            if !workers.contains(&id) {
                workers.push(id);
            }
        }
        Ok(workers)
    }

    /// Returns the target's secrets with the given ones in their place. Errors never quote a secret.
    fn merged_secrets(
        &self,
        target: &BackupTarget,
        given: proto::BackupSecrets,
    ) -> Result<proto::BackupSecrets, CommandRejection> {
        let invalid = |what: &str| validate::invalid(target.object(), what);
        let old = self.backup_secrets(target.id);
        let credentials = [&given.access_key_id, &given.secret_access_key, &given.session_token];
        let has_credentials = credentials.iter().any(|text| !text.is_empty());
        if has_credentials {
            if !location::is_s3(&target.location) {
                return Err(invalid("a directory takes no credentials"));
            }
            if given.access_key_id.is_empty() || given.secret_access_key.is_empty() {
                return Err(invalid("its credentials need both an access key id and a secret access key"));
            }
            let is_valid =
                |text: &&String| text.len() <= MAX_CREDENTIAL_BYTES && text.bytes().all(|c| c.is_ascii_graphic());
            if !credentials.iter().all(is_valid) {
                return Err(invalid(
                    "each of its credentials must be printable ASCII without spaces, of at most 8 KiB",
                ));
            }
        }
        let encryption_key = match (old.encryption_key.as_slice(), given.encryption_key.as_slice()) {
            (key, []) => key.to_vec(),
            (_, key) if key.len() != KEY_BYTES => return Err(invalid("its encryption key must have 32 bytes")),
            ([], key) => {
                if !target.encrypted {
                    self.check_no_jobs(target)?;
                }
                key.to_vec()
            }
            (old, key) if old == key => key.to_vec(),
            (..) => return Err(invalid("its encryption key cannot be changed; add a target with another URL")),
        };
        Ok(proto::BackupSecrets { encryption_key, ..if has_credentials { given } else { old } })
    }

    fn check_no_jobs(&self, target: &BackupTarget) -> Result<(), CommandRejection> {
        let Some(job) = self.backup_jobs_of(target.id).next() else { return Ok(()) };
        let what = format!("job {0} has not finished; wait for it, or run `pflex backup job cancel {0}`", job.id.0);
        Err(CommandRejection::new(ErrorCode::InUse, target.object(), what))
    }
}

impl BackupTables {
    /// Puts the jobs whose worker the target no longer names back into the queue.
    pub(super) fn requeue_jobs_of_former_workers(&mut self, target: TargetId) {
        let workers = self.targets.get(target).map_or(&[][..], |target| &target.workers);
        let orphaned = self
            .jobs
            .values()
            .filter(|job| job.target == target && job.worker.is_some_and(|sdc| !workers.contains(&sdc)));
        for id in orphaned.map(|job| job.id).collect::<Vec<_>>() {
            self.jobs.update(id, |job| {
                job.worker = None;
                job.volumes.iter_mut().for_each(|volume| volume.base = None);
            });
        }
    }
}
