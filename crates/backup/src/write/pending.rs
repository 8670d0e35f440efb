//! An unfinished backup: its marker, its checkpoints and its commit.
//!
//! Invariant: a summary is written only after the marker was seen to exist while the manifest existed. A marker is
//! written once, so the packs have then been protected without a gap.

use std::time::Duration;

use pflex_common::clock::wall_ms;
use pflex_proto::pb;
use tokio::time::Instant;

use crate::{
    Error, Repository, Result,
    error::unless_damaged,
    format::{
        names::{RecordKind, RecordName},
        records::{Checkpoint, Manifest, Marker, VolumeState},
    },
};

/// The interval between checkpoints doubles up to this, so that they cost a small part of any backup's time.
const MAX_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct PendingBackup {
    repository: Repository,
    name: RecordName,
    marker: Marker,
    checkpoint: Checkpoint,
    /// The key of the stored checkpoint.
    saved: Option<String>,
    interval: Duration,
    last_checkpoint: Instant,
}

impl PendingBackup {
    /// Writes a new marker.
    pub(super) async fn create(repository: &Repository, id: &str, marker: Marker) -> Result<Self> {
        let make = || {
            let name = RecordName::random(id);
            (name.clone(), name.key(RecordKind::Marker), marker.clone())
        };
        let name = repository.put_fresh_record(make).await?;
        Ok(Self::new(repository, name, marker, Checkpoint::default()))
    }

    /// Continues under the marker of an earlier attempt, whose worker may still be running. A new marker would not do:
    /// a listing can miss both the old and the new one while one replaces the other.
    pub(super) async fn join(repository: &Repository, id: &str) -> Result<Option<Self>> {
        for key in repository.pending_keys(|name| name.backup == id).await?.into_iter().rev() {
            if let Some(name) = RecordName::parse(RecordKind::Checkpoint, &key)
                && let Some(Some(checkpoint)) = unless_damaged(repository.record(&key).await)?
                && let Some(Some(marker)) = unless_damaged(repository.record(&name.key(RecordKind::Marker)).await)?
            {
                return Ok(Some(Self { saved: Some(key), ..Self::new(repository, name, marker, checkpoint) }));
            }
        }
        Ok(None)
    }

    pub(super) fn id(&self) -> &str {
        &self.name.backup
    }

    pub(super) fn marker(&self) -> &Marker {
        &self.marker
    }

    pub(super) fn volumes(&self) -> &[VolumeState] {
        &self.checkpoint.volumes
    }

    pub(super) fn set_volumes(&mut self, volumes: Vec<VolumeState>) {
        self.checkpoint.volumes = volumes;
    }

    /// All packs of `state` must be in the store.
    pub(super) fn set_volume(&mut self, index: usize, state: VolumeState) {
        self.checkpoint.volumes[index] = state;
    }

    pub(super) fn is_checkpoint_due(&self) -> bool {
        self.last_checkpoint.elapsed() >= self.interval
    }

    /// A former worker may still write checkpoints too, which are just as valid.
    pub(super) async fn save_checkpoint(&mut self) -> Result<()> {
        self.check_marker().await?;
        let key = self.name.checkpoint_key(self.volumes().iter().map(|state| state.read_bytes).sum());
        self.repository.put_record(&key, &self.checkpoint).await?;
        // The credentials or a lock may forbid this.
        drop(self.repository.remove(Vec::from_iter(self.saved.replace(key))).await);
        self.interval = (self.interval * 2).min(MAX_CHECKPOINT_INTERVAL);
        self.last_checkpoint = Instant::now();
        Ok(())
    }

    pub(super) async fn check_marker(&self) -> Result<()> {
        if self.repository.exists(&self.name.key(RecordKind::Marker)).await? { Ok(()) } else { Err(self.abandoned()) }
    }

    /// Completes `backup` with its byte counts, and makes it visible. All volumes must be finished.
    pub(super) async fn commit(self, mut backup: pb::Backup) -> Result<pb::Backup> {
        let repository = &self.repository;
        backup.finished_at_ms = wall_ms();
        backup.read_bytes = self.volumes().iter().map(|state| state.read_bytes).sum();
        backup.stored_bytes = self.volumes().iter().map(|state| state.stored_bytes).sum();
        backup.encrypted = repository.key().is_some();
        backup.damage.clear();
        let roots = self.volumes().iter().map(|state| state.root.clone().expect("a finished volume has a root"));
        let manifest = Manifest { backup, roots: roots.collect() };

        let name = RecordName::random(self.id());
        repository.put_record(&name.key(RecordKind::Manifest), &manifest).await?;
        if !repository.exists(&self.name.key(RecordKind::Marker)).await? {
            repository.remove(vec![name.key(RecordKind::Manifest)]).await?;
            return self.unless_finished_by_another(self.abandoned()).await;
        }
        repository.put_record(&name.key(RecordKind::Summary), &manifest.backup).await?;
        if !repository.is_committed(&name).await? {
            repository.remove(vec![name.key(RecordKind::Summary)]).await?;
            return self.unless_finished_by_another(self.abandoned()).await;
        }
        remove_markers(repository, self.id()).await;
        Ok(manifest.backup)
    }

    /// A worker that finishes a backup removes its marker, which makes the backup's other workers fail.
    pub(super) async fn unless_finished_by_another(&self, error: Error) -> Result<pb::Backup> {
        if error.is_retryable() {
            return Err(error);
        }
        finished(&self.repository, self.id()).await.ok().flatten().ok_or(error)
    }

    fn new(repository: &Repository, name: RecordName, marker: Marker, checkpoint: Checkpoint) -> Self {
        let interval = repository.tuning().first_checkpoint;
        Self {
            repository: repository.clone(),
            name,
            marker,
            checkpoint,
            saved: None,
            interval,
            last_checkpoint: Instant::now(),
        }
    }

    fn abandoned(&self) -> Error {
        let id = self.id();
        Error::permanent(format!("backup {id} was removed from the target before it was finished; make a new backup"))
    }
}

/// Backup `id`, if it is finished.
pub(super) async fn finished(repository: &Repository, id: &str) -> Result<Option<pb::Backup>> {
    match repository.find(id).await {
        Ok((name, manifest)) if repository.is_committed(&name).await? => {
            remove_markers(repository, id).await;
            Ok(Some(manifest.backup))
        }
        Err(error) if !error.is_not_found() && !error.is_damage() => Err(error),
        Ok(_) | Err(_) => Ok(None),
    }
}

/// A marker that stays only delays garbage collection, so a failure does not fail the finished backup.
async fn remove_markers(repository: &Repository, id: &str) {
    if let Err(error) = repository.remove_markers(id).await {
        tracing::warn!(backup = id, %error, "cannot remove the marker of a finished backup");
    }
}
