//! Fencing of abandoned writes: later overlapping writes wait until the abandoned one can no longer execute.

use pflex_proto::{
    ids::ChunkIndex,
    sizes_and_chunk_to_pg::{CHUNK_SIZE, pg_of},
};

use super::*;

#[tokio::test]
async fn a_write_behind_an_unfenceable_write_fails_at_its_deadline() {
    let mut cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, IoTimeouts { io_deadline: Duration::from_secs(5), ..timeouts() });
    client.write(0, pattern(4096, 1)).await.unwrap();
    cluster.shared().faults.mute = 1000;
    let arrived = async {
        while cluster.shared().writes.len() < 2 {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        outcome = client.write(0, pattern(4096, 2)) => panic!("the write got no reply, yet it ended with {outcome:?}"),
        () = arrived => {}
    }
    cluster.kill_device(DeviceId(1)).await;
    let started = Instant::now();
    let second = tokio::time::timeout(Duration::from_secs(20), client.write(0, pattern(4096, 3))).await;
    let error = second.expect("the deadline also covers the wait for the range lock").unwrap_err();
    assert!(matches!(&error, IoError::Failed(why) if why.contains("IO timed out after")), "{error}");
    assert!(started.elapsed() >= Duration::from_millis(4_950));
    // A later write waits only for the abandoned write, not for the one that timed out behind it.
    cluster.shared().faults.mute = 0;
    cluster.start_device(DeviceId(1)).await;
    let ended = Instant::now() + Duration::from_secs(20);
    while client.write(0, pattern(4096, 4)).await.is_err() {
        assert!(Instant::now() < ended, "the range lock is never released");
    }
    assert_eq!(client.read(0, 4096).await.unwrap(), pattern(4096, 4));
}

#[tokio::test]
async fn a_write_without_a_deadline_behind_an_unfenceable_write_is_reported_and_ends_at_an_unmap() {
    let mut cluster = FakeCluster::start(1, 1).await;
    let mut client = client(&cluster, IoTimeouts { io_deadline: Duration::from_millis(100), ..timeouts() });
    client.volume.set_deadline(Duration::MAX);
    cluster.shared().faults.mute = 1000;
    let until = async |reached: &dyn Fn() -> bool| {
        let ended = Instant::now() + Duration::from_secs(30);
        while !reached() {
            assert!(Instant::now() < ended, "the condition is never reached");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let shared = Arc::clone(&cluster.shared);
    let volume = client.volume.volume();
    let has_arrived = || !shared.lock().unwrap().writes.is_empty();
    let mut abandoned = Box::pin(client.write(0, pattern(4096, 1)));
    tokio::select! {
        outcome = &mut abandoned => panic!("the write got no reply, yet it ended with {outcome:?}"),
        () = until(&has_arrived) => {}
    }
    cluster.kill_device(DeviceId(1)).await;
    drop(abandoned);
    let unmap = async {
        until(&|| volume.statistics().long_wait().is_some()).await;
        volume.close();
    };
    let (outcome, ()) = tokio::join!(client.write(0, pattern(4096, 2)), unmap);
    assert!(matches!(outcome, Err(IoError::Unmapped(_))), "{outcome:?}");
}

/// The write was planned before a PG split, and then sent to the new PG. A newer epoch of the original PG does not
/// fence it.
#[tokio::test]
async fn an_abandoned_write_is_fenced_in_the_pg_that_it_was_sent_to() {
    let mut cluster = FakeCluster::start(2, 1).await;
    let client = Arc::new(client(&cluster, timeouts()));
    let moves = |index: &u64| pg_of(VtreeId(9), ChunkIndex(*index), 2 * PG_COUNT).0 >= PG_COUNT;
    let offset = (0..).find(moves).expect("half of all chunks") * u64::from(CHUNK_SIZE);
    client.write(offset, pattern(4096, 1)).await.unwrap();
    cluster.split_pgs();
    cluster.publish();
    let retries = client.retries();
    let writing = Arc::clone(&client);
    let again = pattern(4096, 2);
    let abandoned = tokio::spawn(async move { writing.write(offset, again).await });
    let until = async |what: &str, reached: &dyn Fn() -> bool| {
        let ended = Instant::now() + Duration::from_secs(20);
        while !reached() {
            assert!(Instant::now() < ended, "{what}");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    until("the write is refused for the old PG", &|| client.retries() > retries + 1).await;
    cluster.shared().faults.mute = 1000;
    let requests = cluster.shared().writes.len();
    client.set_pg_count(2 * PG_COUNT);
    until("the write is executed but not answered", &|| cluster.shared().writes.len() > requests).await;
    cluster.kill_device(DeviceId(1)).await;
    abandoned.abort();
    cluster.promote_some(DeviceId(2), |pg| pg.index.0 < PG_COUNT);
    cluster.publish();
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(client.volume.volume().writes_in_flight(), 1, "the abandoned write is not fenced yet");
    cluster.shared().faults.mute = 0;
    cluster.start_device(DeviceId(1)).await;
    client.write(offset, pattern(4096, 3)).await.unwrap();
    assert_eq!(client.read(offset, 4096).await.unwrap(), pattern(4096, 3));
}
