//! FLUSH of volumes in writeback pools (safety rule S14).

use pflex_proto::ids::PoolId;

use super::*;

const CHUNK: u64 = 1 << 20;

fn writeback(cluster: &FakeCluster, marks: UnflushedMarks) -> Client {
    client_of(cluster, timeouts(), marks, true)
}

/// Opens another connection to the volume. It shares the cancellation token of the others, unless unflushed writes were
/// lost.
fn connect(client: &Client) -> VolumeBackend {
    let volume = client.volume.volume();
    VolumeBackend::new(Arc::clone(volume), volume.session(&CancellationToken::new()), AdmitAll)
}

/// Returns the PGs that the fake servers flushed since the last call, with the ids of their write caches.
fn flushed(cluster: &FakeCluster) -> Vec<(u32, u64)> {
    let mut flushes = std::mem::take(&mut cluster.shared().flushes);
    flushes.sort_unstable();
    flushes.into_iter().map(|(pg, volatility)| (pg.index.0, volatility.0)).collect()
}

#[tokio::test]
async fn a_flush_goes_to_every_pg_written_since_the_last_one_on_any_connection() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = writeback(&cluster, UnflushedMarks::disabled());
    client.volume.flush().await.unwrap();
    assert_eq!(flushed(&cluster), [], "nothing was written");
    for chunk in 0..32 {
        client.write(chunk * CHUNK, vec![1; 4096]).await.unwrap();
    }
    connect(&client).flush().await.unwrap();
    assert_eq!(flushed(&cluster), (0..PG_COUNT).map(|index| (index, 1)).collect::<Vec<_>>());
    client.volume.flush().await.unwrap();
    assert_eq!(flushed(&cluster), [], "nothing was written since");
    client.volume.write(ByteOffset(0), vec![2; 4096].into(), Durability::Stable).await.unwrap();
    client.volume.flush().await.unwrap();
    assert_eq!(flushed(&cluster), [], "a FUA write needs no flush");
    client.write(0, vec![3; 4096]).await.unwrap();
    client.volume.flush().await.unwrap();
    assert_eq!(flushed(&cluster).len(), 1);
}

#[tokio::test]
async fn in_a_sync_pool_nothing_is_sent() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, timeouts());
    client.write(0, vec![1; 4096]).await.unwrap();
    client.volume.flush().await.unwrap();
    assert_eq!(flushed(&cluster), []);
}

#[tokio::test]
async fn a_flush_of_lost_writes_fails_and_closes_all_connections() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = writeback(&cluster, UnflushedMarks::disabled());
    let session = client.volume.volume().session(&CancellationToken::new());
    let other = connect(&client);
    client.write(0, vec![1; 4096]).await.unwrap();
    cluster.lose_unflushed_writes();
    let error = client.volume.flush().await.unwrap_err();
    assert!(matches!(error, IoError::UnflushedWritesLost(_)), "{error}");
    assert!(session.is_cancelled(), "the export is closed");
    assert!(other.flush().await.is_err(), "a flush on another old connection fails too");
    assert!(client.volume.flush().await.is_err());

    let reconnected = connect(&client);
    reconnected.flush().await.unwrap();
    reconnected.write(ByteOffset(0), vec![2; 4096].into(), Durability::Policy).await.unwrap();
    reconnected.flush().await.unwrap();
    assert_eq!(flushed(&cluster).iter().map(|(_, memory)| *memory).collect::<Vec<_>>(), [2]);
}

#[tokio::test]
async fn a_changed_volatility_id_is_noticed_without_a_flush() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = writeback(&cluster, UnflushedMarks::disabled());
    client.write(0, vec![1; 4096]).await.unwrap();
    cluster.lose_unflushed_writes();
    client.write(0, vec![2; 4096]).await.unwrap();
    assert!(client.volume.flush().await.is_err(), "the first write may be lost");
    assert_eq!(flushed(&cluster), []);
}

#[tokio::test]
async fn a_restarted_client_flushes_with_the_earlier_volatility_id() {
    let cluster = FakeCluster::start(1, 1).await;
    let dir = tempfile::tempdir().unwrap();
    let marks = || UnflushedMarks::in_dir(dir.path().to_owned());
    let before = writeback(&cluster, marks());
    before.write(0, vec![1; 4096]).await.unwrap();
    drop(before);

    let kept = writeback_of_boot(&cluster, marks(), 2);
    assert_eq!(kept.volume.volume().unflushed_pgs(), 1);
    kept.volume.flush().await.unwrap();
    assert_eq!(flushed(&cluster).len(), 1, "what was acknowledged before the restart is covered");
    drop(kept);

    cluster.lose_unflushed_writes();
    cluster.publish();
    let lost = writeback_of_boot(&cluster, marks(), 3);
    let error = lost.volume.flush().await.unwrap_err();
    assert!(matches!(error, IoError::UnflushedWritesLost(_)), "the client cannot rule out a loss: {error}");
    connect(&lost).flush().await.unwrap();
    lost.engine.flush_all().await;
    drop(lost);

    let clean = writeback_of_boot(&cluster, marks(), 4);
    assert_eq!(clean.volume.volume().unflushed_pgs(), 0, "a graceful shutdown leaves nothing unflushed");
}

#[tokio::test]
async fn outdated_marks_of_clean_pgs_are_removed() {
    let cluster = FakeCluster::start(1, 1).await;
    let dir = tempfile::tempdir().unwrap();
    let client = writeback(&cluster, UnflushedMarks::in_dir(dir.path().to_owned()));
    client.write(0, vec![1; 4096]).await.unwrap();
    client.volume.flush().await.unwrap();
    cluster.lose_unflushed_writes();
    cluster.publish();
    client.volume.flush().await.unwrap();
    drop(client);
    let next = writeback_of_boot(&cluster, UnflushedMarks::in_dir(dir.path().to_owned()), 2);
    next.volume.flush().await.unwrap();
    assert_eq!(next.volume.volume().unflushed_pgs(), 0);
}

#[tokio::test]
async fn a_mark_file_that_cannot_be_read_fails_the_first_flush() {
    let cluster = FakeCluster::start(1, 1).await;
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(format!("unflushed-{}.json", VOLUME.0)), "{").unwrap();
    let client = writeback(&cluster, UnflushedMarks::in_dir(dir.path().to_owned()));
    assert!(client.volume.flush().await.is_err());
    connect(&client).flush().await.unwrap();
}

#[tokio::test]
async fn after_a_volume_move_a_flush_fails_only_for_writes_that_the_old_pool_lost_before() {
    for is_lost_before in [false, true] {
        let cluster = FakeCluster::start(1, 1).await;
        let client = writeback(&cluster, UnflushedMarks::disabled());
        client.write(0, vec![1; 4096]).await.unwrap();
        if is_lost_before {
            cluster.lose_unflushed_writes();
            cluster.publish();
        }
        let spec = client.volume.volume().spec();
        let layout = Layout { pool: PoolId(POOL.0 + 1), ..spec.layout };
        client.engine.volume(VolumeSpec { layout, ..(*spec).clone() }, &client.keeper.auth(VOLUME));
        cluster.lose_unflushed_writes();
        cluster.publish();
        assert_eq!((client.volume.flush().await.is_err(), flushed(&cluster)), (is_lost_before, vec![]));
    }
}

fn writeback_of_boot(cluster: &FakeCluster, marks: UnflushedMarks, boot: u64) -> Client {
    client_of_boot(cluster, timeouts(), marks, true, boot)
}
