//! Deleting backups, without locks. `docs/dev/backup-format.md` explains why the order of the steps is safe.
//!
//! A deletion takes effect when the summary is gone. From then on every later deletion, from any cluster, finishes it.
//! One that failed before, as with credentials that cannot delete, is not carried out unless it is repeated (S30).

mod packs;

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use pflex_common::monotonic_and_log_time::wall_ms;
use pflex_proto::pb;

use crate::{
    Repository, Result,
    error::unless_damaged,
    expired,
    format::{
        names::{GENERATION, MANIFESTS, PENDING, RecordKind, RecordName},
        records::Marker,
    },
    repository::CONCURRENT_REQUESTS,
    store::{ListedObject, TEMPORARY_FILES},
};

/// An unfinished backup of any cluster is abandoned after this long without a checkpoint.
const ABANDONED_AFTER_MS: u64 = 7 * 86_400_000;

/// The job that deletes, which tells the abandoned backups of its cluster from the running ones.
#[derive(Clone, Debug, Default)]
pub struct Cleanup {
    /// Empty if the caller is no cluster.
    pub cluster_id: Vec<u8>,
    /// Backups with a higher job id may have started after `active_backups` was made, and are never abandoned.
    pub job_id: u64,
    /// The backups that the cluster is making or reading.
    pub active_backups: Vec<String>,
    /// The backups in which the cluster has found damage.
    pub damaged_backups: Vec<String>,
}

/// What a deletion has done.
#[derive(Clone, Debug, Default)]
pub struct Deleted {
    /// Includes backups whose interrupted deletion it has finished.
    pub backups: Vec<String>,
    /// The size of the deleted packs.
    pub freed_bytes: u64,
    /// Why no packs were deleted.
    pub warning: Option<String>,
}

impl Repository {
    /// Deletes a backup, which may be damaged or unfinished, and collects garbage. Succeeds if there is no such backup.
    pub async fn delete(&self, id: &str, cleanup: &Cleanup) -> Result<Deleted> {
        self.check_writable().await?;
        self.remove_markers(id).await?;
        self.delete_all(vec![id.to_owned()], cleanup).await
    }

    /// Applies `keep` to the backups that have the cluster id, the metadata flag and the schedule of `selector`, and
    /// collects garbage. Active and damaged backups stay. The time of `selector` is the MDM's present time.
    pub async fn prune(&self, selector: &pb::Backup, keep: &pb::BackupRetention, cleanup: &Cleanup) -> Result<Deleted> {
        self.check_writable().await?;
        let mut backups: Vec<_> = self.summaries("").await?.try_collect().await?;
        backups.retain(|backup| {
            (&backup.cluster_id, backup.metadata, &backup.schedule)
                == (&selector.cluster_id, selector.metadata, &selector.schedule)
                && !cleanup.damaged_backups.contains(&backup.id)
        });
        // The earlier of the two clocks deletes less.
        let now_ms = selector.taken_at_ms.min(wall_ms());
        // A backup with a tombstone may be about to disappear, so it can expire, but displaces no other.
        let tombstones = self.record_names(RecordKind::Tombstone).await?;
        let has_tombstone = |id: &String| tombstones.iter().any(|name| name.backup == *id);
        let mut ids = expired(&backups, keep, now_ms);
        backups.retain(|backup| !has_tombstone(&backup.id));
        let surplus: BTreeSet<_> = expired(&backups, keep, now_ms).into_iter().collect();
        ids.retain(|id| surplus.contains(id) || has_tombstone(id));
        ids.retain(|id| !cleanup.active_backups.contains(id));
        self.delete_all(ids, cleanup).await
    }

    /// Removes the markers and checkpoints of backup `id`. Its remaining writers can then no longer commit.
    pub(crate) async fn remove_markers(&self, id: &str) -> Result<()> {
        let mut keys = Vec::new();
        let is_of = |kind, key: &str| RecordName::parse(kind, key).is_some_and(|name| name.backup == id);
        let collect = |object: ListedObject| {
            if is_of(RecordKind::Marker, &object.key) || is_of(RecordKind::Checkpoint, &object.key) {
                keys.push(object.key);
            }
        };
        self.scan(PENDING, collect).await?;
        self.remove(keys).await
    }

