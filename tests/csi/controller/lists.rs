//! Lists and capacity.

use pflex_csi::pb::{volume_capability::access_mode::Mode, *};
use tonic::Code;

use super::driver::*;

pub(super) async fn pages_survive_deletions(driver: &Driver) {
    let mut volumes = Vec::new();
    let mut snapshots = Vec::new();
    for n in 0..3 {
        volumes.push(driver.volume(&format!("paged{n}")).await);
        snapshots.push(driver.snapshot(&format!("page{n}"), &volumes[0]).await.unwrap().snapshot_id);
    }
    let list_snapshots = async |source: &str, starting_token| {
        let source_volume_id = source.into();
        let page =
            call!(driver.list_snapshots(ListSnapshotsRequest { max_entries: 2, starting_token, source_volume_id }));
        let page = page.unwrap();
        let ids: Vec<_> = page.entries.into_iter().map(|entry| entry.snapshot.unwrap().snapshot_id).collect();
        (ids, page.next_token)
    };
    let (first, token) = list_snapshots(&volumes[0], String::new()).await;
    assert_eq!(first, snapshots[..2]);
    driver.delete_snapshot(&snapshots[1]).await.unwrap();
    for source in [volumes[0].as_str(), ""] {
        assert_eq!(list_snapshots(source, token.clone()).await, (snapshots[2..].to_vec(), String::new()));
    }
    for source in [&volumes[1], "nonsense", &foreign(&volumes[0])] {
        assert_eq!(list_snapshots(source, String::new()).await, Default::default());
    }
    assert_eq!(call!(driver.list_snapshots(ListSnapshotsRequest { snapshot_id: "none".into() })).unwrap().entries, []);

    let list = async |max_entries, token: &str| {
        call!(driver.list_volumes(ListVolumesRequest { max_entries, starting_token: token.into() }))
    };
    let ids = |page: &ListVolumesResponse| -> Vec<String> {
        page.entries.iter().map(|entry| entry.volume.clone().unwrap().volume_id).collect()
    };
    let all = list(0, "").await.unwrap();
    assert!(ids(&all).ends_with(&volumes) && all.next_token.is_empty(), "{all:?}");
    let first = list(i32::try_from(all.entries.len()).unwrap() - 1, "").await.unwrap();
    driver.delete(&volumes[0]).await.unwrap();
    driver.delete(&volumes[1]).await.unwrap();
    let last = list(1, &first.next_token).await.unwrap();
    assert_eq!((ids(&last), last.next_token), (volumes[2..].to_vec(), String::new()));
    refused(list(0, "7").await, Code::Aborted, "token");
    refused(list(0, &foreign(&first.next_token)).await, Code::Aborted, "token");
    refused(list(-1, "").await, Code::InvalidArgument, "negative");
}

pub(super) async fn capacity_follows_the_pool(driver: &Driver) {
    let capacity = async |capability, parameters: &[(&str, &str)]| {
        let volume_capabilities = vec![capability];
        let parameters = map(parameters);
        call!(driver.get_capacity(GetCapacityRequest { volume_capabilities, parameters }))
    };
    let any = || mount("", Mode::Unknown);
    let before = capacity(any(), &[]).await.unwrap();
    assert!((1..=GIB).contains(&before.available_capacity), "{before:?}");
    assert_eq!(capacity(any(), &[("pool", "other")]).await.unwrap().available_capacity, 0);
    assert_eq!(capacity(mount("", Mode::MultiNodeMultiWriter), &[]).await.unwrap().available_capacity, 0);
    assert_eq!(capacity(mount("xfs", Mode::SingleNodeWriter), &[]).await.unwrap().minimum_volume_size, Some(300 * MIB));
    refused(capacity(any(), &[("tier", "gold")]).await, Code::InvalidArgument, "unknown parameter");

    let maximum = before.maximum_volume_size.unwrap();
    refused(driver.create(request("largest", maximum + 1)).await, Code::ResourceExhausted, "over-commit");
    let largest = driver.create(request("largest", maximum)).await.unwrap();
    assert_eq!(capacity(any(), &[]).await.unwrap().maximum_volume_size, Some(0));
    driver.delete(&largest.volume_id).await.unwrap();
}
