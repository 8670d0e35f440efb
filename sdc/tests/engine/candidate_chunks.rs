//! Block status and discards take requests in proportion to a volume's data, and never miss any of it.

use pflex_proto::data::CANDIDATES_SINCE;
use pflex_proto::ids::{ChunkId, ChunkIndex};

use super::*;

const MIB: u64 = 1 << 20;
const HUGE: u64 = 100 << 40;

/// Starts two devices, each the primary of half of the PGs, with data in the first block of each of `chunks`.
async fn cluster_with(version: u16, chunks: &[u64]) -> FakeCluster {
    let cluster = FakeCluster::start(2, 1).await;
    cluster.shared().protocol_version = version;
    for index in chunks {
        let chunk = ChunkId { vtree: VtreeId(9), layer: LayerId(0), index: ChunkIndex(*index) };
        cluster.shared().chunks.insert(chunk, vec![1; BLOCK as usize]);
    }
    cluster.promote_some(DeviceId(2), |pg| pg.index.0 % 2 == 1);
    cluster.publish();
    cluster
}

/// Walks the first `size` bytes with block status requests, and returns the chunks in which data starts.
async fn chunks_with_data(client: &Client, size: u64) -> Vec<u64> {
    let mut offset = 0;
    let mut found = Vec::new();
    while offset < size {
        for extent in client.volume.extents(ByteRange::new(offset, size - offset), 1000).await.unwrap() {
            if extent.state == ExtentState::Data {
                assert_eq!(extent.length.0, BLOCK, "at {offset}");
                found.push(offset / MIB);
            }
            offset += extent.length.0;
        }
    }
    assert_eq!(offset, size);
    found
}

/// Returns the number of ranged queries, and of all other requests.
fn counts(cluster: &FakeCluster) -> (u64, u64) {
    let shared = cluster.shared();
    (shared.candidate_queries, shared.requests + shared.zeros_queries)
}

#[tokio::test]
async fn block_status_of_100_tib_asks_each_device_once_and_then_only_about_data() {
    let chunks = [0, 7, 1 << 20, HUGE / MIB - 1];
    let cluster = cluster_with(CANDIDATES_SINCE, &chunks).await;
    assert_eq!(chunks_with_data(&client(&cluster, timeouts()), HUGE).await, chunks);
    assert_eq!(counts(&cluster), (2, 4));
}

#[tokio::test]
async fn pages_miss_nothing() {
    let chunks: Vec<_> = (0..3000).map(|nth| nth * nth).collect();
    let cluster = cluster_with(CANDIDATES_SINCE, &chunks).await;
    assert_eq!(chunks_with_data(&client(&cluster, timeouts()), HUGE).await, chunks);
    let (ranged, others) = counts(&cluster);
    assert!(ranged <= 16 && others < 3500, "{ranged} ranged queries, {others} others");
}

#[tokio::test]
async fn an_older_server_is_asked_about_each_chunk() {
    let cluster = cluster_with(CANDIDATES_SINCE - 1, &[3, 1500]).await;
    assert_eq!(chunks_with_data(&client(&cluster, timeouts()), 2000 * MIB).await, [3, 1500]);
    assert_eq!(counts(&cluster), (0, 2000));
}

#[tokio::test]
async fn no_data_is_missed_with_stale_routes_unless_a_device_claims_foreign_pgs() {
    let chunks: Vec<_> = (0..40).map(|nth| nth * 5).collect();
    for planted in [false, true] {
        let cluster = cluster_with(CANDIDATES_SINCE, &chunks).await;
        cluster.promote(Some(DeviceId(1)));
        cluster.publish();
        cluster.promote_some(DeviceId(2), |pg| pg.index.0 == 2);
        cluster.shared().faults.cover_all_pgs = planted;
        let found = chunks_with_data(&client(&cluster, timeouts()), 200 * MIB).await;
        assert_eq!(found == chunks, !planted, "{found:?}");
    }
}

#[tokio::test]
async fn discarding_100_tib_writes_only_to_chunks_with_data_and_uses_few_operation_ids() {
    let cluster = cluster_with(CANDIDATES_SINCE, &[]).await;
    let client = client(&cluster, timeouts());
    let offsets = [5 * MIB, 1 << 40, HUGE - BLOCK];
    for offset in offsets {
        client.write(offset, vec![1; BLOCK as usize]).await.unwrap();
    }
    let before = counts(&cluster).1;
    let low_water = cluster.shared().highest_low_water;
    client.volume.trim(ByteRange::new(0, HUGE), Durability::Policy).await.unwrap();
    let (ranged, others) = counts(&cluster);
    assert!(ranged == 2 && others - before <= 3 + 4, "{ranged} ranged queries, {} others", others - before);
    assert_eq!(client.volume.volume().writes_in_flight(), 0);
    for offset in offsets {
        assert_eq!(client.read(offset, BLOCK).await.unwrap(), vec![0; BLOCK as usize]);
    }
    client.write(0, vec![1; BLOCK as usize]).await.unwrap();
    let shared = cluster.shared();
    assert!(shared.highest_low_water.0 < low_water.0 + 10 && shared.below_low_water.is_empty());
}

#[tokio::test]
async fn a_discard_of_holes_still_needs_write_access() {
    let cluster = cluster_with(CANDIDATES_SINCE, &[]).await;
    client(&cluster, timeouts()).volume.trim(ByteRange::new(0, HUGE), Durability::Policy).await.unwrap();
    let shared = cluster.shared();
    assert_eq!((shared.zeros_queries, shared.writes.len()), (1, 0), "a zeros query is authorised as a write");
}
