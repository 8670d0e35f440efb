//! Listing and collecting a repository with many backups.

use std::time::Duration;

use futures::FutureExt as _;
use pflex_proto::pb;
use tokio::time::{Instant, sleep};

use crate::{
    Cleanup,
    format::{
        names::{RecordKind, RecordName},
        records::{Manifest, Root},
    },
    testing::*,
};

#[tokio::test(start_paused = true)]
async fn many_backups_are_listed_in_pages_concurrently_and_then_from_the_cache() {
    let (store, repository) = new_repository(KEY).await;
    for number in 0..1100 {
        let volumes = vec![pb::BackupVolume { name: format!("v{}", number % 100), ..Default::default() }];
        let backup = pb::Backup { id: format!("{number:04}"), volumes, ..Default::default() };
        let name = RecordName::random(&backup.id);
        repository.put_record(&name.key(RecordKind::Summary), &backup).await.unwrap();
        let manifest = Manifest { backup, roots: vec![Root::default()] };
        repository.put_record(&name.key(RecordKind::Manifest), &manifest).await.unwrap();
    }
    store.set(&store.keys("manifests/1098.")[0], None);
    // Time is virtual, so it counts round trips.
    let distant = store.with_hook(|_, _| sleep(Duration::from_secs(1)).map(|()| Fault::None).boxed());
    let repository = handle(distant, KEY, tuning());
    let started = Instant::now();

    let first = repository.list(&Default::default()).await.unwrap();
    assert!(started.elapsed().as_secs() < 45, "{:?}", started.elapsed());
    assert_eq!((first.backups.len(), first.backups[0].id.as_str(), first.next_before.as_str()), (1000, "1099", "0100"));
    assert!(first.backups[1].damage.contains("is missing") && first.backups[2].damage.is_empty());
    let request = pb::ListBackupsRequest { before: first.next_before, ..Default::default() };
    let second = repository.list(&request).await.unwrap();
    assert_eq!((second.backups.len(), second.next_before.as_str()), (100, ""));

    store.take_count(Request::Get, "");
    let request = pb::ListBackupsRequest { volume: "v7".into(), ..Default::default() };
    assert_eq!(repository.list(&request).await.unwrap().backups.len(), 11);
    assert_eq!(store.take_count(Request::Get, "backups/"), 1, "only the damaged backup is read again");

    let started = Instant::now();
    repository.delete("1098", &Cleanup::default()).await.unwrap();
    assert!(started.elapsed().as_secs() < 70, "{:?}", started.elapsed());
    store.take_count(Request::Get, "");
    repository.delete("0000", &Cleanup::default()).await.unwrap();
    assert_eq!(store.take_count(Request::Get, "manifests/"), 0);
}