    async fn delete_all(&self, mut ids: Vec<String>, cleanup: &Cleanup) -> Result<Deleted> {
        ids.sort();
        let mut names = self.record_names(RecordKind::Summary).await?;
        names.retain(|name| ids.binary_search(&name.backup).is_ok());
        names.extend(self.abandoned_manifests().await?);
        let bury = |name: RecordName| async move { self.put_record(&name.key(RecordKind::Tombstone), &()).await };
        stream::iter(names.clone()).map(Ok).try_for_each_concurrent(CONCURRENT_REQUESTS, bury).await?;

        ids.extend(self.finish_deletions(names.into_iter().collect()).await?);
        ids.sort();
        ids.dedup();
        self.remove_abandoned_markers(cleanup).await?;
        let mut leftovers = Vec::new();
        self.scan(TEMPORARY_FILES, |object| leftovers.extend(is_leftover(&object).then_some(object.key))).await?;
        self.remove(leftovers).await?;
        Ok(Deleted { backups: ids, ..self.collect_packs().await? })
    }

    /// Finishes the `own` deletions and those that have taken effect. Returns the ids of the backups that no longer exist.
    async fn finish_deletions(&self, own: BTreeSet<RecordName>) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for name in self.record_names(RecordKind::Tombstone).await? {
            if own.contains(&name) || !self.exists(&name.key(RecordKind::Summary)).await? {
                names.push(name);
            }
        }
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let keys = |kind| names.iter().map(|name| name.key(kind)).collect::<Vec<_>>();
        self.remove(keys(RecordKind::Summary)).await?;
        // Makes concurrent garbage collections scan again: they may have missed the marker of a backup that builds on
        // one of these manifests, and are about to miss the manifest too.
        self.put_fresh_record(|| ((), GENERATION.to_owned(), rand::random::<[u8; 16]>().to_vec())).await?;
        self.remove(keys(RecordKind::Manifest)).await?;
        self.remove(keys(RecordKind::Tombstone)).await?;
        // An abandoned manifest may belong to a backup that another worker has finished.
        let remaining = self.record_names(RecordKind::Summary).await?;
        let is_gone = |id: &String| remaining.binary_search_by(|name| name.backup.cmp(id)).is_err();
        Ok(names.into_iter().map(|name| name.backup).filter(is_gone).collect())
    }

    /// Old manifests whose writers never wrote a summary. A recent one may still get its summary.
    async fn abandoned_manifests(&self) -> Result<Vec<RecordName>> {
        let mut old = Vec::new();
        let collect = |object: ListedObject| {
            old.extend(RecordName::parse(RecordKind::Manifest, &object.key).filter(|_| is_old(object.modified_ms)));
        };
        self.scan(MANIFESTS, collect).await?;
        let summaries = self.record_names(RecordKind::Summary).await?;
        let mut abandoned = Vec::new();
        for name in old {
            // A faulty listing alone must not delete a backup.
            if summaries.binary_search(&name).is_err() && !self.exists(&name.key(RecordKind::Summary)).await? {
                abandoned.push(name);
            }
        }
        Ok(abandoned)
    }

    async fn remove_abandoned_markers(&self, cleanup: &Cleanup) -> Result<()> {
        let mut last_written = BTreeMap::<RecordName, u64>::new();
        let collect = |object: ListedObject| {
            let parse = |kind| RecordName::parse(kind, &object.key);
            if let Some(name) = parse(RecordKind::Marker).or_else(|| parse(RecordKind::Checkpoint)) {
                let time = last_written.entry(name).or_default();
                *time = object.modified_ms.max(*time);
            }
        };
        self.scan(PENDING, collect).await?;
        for (name, time) in last_written {
            let key = name.key(RecordKind::Marker);
            let abandoned = match unless_damaged(self.record::<Marker>(&key).await)? {
                // A checkpoint that was written after its marker had been removed.
                Some(None) => true,
                Some(Some(marker)) if marker.cluster_id == cleanup.cluster_id && marker.job_id < cleanup.job_id => {
                    !cleanup.active_backups.contains(&name.backup)
                }
                Some(Some(_)) | None => is_old(time),
            };
            if abandoned {
                tracing::info!(backup = name.backup, "removing an abandoned backup");
                self.remove(vec![key, name.key(RecordKind::Checkpoint)]).await?;
            }
        }
        Ok(())
    }
}

fn is_old(modified_ms: u64) -> bool {
    wall_ms().saturating_sub(modified_ms) > ABANDONED_AFTER_MS
}

/// Whether `object` is a temporary file that a crash has left. The location may hold others' files too.
fn is_leftover(object: &ListedObject) -> bool {
    let name = object.key.strip_prefix(TEMPORARY_FILES).and_then(|name| name.strip_prefix("pflex-"));
    name.is_some() && is_old(object.modified_ms)
}
