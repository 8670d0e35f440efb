//! Chains of incremental backups: their content against a model, and their cost.

use std::sync::Arc;

use proptest::prelude::*;
use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;

use crate::{BLOCK_BYTES, Cleanup, Repository, read::FrameReader, repository::Tuning, testing::*};

#[derive(Clone, Debug)]
enum Step {
    Write {
        first: u64,
        count: u64,
        stride: u64,
        zeros: bool,
    },
    Trim {
        first: u64,
        count: u64,
    },
    Resize(u64),
    /// Builds on the n-th newest backup, which may have been deleted. The first attempt fails at a block.
    BackUp {
        base: usize,
        fails_from: Option<u64>,
    },
    Delete(usize),
}

fn step() -> impl Strategy<Value = Step> {
    // Near the boundaries of pages.
    let block = || (0..3u64, 0..800u64).prop_map(|(page, block)| (page * GIB + block).saturating_sub(400));
    let write = |(first, count, stride, zeros)| Step::Write { first, count, stride, zeros };
    prop_oneof![
        6 => (block(), 1..300u64, 1..4u64, prop::bool::weighted(0.1)).prop_map(write),
        2 => (block(), prop_oneof![1..300u64, Just(GIB)]).prop_map(|(first, count)| Step::Trim { first, count }),
        1 => block().prop_map(|block| Step::Resize(block + 1)),
        5 => (prop_oneof![4 => Just(0), 1 => 0..4usize], prop::option::of(block()))
            .prop_map(|(base, fails_from)| Step::BackUp { base, fails_from }),
        2 => (0..8usize).prop_map(Step::Delete),
    ]
}

async fn run_chain(steps: Vec<Step>, key: &[u8]) {
    let store = MemoryStore::default();
    let repository = handle(store.clone(), key, checkpointing());
    repository.check().await.unwrap();
    let mut volume = ModelVolume::new(3 * GIB);
    let mut history = Vec::<(String, ModelVolume)>::new();
    let mut live = Vec::<(String, ModelVolume)>::new();
    for (version, step) in (1..).zip(steps) {
        match step {
            Step::Write { first, count, stride, zeros } => {
                volume = volume.with((0..count).map(|index| first + index * stride), if zeros { 0 } else { version });
            }
            Step::Trim { first, count } => volume.trim(first..first + count),
            Step::Resize(blocks) => volume.resize(blocks),
            Step::BackUp { base, fails_from } => {
                let id = format!("b{version:02}");
                let base = history.iter().nth_back(base).map(|(id, volume)| (id.as_str(), volume));
                if let Some(fails_from) = fails_from {
                    let mut source = ModelSource::new(&volume, base.map(|base| base.1));
                    source.fails_from = fails_from;
                    let _ = back_up_all(&repository, &id, &[("v", Arc::new(source), base.map(|base| base.0))]).await;
                }
                let made = back_up(&repository, &id, &volume, base).await.unwrap().volumes.remove(0);
                assert_eq!(made.data_bytes, volume.data_bytes());
                assert_eq!(made.incremental, base.is_some_and(|base| live.iter().any(|(id, _)| id == base.0)));
                check_restore(&repository, &id, "v", &volume).await.unwrap();
                history.push((id.clone(), volume.clone()));
                live.push((id, volume.clone()));
            }
            Step::Delete(index) if !live.is_empty() => {
                repository.delete(&live.remove(index % live.len()).0, &Cleanup::default()).await.unwrap();
            }
            Step::Delete(_) => {}
        }
    }
    for (id, volume) in live {
        check_restore(&repository, &id, "v", &volume).await.unwrap();
        repository.delete(&id, &Cleanup::default()).await.unwrap();
    }
    assert!(store.keys("").iter().all(|key| !key.contains('/')), "left behind: {:?}", store.keys(""));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..pflex_proto::test_seed::proptest_config() })]

    #[test]
    fn every_backup_of_a_chain_restores_its_point_in_time(steps in prop::collection::vec(step(), 10..40), encrypted: bool) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(run_chain(steps, if encrypted { KEY } else { &[] }));
    }
}

#[tokio::test]
async fn an_incremental_backup_of_64_tib_touches_only_the_changed_pages() {
    let store = MemoryStore::default();
    let repository = handle(store.clone(), KEY, Tuning { pack_bytes: 8 << 20, ..tuning() });
    repository.check().await.unwrap();
    let first = ModelVolume::new(65536 * GIB).with((0..2048).map(|index| index * 32 * GIB + index), 2);
    back_up(&repository, "a", &first, None).await.unwrap();
    store.take_count(Request::Get, "");

    let second = first.with([5, 32 * GIB + 1, 65536 * GIB - 1], 4);
    let made = back_up(&repository, "b", &second, Some(("a", &first))).await.unwrap();
    assert_eq!(made.read_bytes, 3 * BLOCK_BYTES);
    assert!(made.stored_bytes < 64 << 10, "{} bytes were stored", made.stored_bytes);
    assert_eq!(store.take_count(Request::Get, "packs/"), 4, "the index is read twice, and two pages once");
    check_restore(&repository, "b", "v", &second).await.unwrap();
}

