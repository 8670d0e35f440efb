//! Garbage collection of packs that no manifest and no marker refers to.

use std::collections::BTreeMap;

use bytes::BytesMut;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::Deleted;
use crate::{
    Error, Repository, Result,
    format::{
        names::{GENERATION, PackId, RecordKind, RecordName},
        records::{Manifest, Marker, PackSeries},
    },
    repository::CONCURRENT_REQUESTS,
    store::ListedObject,
};

/// A scan is repeated if a backup was deleted during it. Repeats are short, because the manifests are cached.
const MAX_SCANS: usize = 8;
/// Bounds the memory for the keys to delete.
const DELETE_BATCH: usize = 4096;

/// The sizes of the packs that are not known to be in use, by the backup that wrote them.
#[derive(Default)]
struct Candidates(BTreeMap<String, BTreeMap<PackId, u64>>);

impl Repository {
    /// Deletes the unused packs under `prefix`. The `deleted` manifests protect none.
    pub(super) async fn collect_packs(&self, prefix: &str, deleted: &[RecordName]) -> Result<Deleted> {
        // Packs are listed first: the marker of any listed pack's writer was written before, so the scan finds it.
        let mut candidates = Candidates::default();
        self.scan(prefix, |object| candidates.insert(&object)).await?;
        for _ in 0..MAX_SCANS {
            let generation = self.generation().await?;
            match self.keep_referenced(&mut candidates, deleted).await {
                Err(error) if error.is_damage() => {
                    return Ok(Deleted { warning: Some(error.to_string()), ..Deleted::default() });
                }
                result => result?,
            }
            if self.generation().await? == generation {
                return Ok(Deleted { freed_bytes: self.remove_packs(candidates).await?, ..Deleted::default() });
            }
        }
        Err(Error::transient("cannot free space in the target while other jobs keep deleting backups from it"))
    }

    async fn generation(&self) -> Result<Option<BytesMut>> {
        self.get(GENERATION, None).await
    }

    async fn keep_referenced(&self, candidates: &mut Candidates, deleted: &[RecordName]) -> Result<()> {
        // Markers are read before manifests are listed, because a writer removes its marker after writing its manifest.
        for name in self.record_names(RecordKind::Marker).await? {
            let marker = self.record::<Marker>(&name.key(RecordKind::Marker)).await;
            let marker = marker.map_err(|error| blocked_by(&name, error))?;
            candidates.0.remove(&name.backup);
            marker.iter().flat_map(|marker| &marker.base_packs).for_each(|series| candidates.keep(series));
        }
        let read = |name: RecordName| async move {
            let manifest = self.cached_record::<Manifest>(&name.key(RecordKind::Manifest)).await;
            manifest.map_err(|error| blocked_by(&name, error))
        };
        let mut names = self.record_names(RecordKind::Manifest).await?;
        names.retain(|name| !deleted.contains(name));
        let mut manifests = stream::iter(names).map(read).buffer_unordered(CONCURRENT_REQUESTS).boxed();
        while let Some(manifest) = manifests.try_next().await? {
            let roots = manifest.iter().flat_map(|manifest| &manifest.roots);
            roots.flat_map(|root| &root.packs).for_each(|series| candidates.keep(series));
        }
        Ok(())
    }

    async fn remove_packs(&self, garbage: Candidates) -> Result<u64> {
        let mut freed_bytes = 0;
        let mut keys = Vec::new();
        for (backup, packs) in garbage.0 {
            for (pack, bytes) in packs {
                freed_bytes += bytes;
                keys.push(pack.key(&backup));
                if keys.len() == DELETE_BATCH {
                    self.remove(std::mem::take(&mut keys)).await?;
                }
            }
        }
        self.remove(keys).await?;
        Ok(freed_bytes)
    }
}

impl Candidates {
    fn insert(&mut self, object: &ListedObject) {
        if let Some((backup, pack)) = PackId::parse(&object.key) {
            self.0.entry(backup.to_owned()).or_default().insert(pack, object.bytes);
        }
    }

    fn keep(&mut self, series: &PackSeries) {
        let Some(packs) = self.0.get_mut(&series.backup) else { return };
        let id = |number: &u32| PackId { series: series.series, number: *number };
        for numbers in series.numbers() {
            packs.extract_if(id(numbers.start())..=id(numbers.end()), |_, _| true).for_each(drop);
        }
    }
}

/// An unreadable record may refer to any pack.
fn blocked_by(name: &RecordName, error: Error) -> Error {
    if !error.is_damage() {
        return error;
    }
    Error::damaged(format!("no space was freed because {error}; delete backup {} to free it", name.backup))
}
