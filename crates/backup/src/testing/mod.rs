//! Test doubles, and shorthands for making and restoring backups.

pub(crate) mod fake_s3;
mod memory_store;
mod model_volume;

use std::{cell::RefCell, sync::Arc, time::Duration};

use pflex_proto::pb;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

pub(crate) use self::{
    memory_store::{Fault, MemoryStore, Request},
    model_volume::{MemorySink, ModelSource, ModelVolume},
};
use crate::{Base, Options, Repository, Result, VolumeInput, format::BLOCK_BYTES, repository::Tuning, store::Store};

pub(crate) const KEY: &[u8] = &[7; 32];
pub(crate) const CLUSTER: &[u8] = b"cluster";
/// The blocks of one page.
pub(crate) const GIB: u64 = 1 << 18;

thread_local! {
    static NAMES: RefCell<Option<ChaCha8Rng>> = const { RefCell::new(None) };
}

/// Makes the names of this thread's objects, and so the order of listings, depend on `seed`.
pub(crate) fn seed_names(seed: u64) {
    NAMES.set(Some(ChaCha8Rng::seed_from_u64(seed)));
}

pub(crate) fn seeded_number() -> Option<u64> {
    NAMES.with_borrow_mut(|names| names.as_mut().map(|names| names.random()))
}

/// Small packs, no checkpoints and no delays.
pub(crate) fn tuning() -> Tuning {
    Tuning {
        pack_bytes: 64 << 10,
        first_checkpoint: Duration::from_secs(1 << 30),
        first_retry: Duration::ZERO,
        descriptor_deadline: Duration::MAX,
    }
}

/// Like [`tuning`], with a checkpoint after every frame.
pub(crate) fn checkpointing() -> Tuning {
    Tuning { first_checkpoint: Duration::ZERO, ..tuning() }
}

/// A handle that computes on the calling thread, so that a single-threaded runtime is deterministic.
pub(crate) fn handle(store: impl Store + 'static, key: &[u8], tuning: Tuning) -> Repository {
    let options = Options { spawner: Some(Arc::new(|job| job())) };
    Repository::with_store("test", Arc::new(store), key, options, tuning).unwrap()
}

pub(crate) async fn new_repository(key: &[u8]) -> (MemoryStore, Repository) {
    let store = MemoryStore::default();
    let repository = handle(store.clone(), key, tuning());
    repository.check().await.unwrap();
    (store, repository)
}

/// Backs up sources by their names, each with the id of its base. The job id is 1.
pub(crate) async fn back_up_all(
    repository: &Repository,
    id: &str,
    sources: &[(&str, Arc<ModelSource>, Option<&str>)],
) -> Result<pb::Backup> {
    let mut backup = pb::Backup { id: id.into(), cluster_id: CLUSTER.into(), ..Default::default() };
    let mut inputs = Vec::new();
    for (name, source, base) in sources {
        let name = name.to_string();
        let size_bytes = source.volume.blocks * BLOCK_BYTES;
        backup.volumes.push(pb::BackupVolume { name: name.clone(), size_bytes, ..Default::default() });
        let base = base.map(|base| Base { backup: base.into(), name: name.clone() });
        inputs.push(VolumeInput { name, source: source.clone(), base });
    }
    repository.backup(&backup, 1, inputs, &|_| {}).await
}

/// Backs up `volume` under the name `v`.
pub(crate) async fn back_up(
    repository: &Repository,
    id: &str,
    volume: &ModelVolume,
    base: Option<(&str, &ModelVolume)>,
) -> Result<pb::Backup> {
    let source = ModelSource::new(volume, base.map(|(_, volume)| volume));
    back_up_all(repository, id, &[("v", Arc::new(source), base.map(|(id, _)| id))]).await
}

/// Restores a volume. Panics if that succeeds with other content than `expected`.
pub(crate) async fn check_restore(repository: &Repository, id: &str, name: &str, expected: &ModelVolume) -> Result<()> {
    let sink = Arc::new(MemorySink::default());
    repository.open_backup(id).await?.restore(name, sink.clone(), 0, &|_| {}).await?;
    assert!(sink.holds(expected), "volume {name} of backup {id} was restored with wrong content");
    Ok(())
}

pub(crate) async fn verify(repository: &Repository, id: &str) -> Result<()> {
    repository.open_backup(id).await?.verify(Default::default(), None, &|_| {}).await
}

pub(crate) async fn listed_ids(repository: &Repository) -> Vec<String> {
    repository.list(&Default::default()).await.unwrap().backups.into_iter().map(|backup| backup.id).collect()
}
