//! The stream on which a server takes the leader's orders for snapshot barriers.

use pflex_proto::pb::{LayersHello, LayersReport, cuts_client::CutsClient, layers_report::Report};
use tokio_stream::StreamExt as _;

use super::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, TIMEOUT},
};

/// A displaced stream that stayed open would get no orders, and every snapshot would fail.
#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_another_displaces_ends() {
    let cluster = Cluster::start(1).await;
    let server = FakeSds::create(&cluster, 1).await;
    let open = || {
        cluster.client.read(TIMEOUT, |connection| {
            let hello = Report::Hello(LayersHello { sds_id: server.id, process_id: server.process.clone() });
            let reports = tokio_stream::once(LayersReport { report: Some(hello) }).chain(tokio_stream::pending());
            async move { CutsClient::new(connection).follow(reports).await }
        })
    };
    let mut displaced = open().await.unwrap();
    let _newer = open().await.unwrap();
    let ended = async { while displaced.message().await.is_ok_and(|order| order.is_some()) {} };
    tokio::time::timeout(std::time::Duration::from_secs(30), ended).await.unwrap();
    cluster.stop().await;
}
