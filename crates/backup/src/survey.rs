//! What a repository really holds for a cluster, and its maintenance: audits and object locks.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use futures::{TryStreamExt as _, stream};
use pflex_common::{clock::wall_ms, retention};
use pflex_proto::pb;
use tokio::time::Instant;

use crate::{
    Cleanup, Repository, Result,
    format::names::{BACKUP_OBJECTS, DESCRIPTOR, LOCKS},
    repository::CONCURRENT_REQUESTS,
    store::{self, TEMPORARY_FILES},
    write::check_packs,
};

/// An audit lists every pack of the newest backups, so it is followed by a pause of this many times its duration.
const AUDIT_PAUSE_FACTOR: u32 = 100;

/// Each kind of maintenance runs once at a time, and does not hold up the others.
#[derive(Default)]
pub(crate) struct Maintenance {
    sweeping: tokio::sync::Mutex<()>,
    locking: tokio::sync::Mutex<()>,
    next_audit: tokio::sync::Mutex<Option<Instant>>,
    results: Mutex<Results>,
}

#[derive(Default)]
struct Results {
    /// What the last audit has found, by backup.
    incomplete: BTreeMap<String, String>,
    lock_failure: Option<String>,
    was_denied: bool,
}

impl Repository {
    /// Lists the newest good backup of each volume of a cluster, and the problems that the maintenance has found.
    pub async fn inventory(&self, cleanup: &Cleanup) -> Result<pb::Inventory> {
        let mut backups = self.backups_of(cleanup).await?;
        let results = self.results();
        let incomplete =
            retention::newest(&backups, wall_ms()).into_iter().find_map(|pb::HeldBackup { id, .. }| {
                let remedy = "remove any rule that archives or expires objects, and make a new backup";
                results.incomplete.get(&id).map(|why| format!("backup {id} cannot be restored: {why}; {remedy}"))
            });
        backups.retain(|backup| !results.incomplete.contains_key(&backup.id));
        let problems = incomplete.into_iter().chain(results.lock_failure.clone()).collect();
        Ok(pb::Inventory { backups: retention::newest(&backups, wall_ms()), problems })
    }

    /// Does the maintenance that is due and not running yet. This can take hours.
    pub async fn maintain(&self, cleanup: &Cleanup) {
        let Maintenance { sweeping, locking, next_audit, .. } = self.maintenance();
        let sweep = async {
            if let Ok(_running) = sweeping.try_lock()
                && let Err(error) = self.sweep(cleanup).await
            {
                tracing::debug!(%error, "cannot remove abandoned backups");
            }
        };
        let lock = async {
            let Ok(_running) = locking.try_lock() else { return };
            let failure = self.renew_locks(wall_ms()).await.err();
            self.results().lock_failure = failure.map(|error| format!("its locks are not renewed: {error}"));
        };
        let audit = async {
            let started = Instant::now();
            let Some(mut next) = next_audit.try_lock().ok().filter(|next| **next <= Some(started)) else { return };
            match self.audit(cleanup).await {
                Ok(()) => *next = Some(Instant::now() + started.elapsed() * AUDIT_PAUSE_FACTOR),
                Err(error) => tracing::warn!(%error, "cannot check that the newest backups are complete"),
            }
        };
        tokio::join!(sweep, lock, audit);
    }

    /// Extends the locks of all backups, unless that was done in the period of `now_ms`.
    pub async fn renew_locks(&self, now_ms: u64) -> Result<()> {
        let Some(until_ms) = self.store().lock_until(now_ms) else { return Ok(()) };
        let receipt = format!("{LOCKS}{until_ms}");
        if self.exists(&receipt).await? {
            return Ok(());
        }
        self.lock(DESCRIPTOR.to_owned(), until_ms).await?;
        for prefix in BACKUP_OBJECTS {
            let mut token = None::<String>;
            loop {
                let page =
                    store::retry(self.tuning().first_retry, || self.store().list(prefix, token.as_deref())).await?;
                let keys: Vec<_> = page.objects.into_iter().map(|object| Ok(object.key)).collect();
                stream::iter(keys).try_for_each_concurrent(CONCURRENT_REQUESTS, |key| self.lock(key, until_ms)).await?;
                token = page.next;
                if token.is_none() {
                    break;
                }
            }
        }
        self.forget_renewals().await;
        self.put_record(&receipt, &()).await
    }

