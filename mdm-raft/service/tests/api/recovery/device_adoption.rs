//! Disks of a silent server that another server asks for (safety rule S37).

use pflex_proto::pb::{AdoptDeviceRequest, ConfirmOffRequest, recovery_client::RecoveryClient};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, TIMEOUT},
};

#[tokio::test(flavor = "multi_thread")]
async fn silence_does_not_free_the_disk_of_a_server_that_would_go_on_writing() {
    // An MDM that has never run holds off the content checks, which would refuse the older server.
    let cluster = Cluster::start_first(2, 3, Default::default()).await;
    cluster.create_pool("p", 8).await;
    let older = FakeSds::create_of_release(&cluster, 1, "0.6.0").await;
    let current = FakeSds::create_of_release(&cluster, 2, env!("CARGO_PKG_VERSION")).await;
    let taker = FakeSds::create(&cluster, 3).await;
    for owner in [&older, &current] {
        owner.stamp.clone().wait_for(|stamp| stamp.0 > 0).await.unwrap();
        owner.behavior.send_modify(|behavior| behavior.silent = true);
    }
    taker.wait_for_map(|map| map.sds.values().filter(|sds| !sds.alive).count() == 2).await;
    let refusal = async |n: u8| {
        let request = AdoptDeviceRequest {
            sds_id: taker.id,
            process_id: taker.process.clone(),
            device_uuid: vec![n; 16],
            incarnation: 1,
            check_only: true,
            ..Default::default()
        };
        let call = cluster.client.write(TIMEOUT, |connection, id| {
            let request = AdoptDeviceRequest { request: Some(id), ..request.clone() };
            async move { RecoveryClient::new(connection).adopt_device(request).await }
        });
        call.await.unwrap_err().to_string()
    };
    assert!(refusal(1).await.contains("pflex sds confirm-off s1"));
    assert!(refusal(2).await.contains("has been down for"));

    let confirm = || {
        cluster.client.write(TIMEOUT, |connection, id| async move {
            let request = ConfirmOffRequest { request: Some(id), sds: vec!["s1".to_owned()] };
            RecoveryClient::new(connection).confirm_off(request).await
        })
    };
    // The word is refused until the last heartbeat is some seconds old.
    let confirmed = async {
        while confirm().await.is_err() {
            tokio::time::sleep(TIMEOUT.deadline / 100).await;
        }
    };
    tokio::time::timeout(TIMEOUT.deadline, confirmed).await.unwrap();
    assert!(refusal(1).await.contains("has been down for"));
    cluster.stop().await;
}
