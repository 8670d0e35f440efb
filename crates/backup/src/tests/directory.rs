//! The directory store, and the checked-in sample of format 1.

use std::{fs, path::Path, sync::Arc};

use futures::{StreamExt as _, stream};
use pflex_proto::pb;

use crate::{Cleanup, ErrorKind, Options, Repository, testing::*};

fn open(path: &Path, key: &[u8]) -> Repository {
    let location = pb::BackupLocation { url: format!("file://{}", path.display()), ..Default::default() };
    let secrets = pb::BackupSecrets { encryption_key: key.into(), ..Default::default() };
    Repository::open(&location, &secrets, Options::default()).unwrap()
}

/// The two points in time of the sample.
fn sample_volumes() -> [ModelVolume; 2] {
    let first = ModelVolume::new(2 * GIB).with(0..8, 1).with([GIB + 5], 2);
    let mut second = first.with([2, 9], 3);
    second.trim(5..6);
    [first, second]
}

async fn write_sample(repository: &Repository) {
    let [first, second] = sample_volumes();
    repository.check().await.unwrap();
    back_up(repository, "full", &first, None).await.unwrap();
    back_up(repository, "incremental", &second, Some(("full", &first))).await.unwrap();
    let backup = pb::Backup { id: "metadata".into(), ..Default::default() };
    repository.backup_metadata(&backup, 1, stream::iter([Ok("state".into())]).boxed(), &|_| {}).await.unwrap();
}

async fn check_sample(repository: &Repository) {
    let [first, second] = sample_volumes();
    assert_eq!(listed_ids(repository).await, ["metadata", "incremental", "full"]);
    check_restore(repository, "full", "v", &first).await.unwrap();
    check_restore(repository, "incremental", "v", &second).await.unwrap();
    let sink = Arc::new(MemorySink::default());
    repository.open_backup("metadata").await.unwrap().restore_metadata(sink.clone(), &|_| {}).await.unwrap();
    assert_eq!(sink.concat(), b"state");
}

#[tokio::test]
async fn the_samples_of_format_1_restore() {
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("samples");
    for (name, key) in [("format-1", &[][..]), ("format-1-encrypted", KEY)] {
        check_sample(&open(&samples.join(name), key)).await;
    }
}

#[tokio::test]
async fn a_directory_holds_backups_and_is_empty_after_their_deletion() {
    let directory = tempfile::tempdir().unwrap();
    let repository = open(directory.path(), KEY);
    write_sample(&repository).await;
    check_sample(&repository).await;
    let stale = directory.path().join("tmp/pflex-1");
    let recent = directory.path().join("tmp/pflex-2");
    fs::File::create(&stale).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    fs::write(&recent, "").unwrap();
    for id in listed_ids(&repository).await {
        repository.delete(&id, &Cleanup::default()).await.unwrap();
    }
    for name in ["packs", "manifests", "backups", "pending"] {
        assert_eq!(fs::read_dir(directory.path().join(name)).unwrap().count(), 0, "{name}");
    }
    assert!(!stale.exists() && recent.exists());
}

#[tokio::test]
async fn neither_a_missing_directory_nor_an_empty_mount_point_is_filled() {
    let directory = tempfile::tempdir().unwrap();
    let error = open(&directory.path().join("missing"), &[]).check().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Permanent && error.to_string().contains("does not exist"), "{error}");
    let error = back_up(&open(directory.path(), &[]), "a", &ModelVolume::new(8), None).await.unwrap_err();
    assert!(error.to_string().contains("no backup repository"), "{error}");
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn a_listing_of_several_pages_has_each_file_once() {
    let directory = tempfile::tempdir().unwrap();
    let original = directory.path().join("original");
    fs::write(&original, "x").unwrap();
    for backup in ["a", "b", "c"] {
        let packs = directory.path().join("packs").join(backup);
        fs::create_dir_all(&packs).unwrap();
        (0..5001).for_each(|number| fs::hard_link(&original, packs.join(number.to_string())).unwrap());
    }
    let mut keys = Vec::new();
    open(directory.path(), &[]).scan("packs/", |object| keys.push(object.key)).await.unwrap();
    assert_eq!((keys.len(), keys.iter().collect::<std::collections::BTreeSet<_>>().len()), (15003, 15003));
}

#[tokio::test]
async fn a_new_backup_builds_on_frames_without_digests() {
    let copy = tempfile::tempdir().unwrap();
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("samples/format-1/.");
    assert!(std::process::Command::new("cp").arg("-r").arg(sample).arg(copy.path()).status().unwrap().success());
    let repository = open(copy.path(), &[]);
    let [_, base] = sample_volumes();
    let changed = base.with([1], ModelVolume::ENDS_IN_CRC);
    let made = back_up(&repository, "new", &changed, Some(("incremental", &base))).await.unwrap();
    assert!(made.volumes[0].incremental);
    verify(&repository, "new").await.unwrap();
    check_restore(&repository, "new", "v", &changed).await.unwrap();
}
