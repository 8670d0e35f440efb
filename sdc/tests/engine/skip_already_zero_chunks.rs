//! Zeroing ranges that are already zeros takes one query per device and no write (safety rule S13).

use pflex_proto::data::{WriteKind, ZEROS_SINCE};

use super::*;

const MIB: u64 = 1 << 20;
const HOLES: ZeroOptions = ZeroOptions { durability: Durability::Policy, keep_provisioned: false, only_if_fast: false };

/// Starts a cluster of two devices, each the primary of half of the PGs.
async fn cluster_with_version(version: u16) -> FakeCluster {
    let cluster = FakeCluster::start(2, 1).await;
    cluster.shared().protocol_version = version;
    cluster.promote_some(DeviceId(2), |pg| pg.index.0 % 2 == 1);
    cluster.publish();
    cluster
}

fn take_counts(cluster: &FakeCluster) -> (u64, Vec<(WriteKind, u32, bool)>) {
    let mut shared = cluster.shared();
    (std::mem::take(&mut shared.zeros_queries), std::mem::take(&mut shared.writes))
}

#[tokio::test]
async fn a_range_that_nothing_was_written_to_is_trimmed_and_zeroed_without_a_write() {
    let cluster = cluster_with_version(ZEROS_SINCE).await;
    let client = client(&cluster, timeouts());
    // The largest range of one query, and a larger one: with extended headers, NBD can trim a whole volume at once.
    for (length, queries) in [((4 << 30) - BLOCK, 2), (1 << 40, 2 * 256)] {
        client.volume.trim(ByteRange::new(5 * BLOCK, length), Durability::Stable).await.unwrap();
        assert_eq!(take_counts(&cluster), (queries, Vec::new()));
    }
    client.volume.write_zeroes(ByteRange::new(777, 100 * MIB), HOLES).await.unwrap();
    assert_eq!(take_counts(&cluster), (2, Vec::new()), "not even where the range ends inside a block");
    assert_eq!(client.volume.volume().writes_in_flight(), 0);
    client.volume.write_zeroes(ByteRange::new(0, MIB), ZeroOptions { keep_provisioned: true, ..HOLES }).await.unwrap();
    assert_eq!(
        take_counts(&cluster),
        (0, vec![(WriteKind::ZeroNoHole, MIB as u32, false)]),
        "provisioned zeros are written"
    );
}

#[tokio::test]
async fn only_chunks_with_data_are_trimmed() {
    let cluster = cluster_with_version(ZEROS_SINCE).await;
    let client = client(&cluster, timeouts());
    for chunk in [3, 4, 70, 99] {
        client.write(chunk * MIB, pattern(MIB as usize, 1)).await.unwrap();
    }
    take_counts(&cluster);
    let written = || client.volume.volume().statistics().counters()[3];
    let before = written();
    client.volume.trim(ByteRange::new(4 * MIB, 95 * MIB), Durability::Policy).await.unwrap();
    assert_eq!(written(), before, "trimmed bytes do not count as written");
    assert_eq!(take_counts(&cluster), (2, vec![(WriteKind::Trim, MIB as u32, false); 2]));
    for (chunk, stays) in [(3, true), (4, false), (70, false), (99, true)] {
        let expected = if stays { pattern(MIB as usize, 1) } else { vec![0; MIB as usize] };
        assert!(client.read(chunk * MIB, MIB).await.unwrap() == expected, "chunk {chunk}");
    }
}

#[tokio::test]
async fn an_older_release_is_sent_writes_and_moved_primaries_are_found() {
    let cluster = cluster_with_version(ZEROS_SINCE - 1).await;
    let older = client(&cluster, timeouts());
    older.volume.trim(ByteRange::new(0, 50 * MIB), Durability::Policy).await.unwrap();
    let (queries, writes) = take_counts(&cluster);
    assert_eq!((queries, writes.len()), (0, 50), "an older release");

    let cluster = cluster_with_version(ZEROS_SINCE).await;
    let client = client(&cluster, timeouts());
    client.write(7 * MIB, pattern(4096, 1)).await.unwrap();
    take_counts(&cluster);
    // Swap the primaries without notifying the client, which must repeat its queries at the new ones.
    cluster.promote_some(DeviceId(1), |pg| pg.index.0 % 2 == 1);
    cluster.promote_some(DeviceId(2), |pg| pg.index.0 % 2 == 0);
    client.volume.trim(ByteRange::new(0, 50 * MIB), Durability::Policy).await.unwrap();
    assert_eq!(take_counts(&cluster), (2, vec![(WriteKind::Trim, MIB as u32, false)]));
    assert_eq!(client.read(7 * MIB, 4096).await.unwrap(), vec![0; 4096]);
}