    /// Checks that the repository is there. After [`Self::note_denied_write`], also that it can be written.
    pub async fn probe(&self) -> Result<()> {
        self.check_writable().await?;
        if self.results().was_denied {
            let key = format!("{TEMPORARY_FILES}pflex-{:016x}", rand::random::<u64>());
            self.put_record(&key, &()).await?;
            self.remove(vec![key]).await?;
            self.results().was_denied = false;
        }
        Ok(())
    }

    /// Makes probes write. They otherwise only read, because a target for restores may be read-only.
    pub fn note_denied_write(&self) {
        self.results().was_denied = true;
    }

    pub(crate) fn why_incomplete(&self, id: &str) -> Option<String> {
        self.results().incomplete.get(id).cloned()
    }

    pub(crate) async fn check_locking(&self) -> Result<()> {
        if let Some(until_ms) = self.store().lock_until(wall_ms()) {
            return self.lock(DESCRIPTOR.to_owned(), until_ms).await;
        }
        // New objects get no lock, so the next use of locks must begin with a renewal.
        self.forget_renewals().await;
        Ok(())
    }

    /// Checks that the packs of each volume's newest backup exist, and goes back in time while they do not.
    pub(crate) async fn audit(&self, cleanup: &Cleanup) -> Result<()> {
        let mut backups = self.backups_of(cleanup).await?;
        let mut incomplete = BTreeMap::new();
        for backup in &backups {
            // One that has been replaced stays marked, unless its objects have returned.
            let Some(why) = self.why_incomplete(&backup.id) else { continue };
            let volume_ids: Vec<_> = backup.volumes.iter().map(|volume| volume.volume_id).collect();
            if self.check_volumes(&backup.id, &volume_ids).await.is_err() {
                incomplete.insert(backup.id.clone(), why);
            }
        }
        backups.retain(|backup| !incomplete.contains_key(&backup.id));
        while let held @ [_, ..] = retention::newest(&backups, wall_ms()).as_slice() {
            for pb::HeldBackup { id, volume_ids, .. } in held {
                let Err(error) = self.check_volumes(id, volume_ids).await else {
                    backups.iter_mut().for_each(|it| it.volumes.retain(|it| !volume_ids.contains(&it.volume_id)));
                    continue;
                };
                if error.is_retryable() {
                    return Err(error);
                }
                incomplete.insert(id.clone(), error.to_string());
                backups.retain(|backup| backup.id != *id);
            }
        }
        self.results().incomplete = incomplete;
        Ok(())
    }

    async fn check_volumes(&self, id: &str, volume_ids: &[u64]) -> Result<()> {
        let (_, manifest) = self.find(id).await?;
        for (volume, root) in manifest.backup.volumes.iter().zip(&manifest.roots) {
            if volume_ids.contains(&volume.volume_id) {
                check_packs(self, root).await?;
            }
        }
        Ok(())
    }

    async fn backups_of(&self, cleanup: &Cleanup) -> Result<Vec<pb::Backup>> {
        let mut backups: Vec<_> = self.summaries("").await?.try_collect().await?;
        backups.retain(|it| it.cluster_id == cleanup.cluster_id && !cleanup.damaged_backups.contains(&it.id));
        Ok(backups)
    }

    async fn lock(&self, key: String, until_ms: u64) -> Result<()> {
        store::retry(self.tuning().first_retry, || self.store().lock(&key, until_ms)).await
    }

    /// The credentials may forbid this.
    async fn forget_renewals(&self) {
        let mut receipts = Vec::new();
        let is_ours = |key: &String| key.trim_start_matches(LOCKS).parse::<u64>().is_ok();
        drop(self.scan(LOCKS, |object| receipts.extend(Some(object.key).filter(is_ours))).await);
        drop(self.remove(receipts).await);
    }

    fn results(&self) -> MutexGuard<'_, Results> {
        self.maintenance().results.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
