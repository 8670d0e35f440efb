//! Damaged and missing objects, and wrong keys.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use pflex_proto::pb;

use crate::{Cleanup, ErrorKind, testing::*};

fn flipped(content: &[u8]) -> Bytes {
    let mut content = content.to_vec();
    let middle = content.len() / 2;
    content[middle] ^= 0x10;
    content.into()
}

#[tokio::test]
async fn with_any_object_damaged_or_missing_verify_agrees_with_restore() {
    for key in [&[], KEY] {
        let (store, repository) = new_repository(key).await;
        let first = ModelVolume::new(2 * GIB).with(0..20, 2).with(GIB..GIB + 20, 3);
        let second = first.with([3, 30], 4);
        let source = |volume, base| Arc::new(ModelSource::new(volume, base));
        let full = [("x", source(&first, None), None), ("y", source(&first, None), None)];
        back_up_all(&repository, "a", &full).await.unwrap();
        let changes = ["x", "y"].map(|name| (name, source(&second, Some(&first)), Some("a")));
        back_up_all(&repository, "b", &changes).await.unwrap();

        for (object, content) in store.objects("") {
            for damage in [None, Some(flipped(&content)), Some(content.slice(..content.len() - 1)), Some(Bytes::new())]
            {
                let copy = store.snapshot();
                copy.set(&object, damage.clone());
                let repository = handle(copy, key, tuning());
                let mut failures = 0;
                for (id, volume) in [("a", &first), ("b", &second)] {
                    let mut unrestorable = Vec::new();
                    for name in ["x", "y"] {
                        unrestorable.extend(check_restore(&repository, id, name, volume).await.err().map(|_| name));
                    }
                    match verify(&repository, id).await {
                        Ok(()) => assert!(unrestorable.is_empty(), "{object}"),
                        Err(error) if object.starts_with("packs/") => {
                            assert_eq!(error.damaged_volumes(), unrestorable, "{object}");
                            assert!(error.is_damage() && error.to_string().contains(&object), "{error}");
                        }
                        Err(error) => assert_eq!(error.is_damage(), object.starts_with("manifests/"), "{error}"),
                    }
                    failures += unrestorable.len();
                }
                // A restore needs neither the descriptor nor the content of a summary.
                let harmless = object == "repository.json" || object.starts_with("backups/") && damage.is_some();
                assert_eq!(failures == 0, harmless, "{object}");
                repository.list(&Default::default()).await.unwrap();
            }
        }
    }
}

#[tokio::test]
async fn a_misplaced_block_is_detected_although_the_crc_is_the_same() {
    const BLOCK: usize = crate::BLOCK_BYTES as usize;
    for key in [&[], KEY] {
        let (store, repository) = new_repository(key).await;
        let first = ModelVolume::new(GIB).with(0..20, ModelVolume::ENDS_IN_CRC);
        let second = first.with([30], 4);
        back_up(&repository, "a", &first, None).await.unwrap();
        back_up(&repository, "b", &second, Some(("a", &first))).await.unwrap();
        let (object, content) = store.objects("packs/a/").into_iter().max_by_key(|(_, it)| it.len()).unwrap();
        let mut misplaced = content.to_vec();
        misplaced.copy_within(BLOCK..2 * BLOCK, 0);
        assert!(!key.is_empty() || crc32c::crc32c(&misplaced) == crc32c::crc32c(&content));
        store.set(&object, Some(misplaced.into()));
        for (id, volume) in [("a", &first), ("b", &second)] {
            assert!(verify(&repository, id).await.unwrap_err().is_damage());
            assert!(check_restore(&repository, id, "v", volume).await.unwrap_err().is_damage());
        }
    }
}

#[tokio::test]
async fn a_base_with_a_missing_object_or_a_damaged_index_leads_to_a_full_backup() {
    let (store, repository) = new_repository(&[]).await;
    let first = ModelVolume::new(GIB).with(0..20, 2);
    let second = first.with([3], 4);
    back_up(&repository, "a", &first, None).await.unwrap();
    for (object, content) in store.objects("").into_iter().filter(|(object, _)| object.contains('/')) {
        let mut damages = vec![None];
        if !object.starts_with("backups/") {
            damages.push(Some(content.slice(1..)));
            // Only a verification reads the data of the base.
            damages.extend((content.len() < 4096).then(|| Some(flipped(&content))));
        }
        for damage in damages {
            let copy = store.snapshot();
            copy.set(&object, damage);
            let repository = handle(copy, &[], tuning());
            let made = back_up(&repository, "b", &second, Some(("a", &first))).await.unwrap();
            assert!(!made.volumes[0].incremental, "{object}");
            check_restore(&repository, "b", "v", &second).await.unwrap();
        }
    }
}

#[tokio::test]
async fn an_unreadable_manifest_blocks_garbage_collection_until_it_is_deleted() {
    let (store, repository) = new_repository(&[]).await;
    let volume = ModelVolume::new(GIB).with(0..20, 2);
    back_up(&repository, "a", &volume, None).await.unwrap();
    back_up(&repository, "b", &volume, Some(("a", &volume))).await.unwrap();
    store.set(&store.keys("manifests/b.")[0], Some("garbage".into()));
    let shown = repository.list(&pb::ListBackupsRequest { backup: "b".into(), ..Default::default() }).await.unwrap();
    assert!(shown.backups[0].damage.contains("checksum mismatch"));

    let packs = store.keys("packs/");
    assert!(repository.delete("a", &Cleanup::default()).await.unwrap().warning.unwrap().contains("delete backup b"));
    assert_eq!(store.keys("packs/"), packs);
    assert_eq!(repository.delete("b", &Cleanup::default()).await.unwrap().warning, None);
    assert_eq!(store.keys(""), ["generation", "repository.json"]);
}

