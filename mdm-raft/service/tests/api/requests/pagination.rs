//! A paginated list has the same rows as the unpaginated one.

use pflex_proto::pb::{ListRequest, lists_client::ListsClient};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB, TIMEOUT},
};

#[tokio::test(flavor = "multi_thread")]
async fn volumes_are_streamed_and_the_stream_ends() {
    let cluster = Cluster::start(1).await;
    cluster.create_pool("p", 8).await;
    let _servers = (FakeSds::create(&cluster, 1).await, FakeSds::create(&cluster, 2).await);
    let created = [cluster.create_volume("a", GIB).await.unwrap(), cluster.create_volume("b", GIB).await.unwrap()];
    let pages = cluster
        .client
        .read(TIMEOUT, |connection| async move { ListsClient::new(connection).volumes(ListRequest::default()).await });
    let mut pages = pages.await.unwrap();
    assert_eq!(pages.message().await.unwrap().unwrap().volumes, created);
    assert_eq!(pages.message().await.unwrap(), None);
    cluster.stop().await;
}