#[tokio::test]
async fn a_restore_reads_a_pack_with_one_request() {
    let store = MemoryStore::default();
    let repository = handle(store.clone(), &[], Tuning { pack_bytes: 8 << 20, ..tuning() });
    repository.check().await.unwrap();
    let volume = ModelVolume::new(GIB).with(0..4096, 2);
    let made = back_up(&repository, "a", &volume, None).await.unwrap();
    assert!((16 << 20..(16 << 20) + 1000).contains(&made.stored_bytes), "incompressible frames are stored raw");
    store.take_count(Request::Get, "");
    check_restore(&repository, "a", "v", &volume).await.unwrap();
    assert_eq!(store.take_count(Request::Get, "packs/"), 4, "the index, a page and two packs");
}

async fn frame_count(repository: &Repository, id: &str) -> usize {
    let (_, manifest) = repository.find(id).await.unwrap();
    let (reader, index) = FrameReader::open(repository, &manifest.roots[0]).await.unwrap();
    reader.page(index.pages[0]).await.unwrap().frames.len()
}

#[tokio::test]
async fn garbage_and_fragmentation_stay_bounded_under_random_writes() {
    let (store, repository) = new_repository(&[]).await;
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let mut volume = ModelVolume::new(GIB).with(0..1024, 2);
    back_up(&repository, "0", &volume, None).await.unwrap();
    for number in 1..300 {
        let id = number.to_string();
        let base = (number - 1).to_string();
        let next = volume.with((0..16).map(|_| random.random_range(0..1024)), 2 + 2 * number);
        let made = back_up(&repository, &id, &next, Some((&base, &volume))).await.unwrap();
        assert!(made.read_bytes <= (4 * 16 + 3 * 256) * BLOCK_BYTES, "backup {id} read {} bytes", made.read_bytes);
        repository.delete(&base, &Cleanup::default()).await.unwrap();
        volume = next;
        let stored: usize = store.objects("packs/").values().map(|pack| pack.len()).sum();
        assert!(stored as u64 <= 2 * volume.data_bytes(), "{stored} bytes are stored after backup {id}");
        assert!(frame_count(&repository, &id).await <= 32);
    }
    check_restore(&repository, "299", "v", &volume).await.unwrap();
}

#[tokio::test]
async fn the_live_data_of_a_mostly_trimmed_pack_is_moved() {
    let (store, repository) = new_repository(&[]).await;
    let full = ModelVolume::new(GIB).with(0..256, 2);
    let mut trimmed = full.clone();
    trimmed.trim(10..256);
    back_up(&repository, "a", &full, None).await.unwrap();
    assert_eq!(back_up(&repository, "b", &trimmed, Some(("a", &full))).await.unwrap().read_bytes, 0);
    assert_eq!(back_up(&repository, "c", &trimmed, Some(("b", &trimmed))).await.unwrap().read_bytes, 10 * BLOCK_BYTES);
    repository.delete("a", &Cleanup::default()).await.unwrap();
    assert!(repository.delete("b", &Cleanup::default()).await.unwrap().freed_bytes > 1 << 20);
    assert_eq!(store.keys("packs/"), store.keys("packs/c/"));
    check_restore(&repository, "c", "v", &trimmed).await.unwrap();
}

#[tokio::test]
async fn invalid_requests_are_refused() {
    let (store, repository) = new_repository(&[]).await;
    let volume = ModelVolume::new(8);
    for id in ["", "../a", "a.b", "a/b"] {
        assert!(back_up(&repository, id, &volume, None).await.unwrap_err().to_string().contains("must have 1 to 64"));
        assert!(repository.open_backup(id).await.err().unwrap().is_not_found());
    }
    let source = ("v", Arc::new(ModelSource::new(&volume, None)), None);
    assert!(back_up_all(&repository, "a", &[source.clone(), source]).await.is_err());
    assert!(back_up_all(&repository, "a", &[]).await.is_err());
    assert_eq!(store.keys(""), ["repository.json"]);
    back_up(&repository, "a", &volume, None).await.unwrap();
    assert!(check_restore(&repository, "a", "other", &volume).await.unwrap_err().is_not_found());
}
