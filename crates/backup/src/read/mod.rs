//! Restoring and verifying a backup. Both take the same path, so a backup that verifies also restores.

mod frames;
mod losses;
mod volume;

use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use pflex_proto::pb;

pub(crate) use self::frames::FrameReader;
pub use self::losses::Losses;
use crate::{
    Error, ErrorKind, OnProgress, Position, Progress, Repository, Result, Sink,
    format::{
        names::{RecordKind, RecordName},
        records::Manifest,
    },
    tasks::Task,
};

/// Each reads up to 8 MiB.
const CONCURRENT_METADATA_REQUESTS: usize = 4;

/// A finished backup whose manifest has been read.
pub struct BackupReader {
    repository: Repository,
    name: RecordName,
    manifest: Manifest,
}

impl Repository {
    /// Reads the manifest of backup `id`.
    pub async fn open_backup(&self, id: &str) -> Result<BackupReader> {
        self.check_readable().await?;
        let (name, manifest) = self.find(id).await?;
        Ok(BackupReader { repository: self.clone(), name, manifest })
    }
}

impl BackupReader {
    /// The description of the backup.
    pub fn backup(&self) -> &pb::Backup {
        &self.manifest.backup
    }

    /// Writes the data of `volume` to `sink`, and flushes it.
    ///
    /// The sink is flushed before the first write to each further GiB, and the restore starts at the GiB that contains
    /// `from`. So `from` may be 0, a reported resume offset, or any offset that an earlier attempt wrote to this sink.
    pub async fn restore(&self, volume: &str, sink: Arc<dyn Sink>, from: u64, progress: OnProgress<'_>) -> Result<()> {
        self.write_volume(volume, sink, from, None, progress).await
    }

    /// Like [`Self::restore`], but skips what is damaged.
    pub async fn salvage(&self, volume: &str, sink: Arc<dyn Sink>, progress: OnProgress<'_>) -> Result<Losses> {
        let losses = Losses::default();
        self.write_volume(volume, sink, 0, Some(losses.clone()), progress).await?;
        if !losses.is_empty() {
            self.check_not_deleted().await?;
        }
        Ok(losses)
    }

    async fn write_volume(
        &self,
        volume: &str,
        sink: Arc<dyn Sink>,
        from: u64,
        losses: Option<Losses>,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let backup = self.backup();
        let Some(index) = backup.volumes.iter().position(|candidate| candidate.name == volume) else {
            return Err(Error::new(ErrorKind::NotFound, format!("backup {} has no volume {volume}", backup.id)));
        };
        let total_bytes = Some(backup.volumes[index].data_bytes);
        let report = |done_bytes, offset| {
            progress(Progress { done_bytes, total_bytes, resume: Position { volume: index, offset } });
        };
        match self.copy(index, Some(&sink), from, losses, &report).await {
            Err(error) if error.is_damage() => Err(self.damage(vec![volume.to_owned()], &error).await),
            result => result,
        }
    }

    /// Writes every byte of a metadata backup to `sink`, in ascending order, and flushes it.
    pub async fn restore_metadata(&self, sink: Arc<dyn Sink>, progress: OnProgress<'_>) -> Result<()> {
        if !self.backup().metadata {
            return Err(Error::permanent(format!("backup {} holds volumes, not metadata", self.backup().id)));
        }
        self.read_metadata(Some(&sink), progress).await
    }

