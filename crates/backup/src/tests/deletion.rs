//! Deletion, with the interleavings that matter forced.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use futures::{FutureExt as _, future::ready, join};
use pflex_proto::pb;

use crate::{Cleanup, testing::*};

fn cleanup(cluster_id: &[u8], job_id: u64, active: &[&str]) -> Cleanup {
    Cleanup {
        cluster_id: cluster_id.into(),
        job_id,
        active_backups: active.iter().map(|id| id.to_string()).collect(),
        ..Cleanup::default()
    }
}

#[tokio::test]
async fn only_an_abandoned_backup_is_removed_and_its_writer_then_fails() {
    let volume = ModelVolume::new(GIB).with(0..20, 2);
    for (cleanup, old, abandoned) in [
        (cleanup(CLUSTER, 2, &[]), false, true),
        (cleanup(CLUSTER, 2, &["a"]), true, false),
        (cleanup(CLUSTER, 0, &[]), false, false),
        (cleanup(b"another", 2, &[]), false, false),
        (cleanup(b"another", 2, &[]), true, true),
    ] {
        let (store, repository) = new_repository(&[]).await;
        let (client, gate) = store.with_gate(|request, key| request == Request::Put && key.starts_with("manifests/"));
        let writer = handle(client, &[], tuning());
        let (result, ()) = join!(back_up(&writer, "a", &volume, None), async {
            gate.reached.notified().await;
            store.age(if old { "pending/" } else { "nothing" });
            repository.delete("other", &cleanup).await.unwrap();
            gate.open.notify_one();
        });
        if abandoned {
            assert!(result.unwrap_err().to_string().contains("removed from the target"), "{cleanup:?}");
            assert_eq!(store.keys(""), ["repository.json"]);
        } else {
            result.unwrap();
            check_restore(&repository, "a", "v", &volume).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_manifest_without_a_summary_protects_its_packs_until_it_is_old() {
    let volume = ModelVolume::new(GIB).with(0..20, 2);
    for old in [false, true] {
        let (store, repository) = new_repository(&[]).await;
        let (client, gate) = store.with_gate(|request, key| request == Request::Put && key.starts_with("backups/"));
        let writer = handle(client, &[], tuning());
        let (result, ()) = join!(back_up(&writer, "a", &volume, None), async {
            gate.reached.notified().await;
            store.age(if old { "" } else { "nothing" });
            repository.delete("other", &cleanup(CLUSTER, 2, &[])).await.unwrap();
            gate.open.notify_one();
        });
        assert_eq!(result.is_ok(), !old);
        assert_eq!(check_restore(&repository, "a", "v", &volume).await.is_ok(), !old);
        assert_eq!(store.keys("") == ["generation", "repository.json"], old);
    }
}

#[tokio::test]
async fn a_base_that_is_deleted_before_the_marker_is_not_used_although_its_packs_still_exist() {
    let (store, repository) = new_repository(&[]).await;
    let volume = ModelVolume::new(GIB).with(0..20, 2);
    back_up(&repository, "a", &volume, None).await.unwrap();
    let (client, writer_gate) = store.with_gate(|request, key| request == Request::Put && key.ends_with(".marker"));
    let writer = handle(client, &[], tuning());
    let (client, deleter_gate) = store.with_gate(|request, key| request == Request::Get && key == "generation");
    let deleter = handle(client, &[], tuning());
    join!(
        async {
            let made = back_up(&writer, "b", &volume, Some(("a", &volume))).await.unwrap();
            assert!(!made.volumes[0].incremental);
            deleter_gate.open.notify_one();
        },
        async {
            writer_gate.reached.notified().await;
            deleter.delete("a", &Cleanup::default()).await.unwrap();
        },
        async {
            deleter_gate.reached.notified().await;
            writer_gate.open.notify_one();
        },
    );
    check_restore(&repository, "b", "v", &volume).await.unwrap();
}

/// A collector lists the markers; a backup starts; another deleter removes its base; the collector lists the manifests.
async fn base_survives_two_deleters(generation_works: bool) -> bool {
    let (store, repository) = new_repository(&[]).await;
    let first = ModelVolume::new(GIB).with(0..20, 2);
    let second = first.with([1], 4);
    back_up(&repository, "a", &first, None).await.unwrap();
    let scans = AtomicUsize::new(0);
    let is_second_scan = move |_, key: &str| key == "manifests/" && scans.fetch_add(1, Relaxed) == 1;
    let (client, collector_gate) = store.with_gate(is_second_scan);
    let collector = handle(client, &[], tuning());
    let (client, writer_gate) =
        store.with_gate(|request, key| request == Request::Put && key.starts_with("manifests/"));
    let writer = handle(client, &[], tuning());
    join!(
        async {
            collector.delete("other", &Cleanup::default()).await.unwrap();
            writer_gate.open.notify_one();
        },
        async {
            collector_gate.reached.notified().await;
            back_up(&writer, "b", &second, Some(("a", &first))).await.unwrap();
        },
        async {
            writer_gate.reached.notified().await;
            repository.delete("a", &Cleanup::default()).await.unwrap();
            if !generation_works {
                store.set("generation", None);
            }
            collector_gate.open.notify_one();
        },
    );
    check_restore(&repository, "b", "v", &second).await.is_ok()
}

#[tokio::test]
async fn the_generation_protects_a_base_from_two_concurrent_deleters() {
    assert!(base_survives_two_deleters(true).await);
    assert!(!base_survives_two_deleters(false).await, "the planted bug was not found");
}

#[tokio::test]
async fn a_deletion_that_stops_at_any_request_is_finished_by_the_next_only_if_it_took_effect() {
    let (original, repository) = new_repository(&[]).await;
    let first = ModelVolume::new(GIB).with(0..20, 2);
    let second = first.with([1], 4);
    back_up(&repository, "a", &first, None).await.unwrap();
    back_up(&repository, "b", &second, Some(("a", &first))).await.unwrap();
    for stop in 0.. {
        let store = original.snapshot();
        let requests = AtomicUsize::new(0);
        let dying = store.with_hook(move |_, _| {
            ready(if requests.fetch_add(1, Relaxed) < stop { Fault::None } else { Fault::Refused }).boxed()
        });
        if handle(dying, &[], tuning()).delete("a", &Cleanup::default()).await.is_ok() {
            return assert!(stop > 15);
        }
        let repository = handle(store.clone(), &[], tuning());
        check_restore(&repository, "b", "v", &second).await.unwrap();
        let is_listed = listed_ids(&repository).await == ["b", "a"];
        repository.delete("b", &Cleanup::default()).await.unwrap();
        if is_listed {
            check_restore(&repository, "a", "v", &first).await.unwrap();
            repository.delete("a", &Cleanup::default()).await.unwrap();
        }
        assert_eq!(store.keys(""), ["generation", "repository.json"], "stopped at request {stop}");
    }
}

#[tokio::test]
async fn a_restore_of_a_deleted_backup_is_not_damage() {
    let (_, repository) = new_repository(&[]).await;
    back_up(&repository, "a", &ModelVolume::new(8).with([1], 1), None).await.unwrap();
    let reader = repository.open_backup("a").await.unwrap();
    repository.delete("a", &Cleanup::default()).await.unwrap();
    assert!(reader.verify(Default::default(), None, &|_| {}).await.unwrap_err().is_not_found());
}

#[tokio::test]
async fn pruning_leaves_other_schedules_other_clusters_active_backups_and_foreign_objects() {
    let (store, repository) = new_repository(&[]).await;
    let ours = pb::Backup {
        cluster_id: CLUSTER.into(),
        schedule: "daily".into(),
        metadata: true,
        taken_at_ms: 9,
        ..Default::default()
    };
    let manual = pb::Backup { schedule: String::new(), ..ours.clone() };
    let foreign = pb::Backup { cluster_id: b"another".into(), ..ours.clone() };
    for (time, template) in (1..).zip([&manual, &foreign, &ours, &ours, &ours, &ours]) {
        let backup = pb::Backup { id: time.to_string(), taken_at_ms: time, ..template.clone() };
        repository.backup_metadata(&backup, 1, Box::pin(futures::stream::empty()), &|_| {}).await.unwrap();
    }
    let foreign_objects = ["backups/notes.txt", "manifests/app.yaml", "packs/3/readme", "pending/x", "tmp/x"];
    foreign_objects.iter().for_each(|key| store.set(key, Some("x".into())));
    store.age("");
    let keep = pb::BackupRetention { last: 1, ..Default::default() };
    let denied = store
        .with_hook(|request, _| ready(if request == Request::Delete { Fault::Refused } else { Fault::None }).boxed());
    handle(denied, &[], tuning()).delete("3", &Cleanup::default()).await.unwrap_err();
    let newer_schedule = Cleanup { schedule_since_ms: u64::MAX, ..Cleanup::default() };
    assert!(repository.prune(&ours, &keep, &newer_schedule).await.unwrap().backups.is_empty());
    let with_damage = Cleanup { damaged_backups: vec!["6".into()], ..cleanup(CLUSTER, 2, &["4"]) };
    assert_eq!(repository.prune(&ours, &keep, &with_damage).await.unwrap().backups, ["3"]);
    assert_eq!(repository.prune(&ours, &keep, &cleanup(CLUSTER, 2, &["4"])).await.unwrap().backups, ["5"]);
    assert_eq!(listed_ids(&repository).await, ["6", "4", "2", "1"]);
    assert!(foreign_objects.iter().all(|key| store.keys(key).len() == 1));
}

#[tokio::test]
async fn a_full_target_frees_the_space_of_failed_and_deleted_backups() {
    let (store, repository) = new_repository(&[]).await;
    let first = ModelVolume::new(GIB).with(0..600, 2);
    let second = first.with([1], 4);
    back_up(&repository, "a", &first, None).await.unwrap();
    back_up(&repository, "b", &second, Some(("a", &first))).await.unwrap();
    let before = store.keys("");
    let mut failing = ModelSource::new(&first, None);
    failing.fails_from = 599;
    back_up_all(&handle(store.clone(), &[], checkpointing()), "c", &[("v", failing.into(), None)]).await.unwrap_err();
    let full =
        store.with_hook(|request, _| ready(if request == Request::Put { Fault::Full } else { Fault::None }).boxed());
    let full = handle(full, &[], tuning());
    full.sweep(&cleanup(CLUSTER, 2, &["c"])).await.unwrap();
    assert!(!store.keys("packs/c/").is_empty());
    full.sweep(&cleanup(CLUSTER, 2, &[])).await.unwrap();
    assert_eq!(store.keys(""), before);

    full.delete("a", &Cleanup::default()).await.unwrap();
    check_restore(&repository, "b", "v", &second).await.unwrap();
    store.age("manifests/");
    assert!(full.delete("b", &Cleanup::default()).await.unwrap().freed_bytes > first.data_bytes());
    assert!(store.keys("packs/").is_empty() && listed_ids(&repository).await.is_empty());
}
