//! The rows of volume backups (`proto/backup_rows.proto`). They share existing tables, because older releases cannot
//! open a store with a new one. Secrets are in `join_tokens`, which metadata backups omit.

use pflex_proto::{
    ids::{LogTime, Revision, SdcId, VolumeId},
    pb,
};

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{key_bytes, keyed, parse_key_after},
    optional, proto,
};
use crate::state::{
    model::{
        BackupBase, BackupJob, BackupJobKind, BackupJobResult, BackupJobVolume, BackupRuns, BackupSchedule,
        BackupTarget, BarrierId, FinishedBackupJob, JobId, NewestBackup, PolicyId, TargetId, TargetSecrets, TokenMode,
        VolumeBackups,
    },
    table::Table,
    tag::{self, Tag},
};

/// The first byte of a key gives the kind of row. Kinds 6 to 15 of the table `snapshots` are reserved for backups.
const TARGET: u8 = 6;
const SCHEDULE: u8 = 7;
const VOLUME: u8 = 8;
const JOB: u8 = 9;
const FINISHED_JOB: u8 = 10;

impl Row for BackupTarget {
    keyed!(DataProtection as TARGET, TargetId, |row| row.id);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::BackupTarget {
            name: self.name.clone(),
            location: Some(self.location.clone()),
            workers: self.workers.iter().map(|sdc| sdc.get()).collect(),
            bandwidth_limit: self.bandwidth_limit,
            has_credentials: self.has_credentials,
            encrypted: self.encrypted,
            metadata_every_minutes: self.metadata_every_minutes,
            metadata_keep: self.metadata_keep,
            verify_every_minutes: self.verify_every_minutes,
            metadata: Some(runs_row(&self.metadata)),
            damaged: self
                .damaged
                .iter()
                .map(|(backup, why)| proto::DamagedBackup { backup: backup.clone(), why: why.clone() })
                .collect(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let id = parse_key_after(TARGET, key)?;
        let row: proto::BackupTarget = decode_value(value)?;
        Ok(Self {
            id,
            name: row.name,
            location: row.location.unwrap_or_default(),
            workers: row.workers.into_iter().map(SdcId).collect(),
            bandwidth_limit: row.bandwidth_limit,
            has_credentials: row.has_credentials,
            encrypted: row.encrypted,
            metadata_every_minutes: row.metadata_every_minutes,
            metadata_keep: row.metadata_keep,
            verify_every_minutes: row.verify_every_minutes,
            metadata: runs_of(row.metadata.unwrap_or_default()),
            damaged: row.damaged.into_iter().map(|it| (it.backup, it.why)).collect(),
        })
    }
}

impl Row for TargetSecrets {
    const TABLE: Table = Table::UnexportedSecrets;
    type Key = TargetId;

    fn is_key(key: &[u8]) -> bool {
        matches!(key, [TARGET, id @ ..] if id.len() == 8)
    }

    fn key(&self) -> TargetId {
        self.target
    }

    fn encode_key(key: TargetId) -> Vec<u8> {
        key_bytes((TARGET, key))
    }

    fn encode(&self) -> Vec<u8> {
        encode_value(&self.secrets)
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        Ok(Self { target: parse_key_after(TARGET, key)?, secrets: decode_value(value)? })
    }
}

impl Row for BackupSchedule {
    keyed!(DataProtection as SCHEDULE, (PolicyId, TargetId), |row| (row.policy, row.target));

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::BackupSchedule {
            label: self.label.clone(),
            every_minutes: self.every_minutes,
            keep: Some(self.keep),
            last_run: self.last_run,
            runs: Some(runs_row(&self.runs)),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let (policy, target) = parse_key_after(SCHEDULE, key)?;
        let row: proto::BackupSchedule = decode_value(value)?;
        Ok(Self {
            policy,
            target,
            label: row.label,
            every_minutes: row.every_minutes,
            keep: row.keep.ok_or_else(|| invalid_field("retention", "none"))?,
            last_run: row.last_run,
            runs: runs_of(row.runs.unwrap_or_default()),
        })
    }
}

impl Row for VolumeBackups {
    keyed!(DataProtection as VOLUME, (VolumeId, TargetId), |row| (row.volume, row.target));

    fn tags(&self) -> Vec<Tag> {
        tag::of_backups(self)
    }

