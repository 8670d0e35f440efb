//! Interrupted backups, restores and verifications.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::{BLOCK_BYTES, Cleanup, Position, Progress, testing::*};

#[tokio::test]
async fn another_worker_continues_from_the_checkpoint_although_the_base_was_deleted() {
    let (store, repository) = new_repository(KEY).await;
    let first = ModelVolume::new(2 * GIB).with(0..2000, 1);
    let second = first.with(0..1024, 3);
    back_up(&repository, "a", &first, None).await.unwrap();
    let sources = |fails_from| {
        let mut source = ModelSource::new(&second, Some(&first));
        source.fails_from = fails_from;
        [("small", Arc::new(ModelSource::new(&first, None)), None), ("v", Arc::new(source), Some("a"))]
    };
    back_up_all(&handle(store.clone(), KEY, checkpointing()), "b", &sources(800)).await.unwrap_err();
    repository.delete("a", &Cleanup::default()).await.unwrap();
    assert!(listed_ids(&repository).await.is_empty());

    let resumed = sources(u64::MAX);
    let made = back_up_all(&repository, "b", &resumed).await.unwrap();
    assert_eq!(resumed.map(|(_, source, _)| source.read_bytes.load(Relaxed)), [0, 256 * BLOCK_BYTES]);
    assert_eq!(made.read_bytes, (2000 + 1024) * BLOCK_BYTES);
    check_restore(&repository, "b", "small", &first).await.unwrap();
    check_restore(&repository, "b", "v", &second).await.unwrap();
    assert_eq!(back_up_all(&repository, "b", &sources(0)).await.unwrap(), made, "a finished backup reads nothing");
    assert!(store.keys("pending/").is_empty());
}

#[tokio::test]
async fn a_checkpoint_is_not_used_once_its_base_is_withdrawn() {
    let (store, repository) = new_repository(&[]).await;
    let first = ModelVolume::new(GIB).with(0..1000, 1);
    let second = first.with(100..700, 3);
    back_up(&repository, "a", &first, None).await.unwrap();
    let mut source = ModelSource::new(&second, Some(&first));
    source.fails_from = 600;
    back_up_all(&handle(store, &[], checkpointing()), "b", &[("v", Arc::new(source), Some("a"))]).await.unwrap_err();
    assert_eq!(back_up(&repository, "b", &second, None).await.unwrap().read_bytes, second.data_bytes());
    check_restore(&repository, "b", "v", &second).await.unwrap();
}

#[tokio::test]
async fn a_worker_that_froze_before_any_request_does_no_harm() {
    let volume = ModelVolume::new(GIB).with(0..600, 1);
    for frozen_at in 0.. {
        let (store, repository) = new_repository(&[]).await;
        let requests = AtomicUsize::new(0);
        let (client, gate) = store.with_gate(move |_, _| requests.fetch_add(1, Relaxed) == frozen_at);
        let former = handle(client, &[], checkpointing());
        let mut former = std::pin::pin!(back_up(&former, "a", &volume, None));
        tokio::select! {
            _ = &mut former => return assert!(frozen_at > 20),
            () = gate.reached.notified() => {}
        }
        back_up(&repository, "a", &volume, None).await.unwrap();
        repository.delete("other", &Cleanup::default()).await.unwrap();
        gate.open.notify_one();
        former.await.unwrap();
        repository.delete("other", &Cleanup::default()).await.unwrap();
        assert_eq!(listed_ids(&repository).await, ["a"]);
        check_restore(&repository, "a", "v", &volume).await.unwrap();
        repository.delete("a", &Cleanup::default()).await.unwrap();
        assert_eq!(store.keys(""), ["generation", "repository.json"], "frozen at request {frozen_at}");
    }
}

#[tokio::test]
async fn a_restore_resumes_at_any_offset_that_it_has_written() {
    let (_, repository) = new_repository(&[]).await;
    let volume = ModelVolume::new(4 * GIB).with(0..10, 2).with((2 * GIB..).step_by(2).take(10), 2).with([3 * GIB], 2);
    back_up(&repository, "a", &volume, None).await.unwrap();
    let reader = repository.open_backup("a").await.unwrap();
    let sink = Arc::new(MemorySink::default());
    sink.fails_from.store((2 * GIB + 7) * BLOCK_BYTES, Relaxed);
    assert!(reader.restore("v", sink.clone(), 0, &|_| {}).await.unwrap_err().is_retryable());

    let lost = std::mem::take(&mut *sink.unflushed.lock().unwrap());
    sink.fails_from.store(0, Relaxed);
    let reports = Mutex::new(Vec::new());
    let report = |progress: Progress| reports.lock().unwrap().push(progress.done_bytes / BLOCK_BYTES);
    reader.restore("v", sink.clone(), *lost.keys().last().unwrap(), &report).await.unwrap();
    assert!(sink.holds(&volume));
    let reports = reports.into_inner().unwrap();
    assert_eq!((reports[0], reports[reports.len() - 1]), (10, 21));
}

#[tokio::test]
async fn the_progress_of_a_restore_counts_only_finished_writes() {
    let (_, repository) = new_repository(&[]).await;
    back_up(&repository, "a", &ModelVolume::new(GIB).with((0..).step_by(2).take(10), 2), None).await.unwrap();
    let reader = repository.open_backup("a").await.unwrap();
    let sink = Arc::new(MemorySink::default());
    let report = |progress: Progress| {
        let written = sink.unflushed.lock().unwrap().len() + sink.flushed.lock().unwrap().len();
        assert!(progress.done_bytes <= written as u64 * BLOCK_BYTES);
    };
    reader.restore("v", sink.clone(), 0, &report).await.unwrap();
    assert_eq!(sink.flushed.lock().unwrap().len(), 10);
}

#[tokio::test]
async fn a_verification_finds_damage_from_every_position_that_it_reports() {
    let (store, repository) = new_repository(&[]).await;
    let volume = |version| ModelVolume::new(2 * GIB).with(0..20, 2).with(GIB..GIB + 30, version);
    let source = |name, version| (name, Arc::new(ModelSource::new(&volume(version), None)), None);
    back_up_all(&repository, "a", &[source("x", 1), source("y", 2), source("z", 1)]).await.unwrap();
    let largest = store.objects("packs/").into_iter().max_by_key(|(_, content)| content.len()).unwrap().0;
    store.set(&largest, None);
    let reader = repository.open_backup("a").await.unwrap();
    let positions = Mutex::new(Vec::new());
    let report = |progress: Progress| positions.lock().unwrap().push(progress.resume);
    reader.verify(Position::default(), None, &report).await.unwrap_err();
    let positions = positions.into_inner().unwrap();
    assert!(positions.iter().any(|position| position.volume == 1));
    for position in positions {
        assert_eq!(reader.verify(position, None, &|_| {}).await.unwrap_err().damaged_volumes(), ["y"]);
    }
}
