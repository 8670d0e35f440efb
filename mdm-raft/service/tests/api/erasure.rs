//! Coded pools through the API: creation, compression, discarding a device, and the figures from heartbeats.

use std::time::Duration;

use pflex_common::{
    mdm::MdmError,
    telemetry::metrics::{Data, REGISTRY},
};
use pflex_proto::{
    dry_run_path_prefix::PREFIX,
    grpc_error_status::Reason,
    id_in_place_of_name::by_id,
    pb::{
        AssignDeviceRequest, CodedPgReport, Compression, CreatePoolRequest, DeleteRequest, DeviceMetadata,
        ErasureScheme, ListRequest, MetadataLocation, PlanRebalanceRequest, PoolRow, RemoveDeviceRequest, SdsRow,
        SetCompressionRequest, admin_client::AdminClient, topology_client::TopologyClient,
    },
};
use tonic::transport::Uri;

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB, TIMEOUT},
};

macro_rules! change {
    ($cluster:expr, $client:ident . $method:ident ($message:expr)) => {{
        let message = $message;
        let call = $cluster.client.write(TIMEOUT, |connection, request| {
            let mut message = message.clone();
            message.request = Some(request);
            async move { $client::new(connection).$method(message).await }
        });
        call.await
    }};
}

fn creation(name: &str, data_shards: u32, parity_shards: u32) -> CreatePoolRequest {
    let erasure = Some(ErasureScheme { data_shards, parity_shards });
    CreatePoolRequest { name: name.to_owned(), pg_count: 4, erasure, ..Default::default() }
}

async fn servers(cluster: &Cluster, count: u8) -> Vec<FakeSds> {
    cluster.postpone_balancing().await;
    futures::future::join_all((1..=count).map(|n| FakeSds::create(cluster, n))).await
}

async fn pool_row(cluster: &Cluster) -> PoolRow {
    let list = cluster.client.read(TIMEOUT, |connection| async move {
        AdminClient::new(connection).list_pools(ListRequest::default()).await
    });
    list.await.unwrap().pools.remove(0)
}

async fn sds_rows(cluster: &Cluster) -> Vec<SdsRow> {
    let list = cluster
        .client
        .read(TIMEOUT, |connection| async move { AdminClient::new(connection).list_sds(ListRequest::default()).await });
    list.await.unwrap().sds
}

async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let waited = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), waited).await.expect(what);
}

