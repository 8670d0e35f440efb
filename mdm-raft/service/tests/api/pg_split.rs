//! PG split: it arrives as one map update, repeating the request is harmless, and clients without support are named.

use pflex_common::mdm::MdmError;
use pflex_proto::{
    grpc_error_status::Reason,
    ids::{PgId, PgIndex},
    pb::{
        ComponentKind, ListRequest, MapUpdate, Pool, RegisterReply, RegisterRequest, SetPgCountRequest,
        admin_client::AdminClient, discovery_client::DiscoveryClient,
    },
};
use uuid::Uuid;

use crate::{
    map_watch::delivery::open_with_retry,
    testing::{
        fake_sds::FakeSds,
        mdm_cluster::{Cluster, GIB, TIMEOUT},
    },
};

async fn set_pg_count(cluster: &Cluster, pool: &str, pg_count: u32) -> Result<Pool, MdmError> {
    let split = cluster.client.write(TIMEOUT, |connection, request| {
        let message = SetPgCountRequest { request: Some(request), pool: pool.to_owned(), pg_count, automatic: false };
        async move { AdminClient::new(connection).set_pg_count(message).await }
    });
    split.await
}

async fn register_sdc(cluster: &Cluster, name: &str, follows_doubling: bool) -> Result<RegisterReply, MdmError> {
    let message = RegisterRequest {
        kind: ComponentKind::Sdc.into(),
        name: name.to_owned(),
        process_id: Uuid::new_v4().as_bytes().to_vec(),
        follows_doubling,
        ..Default::default()
    };
    let registered = cluster.client.read(TIMEOUT, |connection| {
        let message = message.clone();
        async move { DiscoveryClient::new(connection).register(message).await }
    });
    registered.await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_gets_the_pool_and_all_its_pgs_in_one_update() {
    let cluster = Cluster::start(3).await;
    cluster.create_pool("p", 512).await;
    let one = FakeSds::create(&cluster, 1).await;
    let two = FakeSds::create(&cluster, 2).await;
    cluster.create_volume("v", GIB).await.unwrap();
    let before = one.wait_for_map(|map| map.pgs.len() == 512 && map.volume_named("v").is_some()).await;
    let api = cluster.members.lock().unwrap()[1].api();
    let mut stream = open_with_retry(&api, before.revision.get()).await;

    let pool = set_pg_count(&cluster, "p", 1_024).await.unwrap();
    assert_eq!((pool.name.as_str(), pool.pg_count, pool.first_pg_count), ("p", 1_024, 512));
    let update: MapUpdate = loop {
        let reply = stream.message().await.unwrap().expect("the watch goes on");
        if let Some(update) = reply.updates.into_iter().find(|update| !update.pools.is_empty()) {
            break update;
        }
    };
    assert_eq!((update.pools[0].pg_count, update.pgs.len()), (1_024, 1_024));
    let map = two.wait_for_map(|map| map.revision.get() >= update.revision).await;
    assert_eq!(map.pgs.len(), 1_024);
    for whole in before.pgs.values() {
        let half = PgId { index: PgIndex(whole.pg.index.get() + 512), ..whole.pg };
        for pg in [&map.pgs[&whole.pg], &map.pgs[&half]] {
            assert_eq!(pg.epoch, whole.epoch.next());
            assert_eq!((&pg.in_sync, &pg.replicas, pg.primary), (&whole.in_sync, &whole.replicas, whole.primary));
            assert_eq!((pg.volatility, pg.to_activate), (whole.volatility, false));
        }
    }

    // Repeat the PG split request in a new session, as a caller would that never got the first reply.
    assert_eq!(set_pg_count(&cluster, "p", 1_024).await.unwrap(), pool);
    for (query, reason) in [(512, Reason::Invalid), (4_096, Reason::Invalid), (32_768, Reason::LimitReached)] {
        assert_eq!(set_pg_count(&cluster, "p", query).await.unwrap_err().reason(), Some(reason), "{query}");
    }
    assert_eq!(set_pg_count(&cluster, "q", 16).await.unwrap_err().reason(), Some(Reason::NotFound));
    cluster.stop().await;
}

/// A caller that splits PGs in several steps waits for the count of lagging devices to reach zero.
#[tokio::test(flavor = "multi_thread")]
async fn the_pool_counts_devices_that_have_not_applied_the_split() {
    let cluster = Cluster::start(1).await;
    cluster.create_pool("p", 8).await;
    let _one = FakeSds::create(&cluster, 1).await;
    let two = FakeSds::create(&cluster, 2).await;
    cluster.create_volume("v", GIB).await.unwrap();
    wait_for_pending_devices(&cluster, 0).await;
    two.behavior.send_modify(|behavior| behavior.stuck = true);
    set_pg_count(&cluster, "p", 16).await.unwrap();
    // One server applies the PG split soon, but the stuck one never does, so its device stays pending.
    wait_for_pending_devices(&cluster, 1).await;
    assert_eq!(devices_pending_split(&cluster).await, 1);
    two.behavior.send_modify(|behavior| behavior.stuck = false);
    wait_for_pending_devices(&cluster, 0).await;
    cluster.stop().await;
}

async fn devices_pending_split(cluster: &Cluster) -> u32 {
    let query = cluster.client.read(TIMEOUT, |connection| async move {
        AdminClient::new(connection).list_pools(ListRequest::default()).await
    });
    query.await.unwrap().pools[0].devices_to_follow
}

async fn wait_for_pending_devices(cluster: &Cluster, devices: u32) {
    while devices_pending_split(cluster).await != devices {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_without_split_support_is_named_and_later_refused() {
    let cluster = Cluster::start(1).await;
    cluster.create_pool("p", 8).await;
    let _two = (FakeSds::create(&cluster, 1).await, FakeSds::create(&cluster, 2).await);
    cluster.create_sdc("c").await;
    cluster.create_volume("v", GIB).await.unwrap();
    cluster.map_volume("v", "c").await;
    register_sdc(&cluster, "c", false).await.unwrap();
    let refused = set_pg_count(&cluster, "p", 16).await.unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::Precondition));
    assert!(refused.to_string().contains("by client c; upgrade them first"), "{refused}");

    register_sdc(&cluster, "c", true).await.unwrap();
    set_pg_count(&cluster, "p", 16).await.unwrap();
    let refused = register_sdc(&cluster, "c", false).await.unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::Precondition));
    assert!(refused.to_string().contains("was split from 8 to 16"), "{refused}");
    register_sdc(&cluster, "c", true).await.unwrap();
    cluster.stop().await;
}
