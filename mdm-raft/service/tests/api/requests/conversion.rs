//! Orders to convert a device that the MDM refuses.

use pflex_proto::{
    grpc_error_status::Reason,
    pb::{ConvertDeviceRequest, topology_client::TopologyClient},
};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, TIMEOUT},
};

/// Like a server of release 0.4.0, the fake one does not say where its device's metadata is.
#[tokio::test(flavor = "multi_thread")]
async fn the_device_of_an_older_server_is_not_converted() {
    let cluster = Cluster::start(1).await;
    cluster.create_pool("p", 8).await;
    let _server = FakeSds::create(&cluster, 1).await;
    let convert = async |device_id| {
        let call = cluster.client.write(TIMEOUT, |connection, request| async move {
            let request = ConvertDeviceRequest { request: Some(request), device_id };
            TopologyClient::new(connection).convert_device(request).await
        });
        call.await.unwrap_err()
    };
    assert_eq!(convert(2).await.reason(), Some(Reason::NotFound));
    loop {
        let refusal = convert(1).await;
        assert_eq!(refusal.reason(), Some(Reason::Precondition));
        if !refusal.to_string().contains("has not reported") {
            break assert!(refusal.to_string().contains("upgrade it first"), "{refusal}");
        }
        tokio::task::yield_now().await;
    }
    cluster.stop().await;
}