async fn has_finding(cluster: &Cluster, code: &str, object: &str) -> bool {
    cluster.status().await.reasons.iter().any(|it| it.code == code && it.object == object)
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(outcome: Result<T, MdmError>, reason: Reason, words: &str) {
    let error = outcome.unwrap_err();
    assert!(error.reason() == Some(reason) && error.to_string().contains(words), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coded_pool_is_created_or_refused_with_the_remedy() {
    let cluster = Cluster::start(1).await;
    let servers = servers(&cluster, 3).await;
    let create = async |request: CreatePoolRequest| change!(cluster, AdminClient.create_pool(request));
    let good = CreatePoolRequest { compression: Compression::Lz4.into(), ..creation("p", 2, 1) };
    assert_refused(create(creation("p", 4, 2)).await, Reason::Precondition, "add 3 more, or use 2+1");
    assert_refused(create(creation("p", 3, 1)).await, Reason::Invalid, "use 2+1, 2+2");
    assert_refused(create(CreatePoolRequest { copies: 3, ..good.clone() }).await, Reason::Invalid, "omit the copies");
    assert_refused(create(CreatePoolRequest { erasure: None, ..good.clone() }).await, Reason::Invalid, "compressed");

    let set_layout = async |location: MetadataLocation| {
        servers[0].behavior.send_modify(|behavior| behavior.metadata = Some(location));
        // A server that names no layout has an obstacle.
        let reported = Some(DeviceMetadata { location: location.into(), ..Default::default() });
        let is_known = async || sds_rows(&cluster).await.iter().any(|row| row.devices[0].metadata == reported);
        until("the layout is reported", is_known).await;
    };
    set_layout(MetadataLocation::DataDir).await;
    assert_refused(create(good.clone()).await, Reason::Precondition, "pflex device convert");
    set_layout(MetadataLocation::Device).await;
    let pool = create(good.clone()).await.unwrap();
    assert_eq!((pool.erasure, pool.copies, pool.compression()), (good.erasure, 2, Compression::Lz4));
    let compression = Compression::Zstd.into();
    let set = SetCompressionRequest { request: None, pool: by_id(pool.id), compression };
    assert_eq!(change!(cluster, AdminClient.set_compression(set)).unwrap().compression(), Compression::Zstd);

    set_layout(MetadataLocation::DataDir).await;
    assert!(has_finding(&cluster, "not-self-contained", "pool p").await);
    create(CreatePoolRequest { if_not_exists: true, ..good }).await.unwrap();
    create(creation("q", 2, 1)).await.unwrap();
    change!(cluster, AdminClient.delete_pool(DeleteRequest { request: None, name: "p".into() })).unwrap();
    for row in sds_rows(&cluster).await {
        let assign = AssignDeviceRequest { device_id: row.devices[0].id, pool: "q".into(), ..Default::default() };
        let outcome = change!(cluster, TopologyClient.assign_device(assign));
        match row.sds.unwrap().id == servers[0].id {
            true => assert_refused(outcome, Reason::Precondition, "pflex device convert"),
            false => drop(outcome.unwrap()),
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heartbeats_give_the_figures_and_a_dead_holder_is_discarded() {
    const MIB: u64 = 1 << 20;
    let cluster = Cluster::start(1).await;
    let mut servers = servers(&cluster, 4).await;
    change!(cluster, AdminClient.create_pool(CreatePoolRequest { pg_count: 1, ..creation("coded", 2, 1) })).unwrap();
    cluster.create_volume("v", GIB).await.unwrap();
    let report = CodedPgReport { coded_blocks: 512, shard_blocks: 256, sealed_blocks: 256, ..Default::default() };
    for server in &servers {
        server.behavior.send_modify(|it| (it.used_bytes, it.coded_pgs) = (Some(MIB), Some(report)));
    }
    let stored = async || pool_row(&cluster).await.coding?.space.map(|space| space.stored_bytes);
    until("all servers report", async || stored().await == Some(4 * MIB)).await;
    let row = pool_row(&cluster).await;
    assert_eq!((row.allocated_bytes, row.coding.unwrap().failures_survived), (Some(2 * MIB), Some(1)));
    let metric = |name| REGISTRY.snapshot().value(name, &["coded"]).map(Data::total);
    let names = ["pflex.pool.coded", "pflex.pool.overhead", "pflex.pool.failures.survived"];
    assert_eq!(names.map(metric), [Some(2.0 * MIB as f64), Some(2.0), Some(1.0)]);
    let plan = cluster.client.read(TIMEOUT, |connection| async move {
        let request = PlanRebalanceRequest { stale: false, pool: "coded".into() };
        TopologyClient::new(connection).plan_rebalance(request).await
    });
    assert_eq!(plan.await.unwrap().bytes_per_copy, Some(MIB));
    assert_eq!(sds_rows(&cluster).await.iter().map(|row| row.pgs_in_sync).sum::<u32>(), 3);

    let map = servers[0].wait_for_map(|map| map.pgs.len() == 1).await;
    let holder = map.pgs.values().next().unwrap().replicas[2];
    let discard = RemoveDeviceRequest { request: None, device_id: holder.get() };
    let dry_run = async || {
        let call = cluster.client.read(TIMEOUT, |connection| {
            let mut client = TopologyClient::with_origin(connection, Uri::from_static(PREFIX));
            let request = discard;
            async move { client.discard_device(request).await }
        });
        call.await
    };
    assert_refused(dry_run().await, Reason::Precondition, "pflex device drain");
    let at = servers.iter().position(|server| server.id == map.devices[&holder].sds.get()).unwrap();
    servers.remove(at).kill();
    until("the holder is down", async || has_finding(&cluster, "pgs-last-replica", "pool coded").await).await;
    dry_run().await.unwrap();
    let counts = async || {
        let rows = sds_rows(&cluster).await;
        (rows.iter().map(|row| row.devices.len()).sum::<usize>(), rows.iter().map(|row| row.pgs_joining).sum::<u32>())
    };
    assert_eq!(counts().await, (4, 0));
    change!(cluster, TopologyClient.discard_device(discard)).unwrap();
    assert_eq!(counts().await, (3, 1));
    cluster.stop().await;
}
