//! New connections and probes, to servers that are dead, slow or stalled.

use std::time::Duration;

use pflex_proto::ids::DeviceId;
use pflex_sdc::engine::IoTimeouts;

use crate::{client, fake_sds::FakeCluster, pattern, timeouts};

#[tokio::test]
async fn a_failed_probe_gives_the_reason_of_the_operating_system() {
    let mut cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, timeouts());
    cluster.kill_device(DeviceId(1)).await;
    let why = client.engine.probe(DeviceId(1)).await.unwrap_err();
    assert!(why.contains("Connection refused"), "{why}");
}

#[tokio::test]
async fn a_server_whose_handshakes_all_outlast_the_timeout_still_serves() {
    let cluster = FakeCluster::start(1, 1).await;
    cluster.shared().accept_delay = |_| Duration::from_millis(200);
    let client = client(&cluster, IoTimeouts { connect_timeout: Duration::from_millis(20), ..timeouts() });
    client.write(0, pattern(4096, 1)).await.unwrap();
    assert_eq!(client.read(0, 4096).await.unwrap(), pattern(4096, 1));
}

#[tokio::test]
async fn a_server_that_stalls_during_a_probe_is_not_taken_for_a_small_mtu() {
    let cluster = FakeCluster::start(1, 1).await;
    cluster.shared().accept_delay = |earlier| Duration::from_secs(earlier * 3600);
    let client = client(&cluster, IoTimeouts { connect_timeout: Duration::from_millis(500), ..timeouts() });
    assert_eq!(client.engine.probe(DeviceId(1)).await.unwrap_err(), "no connection within 500 ms");
}

#[tokio::test]
async fn an_idle_connection_is_closed_and_the_next_request_opens_another() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, IoTimeouts { idle_timeout: Duration::from_millis(1), ..timeouts() });
    client.write(0, pattern(4096, 1)).await.unwrap();
    let deadline = std::time::Instant::now() + timeouts().io_deadline;
    while cluster.shared().connections < 2 {
        assert!(std::time::Instant::now() < deadline, "the first connection stays open");
        tokio::time::sleep(Duration::from_millis(600)).await;
        assert_eq!(client.read(0, 4096).await.unwrap(), pattern(4096, 1));
    }
}
