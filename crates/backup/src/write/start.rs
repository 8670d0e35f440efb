//! Decides where each volume of a backup starts: at a checkpoint, at its base, or from nothing.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use pflex_proto::pb;

use super::{VolumeInput, pending::PendingBackup};
use crate::{
    Error, Repository, Result,
    error::unless_damaged,
    format::{
        names::{PACKS, PackId, RecordName},
        records::{Manifest, Marker, Root, VolumeState},
    },
    read::FrameReader,
    repository::CONCURRENT_REQUESTS,
    store::ListedObject,
};

/// Writes or joins a marker, and sets the initial state of each volume.
pub(super) async fn begin(
    repository: &Repository,
    backup: &pb::Backup,
    job_id: u64,
    inputs: &[VolumeInput],
) -> Result<PendingBackup> {
    let manifests = read_bases(repository, inputs).await?;
    let base_of = |input: &VolumeInput| {
        let base = input.base.as_ref()?;
        let (name, manifest) = manifests.get(&base.backup)?.as_ref()?;
        let index = manifest.backup.volumes.iter().position(|volume| volume.name == base.name)?;
        Some((name, &manifest.backup.volumes[index], &manifest.roots[index]))
    };
    let bases: Vec<_> = inputs.iter().map(base_of).collect();
    let mut pending = match PendingBackup::join(repository, &backup.id).await? {
        Some(pending) => pending,
        None => {
            let base_packs = bases.iter().flatten().flat_map(|(_, _, root)| root.packs.clone()).collect();
            let marker = Marker { cluster_id: backup.cluster_id.clone(), job_id, base_packs };
            PendingBackup::create(repository, &backup.id, marker).await?
        }
    };

    let mut states = Vec::new();
    for ((volume, input), base) in backup.volumes.iter().zip(inputs).zip(bases) {
        let mut state = VolumeState { name: volume.name.clone(), size_bytes: volume.size_bytes, ..Default::default() };
        if let Some(saved) = pending.volumes().iter().find(|saved| can_continue(saved, volume, input))
            && is_complete(repository, saved.root.as_ref()).await?
        {
            state = saved.clone();
        } else if let Some((name, base, root)) = base
            && root.packs.iter().all(|series| pending.marker().base_packs.contains(series))
            // Checked after the marker was written: either this sees the deletion, or the deleter sees the marker.
            && repository.is_committed(name).await?
            && is_complete(repository, Some(root)).await?
        {
            state.root = Some(root.clone());
            state.base_backup = name.backup.clone();
            state.base_name = base.name.clone();
            state.base_size_bytes = base.size_bytes;
        } else if let Some(base) = &input.base {
            tracing::warn!(volume = input.name, base = base.backup, "the base is not usable; backing up in full");
        }
        states.push(state);
    }
    pending.set_volumes(states);
    Ok(pending)
}

async fn read_bases(
    repository: &Repository,
    inputs: &[VolumeInput],
) -> Result<BTreeMap<String, Option<(RecordName, Manifest)>>> {
    let mut manifests = BTreeMap::new();
    for input in inputs {
        if let Some(base) = &input.base
            && let Entry::Vacant(entry) = manifests.entry(base.backup.clone())
        {
            entry.insert(match repository.find(&base.backup).await {
                Err(error) if error.is_not_found() => None,
                result => unless_damaged(result)?,
            });
        }
    }
    Ok(manifests)
}

/// A saved state that builds on a base needs a source that still compares with that base.
fn can_continue(saved: &VolumeState, volume: &pb::BackupVolume, input: &VolumeInput) -> bool {
    let same_base =
        input.base.as_ref().is_some_and(|base| base.backup == saved.base_backup && base.name == saved.base_name);
    saved.name == volume.name && saved.size_bytes == volume.size_bytes && (saved.base_backup.is_empty() || same_base)
}

/// Whether the index of `root` is readable, and all its packs are in the store with their sizes, and not archived.
async fn is_complete(repository: &Repository, root: Option<&Root>) -> Result<bool> {
    match root {
        Some(root) => Ok(unless_damaged(check_packs(repository, root).await)?.is_some()),
        None => Ok(false),
    }
}

pub(crate) async fn check_packs(repository: &Repository, root: &Root) -> Result<()> {
    let (reader, index) = FrameReader::open(repository, root).await?;
    let mut unseen: BTreeMap<_, _> =
        index.usage.into_iter().map(|usage| (usage.pack_id(), usage.stored_bytes)).collect();
    let backups: BTreeSet<_> = unseen.keys().map(|&pack| reader.packs().backup_of(pack)).collect::<Result<_>>()?;
    let prefixes: Vec<_> = backups.into_iter().map(|backup| format!("{PACKS}{backup}/")).collect();
    let list = |prefix: String| async move {
        let mut packs = Vec::new();
        let collect = |object: ListedObject| {
            packs.extend(PackId::parse(&object.key).filter(|_| !object.is_archived).map(|(_, id)| (id, object.bytes)))
        };
        repository.scan(&prefix, collect).await?;
        Ok::<_, Error>(packs)
    };
    let mut listings = stream::iter(prefixes).map(list).buffer_unordered(CONCURRENT_REQUESTS).boxed();
    while let Some(packs) = listings.try_next().await? {
        for (pack, bytes) in packs {
            if unseen.get(&pack).is_some_and(|&expected| u64::from(expected) == bytes) {
                unseen.remove(&pack);
            }
        }
    }
    match unseen.first_key_value() {
        Some((&pack, _)) => {
            Err(Error::damaged(format!("object {} is missing, truncated or archived", reader.packs().key(pack)?)))
        }
        None => Ok(()),
    }
}
