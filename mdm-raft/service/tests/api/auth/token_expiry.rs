//! Log time after an outage of all MDMs, during which the servers kept advancing it (safety rule S20).

use std::time::Duration;

use pflex_common::mdm::MdmError;
use pflex_proto::pb::{
    ComponentKind, IssueTokensReply, IssueTokensRequest, RegisterRequest, discovery_client::DiscoveryClient,
    tokens_client::TokensClient,
};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB, TIMEOUT},
};

/// A simulated cluster outage far longer than the test, so only a heartbeat can explain the clock's jump.
const OUTAGE_MS: u64 = 600_000;

async fn issue(cluster: &Cluster, sdc: u32, volume: u64) -> Result<IssueTokensReply, MdmError> {
    let issued = cluster.client.write(TIMEOUT, |connection, request| async move {
        let message = IssueTokensRequest {
            request: Some(request),
            sdc_id: sdc,
            process_id: vec![9; 16],
            volume_ids: vec![volume],
            plans: Vec::new(),
            encrypts: true,
        };
        TokensClient::new(connection).issue(message).await
    });
    issued.await
}

#[tokio::test(flavor = "multi_thread")]
async fn new_tokens_are_valid_on_servers_whose_log_time_is_ahead() {
    let cluster = Cluster::start(3).await;
    cluster.create_pool("p", 8).await;
    let one = FakeSds::create(&cluster, 1).await;
    let _two = FakeSds::create(&cluster, 2).await;
    let volume = cluster.create_volume("v", GIB).await.unwrap().id;
    let sdc = cluster.create_sdc("c").await;
    cluster.map_volume("v", "c").await;
    let registered = cluster.client.read(TIMEOUT, |connection| async move {
        let message = RegisterRequest {
            kind: ComponentKind::Sdc.into(),
            name: "c".into(),
            process_id: vec![9; 16],
            ..Default::default()
        };
        DiscoveryClient::new(connection).register(message).await
    });
    registered.await.unwrap();

    let mut stamp = one.stamp.clone();
    let ahead = stamp.wait_for(|stamp| stamp.0 > 0).await.unwrap().0 + OUTAGE_MS;
    one.behavior.send_modify(|behavior| behavior.log_time_ms = ahead);
    let caught_up = tokio::time::timeout(Duration::from_secs(20), stamp.wait_for(|stamp| stamp.0 >= ahead)).await;
    caught_up.expect("the leader's log time catches up with the heartbeat").unwrap();
    let tokens = issue(&cluster, sdc, volume).await.unwrap().tokens;
    assert!(tokens[0].expires_log_ms > ahead, "{} is expired at {ahead}", tokens[0].expires_log_ms);

    // The advanced cluster clock survives a leader change, because a Raft log entry has replicated it.
    cluster.stop_leader().await;
    one.behavior.send_modify(|behavior| behavior.log_time_ms = 0);
    let tokens = issue(&cluster, sdc, volume).await.unwrap().tokens;
    assert!(tokens[0].expires_log_ms > ahead);

    // The MDM ignores an implausibly large log time (cluster clock value) in a server's heartbeat.
    one.behavior.send_modify(|behavior| behavior.log_time_ms = u64::MAX);
    stamp.changed().await.unwrap();
    stamp.changed().await.unwrap();
    assert!(stamp.borrow_and_update().0 < ahead + OUTAGE_MS);
    cluster.stop().await;
}