#[tokio::test]
async fn a_wrong_key_and_a_newer_format_are_refused() {
    let volume = ModelVolume::new(8).with([1], 1);
    let cases: [(&[u8], &[u8], &str); 3] =
        [(KEY, &[], "is encrypted; give"), (KEY, &[8; 32], "another key"), (&[], KEY, "is not encrypted")];
    for (key, wrong_key, message) in cases {
        let (store, repository) = new_repository(key).await;
        back_up(&repository, "a", &volume, None).await.unwrap();
        let wrong = handle(store.clone(), wrong_key, tuning());
        let objects = store.objects("");
        for error in [
            wrong.check().await.unwrap_err(),
            wrong.list(&Default::default()).await.unwrap_err(),
            verify(&wrong, "a").await.unwrap_err(),
            back_up(&wrong, "b", &volume, None).await.unwrap_err(),
            wrong.delete("a", &Cleanup::default()).await.unwrap_err(),
        ] {
            assert!(error.kind() == ErrorKind::Permanent && error.to_string().contains(message), "{error}");
        }
        // A lost descriptor is replaced only with the right key.
        store.set("repository.json", None);
        assert!(wrong.check().await.is_err());
        repository.check().await.unwrap();
        assert_eq!(store.objects(""), objects);

        store.set("repository.json", Some(r#"{"format":2,"more":true}"#.into()));
        assert!(verify(&repository, "a").await.unwrap_err().to_string().contains("has format 2"));
    }
}

#[tokio::test]
async fn encryption_hides_names_and_data() {
    for key in [&[], KEY] {
        let (store, repository) = new_repository(key).await;
        let volume = ModelVolume::new(8).with([1], 0x5a5a_5a5a_5a5a_5a5a);
        back_up_all(&repository, "a", &[("payroll", Arc::new(ModelSource::new(&volume, None)), None)]).await.unwrap();
        let all = store.objects("").into_values().collect::<Vec<_>>().concat();
        for secret in [b"payroll", b"ZZZZZZZ"] {
            assert_eq!(all.windows(secret.len()).any(|window| window == secret), key.is_empty());
        }
    }
}

#[tokio::test]
async fn a_metadata_backup_returns_its_stream_or_reports_damage() {
    let (store, repository) = new_repository(KEY).await;
    for length in [0, 5, 1 << 20, (5 << 19) + 1] {
        let content = Bytes::from([vec![0; length / 2], vec![9; length - length / 2]].concat());
        let chunks = stream::iter(content.chunks(700_000).map(|chunk| Ok(Bytes::copy_from_slice(chunk)))).boxed();
        let backup = pb::Backup { id: length.to_string(), ..Default::default() };
        let made = repository.backup_metadata(&backup, 1, chunks, &|_| {}).await.unwrap();
        assert!(made.metadata && made.encrypted && made.read_bytes == length as u64);
        let reader = repository.open_backup(&made.id).await.unwrap();
        let sink = Arc::new(MemorySink::default());
        reader.restore_metadata(sink.clone(), &|_| {}).await.unwrap();
        assert!(sink.concat() == content);
        for (object, pack) in store.objects(&format!("packs/{length}/")) {
            store.set(&object, Some(flipped(&pack)));
            assert!(verify(&repository, &made.id).await.unwrap_err().is_damage());
            store.set(&object, Some(pack));
        }
        verify(&repository, &made.id).await.unwrap();
    }
    let broken = stream::iter([Ok("half".into()), Err(crate::Error::transient("cut"))]).boxed();
    let backup = pb::Backup { id: "broken".into(), ..Default::default() };
    assert!(repository.backup_metadata(&backup, 1, broken, &|_| {}).await.is_err());
    assert!(verify(&repository, "broken").await.unwrap_err().is_not_found());
}

#[tokio::test]
async fn a_salvage_loses_exactly_what_it_lists() {
    let store = MemoryStore::default();
    let repository = handle(store.clone(), KEY, crate::repository::Tuning { pack_bytes: 8 << 20, ..tuning() });
    repository.check().await.unwrap();
    let volume = ModelVolume::new(GIB + 8).with((0..1024).chain([GIB + 1]), 2);
    let backup = back_up(&repository, "a", &volume, None).await.unwrap();
    let mut lost_blocks = Vec::new();
    for (key, content) in store.objects("packs/") {
        let mut damaged = content.to_vec();
        let sink = std::sync::Arc::new(MemorySink::default());
        damaged[content.len() / 3] ^= 1;
        store.set(&key, Some(damaged.into()));
        let losses = repository.open_backup("a").await.unwrap().salvage("v", sink.clone(), &|_| {}).await.unwrap();
        let mut expected = volume.clone();
        for range in losses.ranges(&backup.volumes[0], 10) {
            expected.trim(range.offset / 4096..(range.offset + range.length) / 4096);
            lost_blocks.push(range.length / 4096);
        }
        assert!(sink.holds(&expected), "{key}");
        store.set(&key, Some(content));
    }
    assert_eq!(lost_blocks, [256, GIB, GIB + 8], "a frame, a page and the index");
}
