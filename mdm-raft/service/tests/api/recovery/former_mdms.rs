//! MDMs from before a restore stop when the restored cluster finds them (safety rule S39).

use std::time::Duration;

use pflex_common::{
    mdm::MdmClient,
    net::{Dial as _, Endpoint, TlsContext},
};
use pflex_mdm::daemon::{self, MdmConfig};
use pflex_proto::{
    grpc_error_status,
    health::Code,
    ids::ClusterGeneration,
    pb::{ClusterStatusRequest, ErrorCause, cluster_client::ClusterClient},
    rpc,
};

use super::restore::back_up;
use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, TIMEOUT},
};

async fn wait_until_superseded(api: &Endpoint) {
    let mut client = ClusterClient::new(api.channel(&TlsContext::plaintext()));
    loop {
        let refusal = client.status(ClusterStatusRequest { stale: true }).await.err();
        if refusal.as_ref().and_then(grpc_error_status::cause) == Some(ErrorCause::Superseded) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_restored_at_another_address_stops_the_former_mdms_once_a_server_follows_it() {
    let old = Cluster::start(3).await;
    FakeSds::create(&old, 1).await.kill();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    let former = old.client.members();
    back_up(&old, &path).await;
    // One former MDM is in the restored MDM's configuration, and its peers may know only from it.
    let mut restored = old.joining_member(7, former[..1].to_vec());
    let generation = daemon::restore(&MdmConfig::try_from(restored.file.clone()).unwrap(), &path).unwrap().generation;
    restored.start();
    let client = MdmClient::new("test", vec![restored.api()], &TlsContext::plaintext());
    let status = async || client.call(TIMEOUT, rpc::Cluster::status, &ClusterStatusRequest::default()).await.unwrap();
    assert!(generation > ClusterGeneration(1) && status().await.recovering);
    old.create_domain("a-trial-restore-stops-nothing").await.unwrap();

    client.set_generation(generation);
    let _server = FakeSds::start_after_restore(&client, 1, 2, Vec::new()).await;
    for api in &former {
        wait_until_superseded(api).await;
    }
    while !status().await.has(Code::FormerMdm) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    restored.stop().await;

    let mut members = [1, 2, 3].map(|id| old.take_member(id));
    for member in &mut members {
        member.stop().await;
    }
    members[0].start();
    wait_until_superseded(&former[0]).await;
    members[0].stop().await;
}