    /// Reads and checks everything that a restore needs, from a reported position on. The error names every damaged
    /// volume. The data is written to `throttle`, which can limit the rate by delaying its answers.
    pub async fn verify(
        &self,
        from: Position,
        throttle: Option<Arc<dyn Sink>>,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        if self.backup().metadata {
            return self.read_metadata(throttle.as_ref(), progress).await;
        }
        let volumes = &self.backup().volumes;
        let bytes_before = |end| volumes[..end].iter().fold(0u64, |sum, volume| sum.saturating_add(volume.data_bytes));
        let total_bytes = Some(bytes_before(volumes.len()));
        // A position that is not of this backup must not skip the checks.
        let from = if from.volume < volumes.len() { from } else { Position::default() };
        let mut damaged_volumes = Vec::new();
        let mut first_damage = None::<(Position, Error)>;
        for (index, volume) in volumes.iter().enumerate().skip(from.volume) {
            // The position stays before any damage, so that a resumed verification finds it again.
            let pinned = first_damage.as_ref().map(|(position, _)| *position);
            let before = bytes_before(index);
            let report = |done: u64, offset| {
                let resume = pinned.unwrap_or(Position { volume: index, offset });
                progress(Progress { done_bytes: before.saturating_add(done), total_bytes, resume });
            };
            let offset = if index == from.volume { from.offset } else { 0 };
            match self.copy(index, throttle.as_ref(), offset, None, &report).await {
                Err(error) if error.is_damage() => {
                    damaged_volumes.push(volume.name.clone());
                    first_damage.get_or_insert((Position { volume: index, offset }, error));
                }
                result => result?,
            }
        }
        match first_damage {
            Some((_, error)) => Err(self.damage(damaged_volumes, &error).await),
            None => Ok(()),
        }
    }

    async fn copy(
        &self,
        index: usize,
        sink: Option<&Arc<dyn Sink>>,
        from: u64,
        losses: Option<Losses>,
        report: &(dyn Fn(u64, u64) + Send + Sync),
    ) -> Result<()> {
        let volume = (&self.backup().volumes[index], &self.manifest.roots[index]);
        volume::copy(&self.repository, volume, sink, from, losses, report).await
    }

    async fn read_metadata(&self, sink: Option<&Arc<dyn Sink>>, progress: OnProgress<'_>) -> Result<()> {
        match self.copy_metadata(sink, progress).await {
            Err(error) if error.is_damage() => Err(self.damage(Vec::new(), &error).await),
            result => result,
        }
    }

    async fn copy_metadata(&self, sink: Option<&Arc<dyn Sink>>, progress: OnProgress<'_>) -> Result<()> {
        let (reader, index) = FrameReader::open(&self.repository, &self.manifest.roots[0]).await?;
        let total_bytes = self.backup().read_bytes;
        if index.stream.iter().map(|frame| u64::from(frame.raw_bytes)).sum::<u64>() != total_bytes {
            return Err(Error::damaged("the index does not match the manifest"));
        }
        let requests = stream::iter(frames::coalesce(index.stream, |frame| *frame)).map(move |group| {
            let reader = reader.clone();
            Task::spawn(async move { reader.read(&group).await })
        });
        let mut batches = requests.buffered(CONCURRENT_METADATA_REQUESTS).boxed();
        let mut done_bytes = 0;
        while let Some(batch) = batches.try_next().await? {
            for data in batch {
                let offset = done_bytes;
                done_bytes += data.len() as u64;
                if let Some(sink) = sink {
                    sink.write(offset, data).await?;
                }
                progress(Progress { done_bytes, total_bytes: Some(total_bytes), resume: Position::default() });
            }
        }
        match sink {
            Some(sink) => sink.flush().await,
            None => Ok(()),
        }
    }

    async fn check_not_deleted(&self) -> Result<()> {
        match self.repository.exists(&self.name.key(RecordKind::Summary)).await? {
            true => Ok(()),
            false => Err(Error::new(
                ErrorKind::NotFound,
                format!("backup {} was deleted while it was read", self.backup().id),
            )),
        }
    }

    /// Describes damage, unless the objects are missing because the backup was deleted meanwhile.
    async fn damage(&self, volumes: Vec<String>, cause: &Error) -> Error {
        let id = &self.backup().id;
        if let Err(error) = self.check_not_deleted().await {
            return error;
        }
        let message = match volumes.as_slice() {
            [] => format!("backup {id} is damaged: {cause}"),
            [volume] => format!("volume {volume} of backup {id} is damaged: {cause}"),
            _ => format!("volumes {} of backup {id} are damaged: {cause}", volumes.join(", ")),
        };
        Error::damaged(message).with_damaged_volumes(volumes)
    }
}
