//! Deleting backups, without locks. `docs/dev/backup-format.md` explains why the order of the steps is safe.
//!
//! A deletion takes effect when the summary is gone. From then on every later deletion, from any cluster, finishes it.
//! One that failed before, as with credentials that cannot delete, is not carried out unless it is repeated (S30).

mod packs;

use std::collections::{BTreeMap, BTreeSet};

use futures::{TryStreamExt as _, stream};
use pflex_common::{clock::wall_ms, retention::expired};
use pflex_proto::pb;

use crate::{
    ErrorKind, Repository, Result,
    error::unless_damaged,
    format::{
        names::{GENERATION, MANIFESTS, PACKS, PENDING, RecordKind, RecordName},
        records::Marker,
    },
    repository::CONCURRENT_REQUESTS,
    store::{ListedObject, TEMPORARY_FILES},
};

/// An unfinished backup of any cluster is abandoned after this long without a checkpoint.
const ABANDONED_AFTER_MS: u64 = 7 * 86_400_000;
/// In a full target, a manifest without a summary or a marker no longer protects its packs after this long.
const ABANDONED_IF_FULL_MS: u64 = 3_600_000;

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
    /// Backups that were finished before this time belong to an earlier schedule of the same name, and do not expire.
    pub schedule_since_ms: u64,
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
                && backup.finished_at_ms >= cleanup.schedule_since_ms
        });
        // The earlier of the two clocks deletes less.
        let now_ms = selector.taken_at_ms.min(wall_ms());
        // A backup that has a tombstone or lacks packs can expire, but displaces no other.
        let tombstones = self.record_names(RecordKind::Tombstone).await?;
        let mut ids = expired(&backups, keep, now_ms);
        let (doubtful, mut intact): (Vec<_>, Vec<_>) = backups.into_iter().partition(|backup| {
            tombstones.iter().any(|name| name.backup == backup.id) || self.why_incomplete(&backup.id).is_some()
        });
        let mut surplus: BTreeSet<_> = expired(&intact, keep, now_ms).into_iter().collect();
        for backup in doubtful {
            let id = backup.id.clone();
            intact.push(backup);
            surplus.extend(expired(&intact, keep, now_ms).into_iter().find(|it| *it == id));
            intact.pop();
        }
        ids.retain(|id| surplus.contains(id));
        ids.retain(|id| !cleanup.active_backups.contains(id));
        self.delete_all(ids, cleanup).await
    }

    /// Removes the markers and checkpoints of backup `id`. Its remaining writers can then no longer commit.
    pub(crate) async fn remove_markers(&self, id: &str) -> Result<()> {
        self.remove(self.pending_keys(|name| name.backup == id).await?).await
    }

    /// The keys of the selected markers and their checkpoints, in ascending order.
    pub(crate) async fn pending_keys(&self, select: impl Fn(RecordName) -> bool + Sync) -> Result<Vec<String>> {
        let mut keys = Vec::new();
        self.scan(PENDING, |object| keys.extend(writer_of(&object).is_some_and(&select).then_some(object.key))).await?;
        keys.sort();
        Ok(keys)
    }

    /// Removes what failed and cancelled backups have written. Needs no free space.
    pub async fn sweep(&self, cleanup: &Cleanup) -> Result<()> {
        for id in self.remove_abandoned_markers(cleanup).await? {
            self.collect_packs(&format!("{PACKS}{id}/"), &[]).await?;
        }
        Ok(())
    }

    async fn delete_all(&self, mut ids: Vec<String>, cleanup: &Cleanup) -> Result<Deleted> {
        ids.sort();
        let mut names = self.record_names(RecordKind::Summary).await?;
        names.retain(|name| ids.binary_search(&name.backup).is_ok());
        names.extend(self.abandoned_manifests(ABANDONED_AFTER_MS).await?);
        let mut finished = self.finish_deletions(&names).await;
        let mut freed_bytes = 0;
        if finished.as_ref().is_err_and(|error| error.kind() == ErrorKind::Full) {
            freed_bytes = self.free_without_writing(&names, cleanup).await?;
            finished = self.finish_deletions(&names).await;
        }
        match finished {
            Err(error) if error.kind() == ErrorKind::Full => {
                return Ok(Deleted { backups: ids, freed_bytes, warning: Some(error.to_string()) });
            }
            finished => ids.extend(finished?),
        }
        ids.sort();
        ids.dedup();
        self.remove_abandoned_markers(cleanup).await?;
        let mut leftovers = Vec::new();
        self.scan(TEMPORARY_FILES, |object| leftovers.extend(is_leftover(&object).then_some(object.key))).await?;
        self.remove(leftovers).await?;
        let collected = self.collect_packs(PACKS, &[]).await?;
        Ok(Deleted { backups: ids, freed_bytes: freed_bytes + collected.freed_bytes, ..collected })
    }

    /// Deletes summaries and packs, for a target that has no room for a tombstone. The manifests stay, so the generation
    /// need not change. A writer that has seen one of the summaries wrote its marker before, and the scan finds that.
    async fn free_without_writing(&self, names: &[RecordName], cleanup: &Cleanup) -> Result<u64> {
        self.remove(names.iter().map(|name| name.key(RecordKind::Summary)).collect()).await?;
        self.remove_abandoned_markers(cleanup).await?;
        let writers = self.record_names(RecordKind::Marker).await?;
        let mut deleted = self.abandoned_manifests(ABANDONED_IF_FULL_MS).await?;
        deleted.retain(|name| writers.iter().all(|writer| writer.backup != name.backup));
        deleted.extend_from_slice(names);
        Ok(self.collect_packs(PACKS, &deleted).await?.freed_bytes)
    }

    /// Finishes the `own` deletions and those that have taken effect. Returns the ids of the backups that no longer exist.
    async fn finish_deletions(&self, own: &[RecordName]) -> Result<Vec<String>> {
        let bury = |key: String| async move {
            if self.exists(&key).await? { Ok(()) } else { self.put_record(&key, &()).await }
        };
        let tombstones: Vec<_> = own.iter().map(|name| Ok(name.key(RecordKind::Tombstone))).collect();
        stream::iter(tombstones).try_for_each_concurrent(CONCURRENT_REQUESTS, bury).await?;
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
    async fn abandoned_manifests(&self, age_ms: u64) -> Result<Vec<RecordName>> {
        let mut old = Vec::new();
        let collect = |object: ListedObject| {
            old.extend(
                RecordName::parse(RecordKind::Manifest, &object.key)
                    .filter(|_| wall_ms().saturating_sub(object.modified_ms) > age_ms),
            );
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

    /// Returns the ids of their backups.
    async fn remove_abandoned_markers(&self, cleanup: &Cleanup) -> Result<BTreeSet<String>> {
        let mut writers = BTreeMap::<RecordName, (u64, Vec<String>)>::new();
        let mut ids = BTreeSet::new();
        let collect = |object: ListedObject| {
            if let Some(name) = writer_of(&object) {
                let (time, keys) = writers.entry(name).or_default();
                *time = object.modified_ms.max(*time);
                keys.push(object.key);
            }
        };
        self.scan(PENDING, collect).await?;
        for (name, (time, keys)) in writers {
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
                self.remove(keys).await?;
                tracing::info!(backup = name.backup, "removed an abandoned backup");
                ids.insert(name.backup);
            }
        }
        Ok(ids)
    }
}

fn writer_of(object: &ListedObject) -> Option<RecordName> {
    [RecordKind::Marker, RecordKind::Checkpoint].into_iter().find_map(|kind| RecordName::parse(kind, &object.key))
}

fn is_old(modified_ms: u64) -> bool {
    wall_ms().saturating_sub(modified_ms) > ABANDONED_AFTER_MS
}

/// Whether `object` is a temporary file that a crash has left. The location may hold others' files too.
fn is_leftover(object: &ListedObject) -> bool {
    let name = object.key.strip_prefix(TEMPORARY_FILES).and_then(|name| name.strip_prefix("pflex-"));
    name.is_some() && is_old(object.modified_ms)
}