    fn encode(&self) -> Vec<u8> {
        let (backup, name, schedule, snapshot) = base_fields(self.newest.as_ref().map(|newest| &newest.base));
        let taken_wall_ms = self.newest.as_ref().map_or(0, |newest| newest.taken_wall_ms);
        let failure = self.failure.clone();
        let verified_wall_ms = self.verified_wall_ms;
        encode_value(&proto::VolumeBackups {
            backup,
            name,
            schedule,
            taken_wall_ms,
            snapshot,
            failure,
            verified_wall_ms,
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let (volume, target) = parse_key_after(VOLUME, key)?;
        let proto::VolumeBackups { backup, name, schedule, taken_wall_ms, snapshot, failure, verified_wall_ms } =
            decode_value(value)?;
        let newest = base_of(backup, name, schedule, snapshot).map(|base| NewestBackup { base, taken_wall_ms });
        Ok(Self { volume, target, newest, failure, verified_wall_ms })
    }
}

impl Row for BackupJob {
    keyed!(DataProtection as JOB, JobId, |row| row.id);

    fn encode(&self) -> Vec<u8> {
        let volume = |volume: &BackupJobVolume| {
            let (base_backup, base_name, base_schedule, base_snapshot) = base_fields(volume.base.as_ref());
            proto::BackupJobVolume {
                name: volume.name.clone(),
                origin: volume.origin.get(),
                internal: volume.internal.map_or(0, VolumeId::get),
                per_io_tokens: volume.token_mode == TokenMode::PerIo,
                settings: volume.settings.clone(),
                is_newest: volume.is_newest,
                base_backup,
                base_name,
                base_schedule,
                base_snapshot,
            }
        };
        encode_value(&proto::BackupJob {
            kind: pb::BackupJobKind::from(self.kind).into(),
            target: self.target.0,
            backup: self.backup.clone(),
            schedule: self.schedule.clone(),
            policy: self.policy.map_or(0, |policy| policy.0),
            run: self.run,
            full: self.full,
            salvage: self.salvage,
            project: self.project.clone(),
            barrier: self.barrier.map_or(0, |barrier| barrier.0),
            worker: self.worker.map_or(0, SdcId::get),
            created_wall_ms: self.created_wall_ms,
            taken_wall_ms: self.taken_wall_ms,
            volumes: self.volumes.iter().map(volume).collect(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let id = parse_key_after(JOB, key)?;
        let row: proto::BackupJob = decode_value(value)?;
        let volume = |row: proto::BackupJobVolume| BackupJobVolume {
            name: row.name,
            origin: VolumeId(row.origin),
            internal: (row.internal != 0).then_some(VolumeId(row.internal)),
            token_mode: if row.per_io_tokens { TokenMode::PerIo } else { TokenMode::Lease },
            base: base_of(row.base_backup, row.base_name, row.base_schedule, row.base_snapshot),
            settings: row.settings,
            is_newest: row.is_newest,
        };
        Ok(Self {
            id,
            kind: kind_of(row.kind)?,
            target: TargetId(row.target),
            backup: row.backup,
            schedule: row.schedule,
            policy: (row.policy != 0).then_some(PolicyId(row.policy)),
            run: row.run,
            full: row.full,
            salvage: row.salvage,
            project: row.project,
            barrier: (row.barrier != 0).then_some(BarrierId(row.barrier)),
            worker: optional(row.worker),
            created_wall_ms: row.created_wall_ms,
            taken_wall_ms: row.taken_wall_ms,
            volumes: row.volumes.into_iter().map(volume).collect(),
        })
    }
}

impl Row for FinishedBackupJob {
    keyed!(DataProtection as FINISHED_JOB, JobId, |row| row.id);

    fn encode(&self) -> Vec<u8> {
        let (state, failure) = self.result.to_message();
        encode_value(&proto::FinishedBackupJob {
            kind: pb::BackupJobKind::from(self.kind).into(),
            state: state.into(),
            target: self.target.clone(),
            backup: self.backup.clone(),
            schedule: self.schedule.clone(),
            volumes: self.volumes.clone(),
            worker: self.worker.clone(),
            created_wall_ms: self.created_wall_ms,
            finished_wall_ms: self.finished_wall_ms,
            revision: self.revision.get(),
            failure,
            done_bytes: self.done_bytes,
            stored_bytes: self.stored_bytes,
            lost: self.lost.clone(),
            project: self.project.clone(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let id = parse_key_after(FINISHED_JOB, key)?;
        let row: proto::FinishedBackupJob = decode_value(value)?;
        Ok(Self {
            id,
            kind: kind_of(row.kind)?,
            result: match pb::BackupJobState::try_from(row.state) {
                Ok(pb::BackupJobState::Succeeded) => BackupJobResult::Succeeded,
                Ok(pb::BackupJobState::Failed) => BackupJobResult::Failed(row.failure),
                Ok(pb::BackupJobState::Cancelled) => BackupJobResult::Cancelled,
                Ok(_) | Err(_) => return Err(invalid_field("state of a finished backup job", row.state)),
            },
            target: row.target,
            backup: row.backup,
            schedule: row.schedule,
            volumes: row.volumes,
            worker: row.worker,
            created_wall_ms: row.created_wall_ms,
            finished_wall_ms: row.finished_wall_ms,
            revision: Revision(row.revision),
            done_bytes: row.done_bytes,
            stored_bytes: row.stored_bytes,
            lost: row.lost,
            project: row.project,
        })
    }
}

impl BackupJobResult {
    /// Returns the job's state in rows and in the API, and the reason of a failure.
    pub fn to_message(&self) -> (pb::BackupJobState, String) {
        match self {
            Self::Succeeded => (pb::BackupJobState::Succeeded, String::new()),
            Self::Failed(why) => (pb::BackupJobState::Failed, why.clone()),
            Self::Cancelled => (pb::BackupJobState::Cancelled, String::new()),
        }
    }
}

impl From<BackupJobKind> for pb::BackupJobKind {
    fn from(kind: BackupJobKind) -> Self {
        match kind {
            BackupJobKind::Backup => Self::Backup,
            BackupJobKind::Metadata => Self::Metadata,
            BackupJobKind::Restore => Self::Restore,
            BackupJobKind::Verify => Self::Verify,
            BackupJobKind::Delete => Self::Delete,
            BackupJobKind::Prune => Self::Prune,
        }
    }
}

fn kind_of(raw: i32) -> Result<BackupJobKind, RowError> {
    match pb::BackupJobKind::try_from(raw) {
        Ok(pb::BackupJobKind::Backup) => Ok(BackupJobKind::Backup),
        Ok(pb::BackupJobKind::Metadata) => Ok(BackupJobKind::Metadata),
        Ok(pb::BackupJobKind::Restore) => Ok(BackupJobKind::Restore),
        Ok(pb::BackupJobKind::Verify) => Ok(BackupJobKind::Verify),
        Ok(pb::BackupJobKind::Delete) => Ok(BackupJobKind::Delete),
        Ok(pb::BackupJobKind::Prune) => Ok(BackupJobKind::Prune),
        Ok(pb::BackupJobKind::Unspecified) | Err(_) => Err(invalid_field("kind of a backup job", raw)),
    }
}

fn base_fields(base: Option<&BackupBase>) -> (String, String, String, u64) {
    base.cloned().map(|base| (base.backup, base.name, base.schedule, base.snapshot.get())).unwrap_or_default()
}

fn base_of(backup: String, name: String, schedule: String, snapshot: u64) -> Option<BackupBase> {
    (!backup.is_empty()).then_some(BackupBase { backup, name, schedule, snapshot: VolumeId(snapshot) })
}

fn runs_row(runs: &BackupRuns) -> proto::BackupRuns {
    let BackupRuns { since_wall_ms, newest_wall_ms, is_retention_held, failures, failure, not_before } = runs.clone();
    proto::BackupRuns {
        since_wall_ms,
        newest_wall_ms,
        is_retention_held,
        failures,
        failure,
        not_before_log_ms: not_before.get(),
    }
}

fn runs_of(row: proto::BackupRuns) -> BackupRuns {
    let proto::BackupRuns { since_wall_ms, newest_wall_ms, is_retention_held, failures, failure, not_before_log_ms } =
        row;
    BackupRuns {
        since_wall_ms,
        newest_wall_ms,
        is_retention_held,
        failures,
        failure,
        not_before: LogTime(not_before_log_ms),
    }
}
