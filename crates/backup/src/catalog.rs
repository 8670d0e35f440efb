//! Finding and listing finished backups.
//!
//! A backup exists if it has a summary. It has several if two workers finished it at once; each is complete.

use futures::{StreamExt as _, TryStreamExt as _, stream, stream::BoxStream};
use pflex_proto::pb;
use prost::Message as _;

use crate::{
    Error, Repository, Result,
    error::unless_damaged,
    format::{
        BLOCK_BYTES,
        names::{RecordKind, RecordName},
        records::Manifest,
    },
    repository::CONCURRENT_REQUESTS,
};

/// The limits of a `ListBackupsReply`.
const MAX_PAGE_BACKUPS: usize = 1000;
const MAX_PAGE_BYTES: usize = 2 << 20;

impl Repository {
    /// One page of backups, newest first. A listing reads only summaries, so it does not find every damaged manifest;
    /// a request for one backup does.
    pub async fn list(&self, request: &pb::ListBackupsRequest) -> Result<pb::ListBackupsReply> {
        self.check_readable().await?;
        let mut reply = pb::ListBackupsReply { target: request.target.clone(), ..Default::default() };
        if !request.backup.is_empty() {
            reply.backups.push(match self.find(&request.backup).await {
                Err(error) if error.is_damage() => damaged(&request.backup, &error),
                result => result?.1.backup,
            });
            return Ok(reply);
        }
        let mut backups = self.summaries(&request.before).await?;
        let mut bytes = 0;
        while let Some(mut backup) = backups.try_next().await? {
            backup.damage = self.why_incomplete(&backup.id).unwrap_or(backup.damage);
            if !request.volume.is_empty() && !backup.volumes.iter().any(|volume| volume.name == request.volume) {
                continue;
            }
            bytes += backup.encoded_len();
            if let Some(last) = reply.backups.last()
                && (reply.backups.len() == MAX_PAGE_BACKUPS || bytes > MAX_PAGE_BYTES)
            {
                reply.next_before = last.id.clone();
                break;
            }
            reply.backups.push(backup);
        }
        Ok(reply)
    }

    /// The backups whose ids are below `before`, or all if it is empty, in descending order.
    pub(crate) async fn summaries(&self, before: &str) -> Result<BoxStream<'_, Result<pb::Backup>>> {
        let mut names = self.record_names(RecordKind::Summary).await?;
        names.retain(|name| before.is_empty() || name.backup.as_str() < before);
        // Listed second, because a manifest is written before its summary.
        let manifests = self.record_names(RecordKind::Manifest).await?;
        let backups = names
            .chunk_by(|a, b| a.backup == b.backup)
            .rev()
            .map(|names| (names.to_vec(), names.iter().find(|name| manifests.binary_search(name).is_ok()).cloned()));
        let summaries = stream::iter(backups.collect::<Vec<_>>()).map(|(names, whole)| self.summary(names, whole));
        Ok(summaries.buffered(CONCURRENT_REQUESTS).try_filter_map(|backup| std::future::ready(Ok(backup))).boxed())
    }

    /// Reads the manifest of a finished backup from the store.
    pub(crate) async fn find(&self, id: &str) -> Result<(RecordName, Manifest)> {
        let mut names = self.record_names(RecordKind::Summary).await?;
        names.retain(|name| name.backup == id);
        self.first_readable_manifest(id, names).await
    }

    /// Whether the manifest `name` is committed, and its deletion has not begun.
    pub(crate) async fn is_committed(&self, name: &RecordName) -> Result<bool> {
        // In this order: a tombstone is removed only after its manifest.
        Ok(self.exists(&name.key(RecordKind::Summary)).await?
            && !self.exists(&name.key(RecordKind::Tombstone)).await?
            && self.exists(&name.key(RecordKind::Manifest)).await?)
    }

    /// `whole` is one of `names` that has a manifest. `None` if the backup has been deleted since it was listed.
    async fn summary(&self, names: Vec<RecordName>, whole: Option<RecordName>) -> Result<Option<pb::Backup>> {
        let id = names[0].backup.clone();
        if let Some(name) = whole
            && let Some(summary) =
                unless_damaged(self.cached_record::<pb::Backup>(&name.key(RecordKind::Summary)).await)?
            && summary.as_ref().is_none_or(|summary| summary.id == id)
        {
            return Ok(summary);
        }
        match self.first_readable_manifest(&id, names).await {
            Ok((_, manifest)) => Ok(Some(manifest.backup)),
            Err(error) if error.is_damage() => Ok(Some(damaged(&id, &error))),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn first_readable_manifest(&self, id: &str, names: Vec<RecordName>) -> Result<(RecordName, Manifest)> {
        let mut failure = Error::no_such_backup(id);
        for name in names {
            let key = name.key(RecordKind::Manifest);
            let cause = match self.record::<Manifest>(&key).await {
                Ok(Some(manifest)) if is_valid(&manifest, id) => return Ok((name, manifest)),
                Ok(Some(_)) => format!("object {key} is not valid"),
                Ok(None) if !self.exists(&name.key(RecordKind::Summary)).await? => continue,
                Ok(None) => format!("object {key} is missing"),
                Err(error) if error.is_damage() => error.to_string(),
                Err(error) => return Err(error),
            };
            failure = Error::damaged(format!("backup {id} is damaged: {cause}"));
        }
        Err(failure)
    }
}

fn is_valid(Manifest { backup, roots }: &Manifest, id: &str) -> bool {
    let expected_roots = if backup.metadata { 1 } else { backup.volumes.len() };
    let aligned = backup.volumes.iter().all(|volume| volume.size_bytes.is_multiple_of(BLOCK_BYTES));
    backup.id == id && roots.len() == expected_roots && aligned && backup.metadata == backup.volumes.is_empty()
}

fn damaged(id: &str, error: &Error) -> pb::Backup {
    pb::Backup { id: id.to_owned(), damage: error.to_string(), ..Default::default() }
}
