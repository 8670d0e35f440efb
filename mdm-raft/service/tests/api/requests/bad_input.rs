//! Every invalid request gets a precise error and changes nothing.

use bytes::{Buf as _, BufMut as _, Bytes};
use pflex_common::{
    mdm::MdmError,
    net::{Dial as _, Endpoint, TlsContext},
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{
        ClusterMap, ComponentKind, CreatePoolRequest, CreateSdsRequest, DeleteRequest, IssueTokensRequest, ListRequest,
        MapVolumeRequest, PgProposal, ReconfigureRequest, RegisterRequest, RenameRequest, ResizeVolumeRequest,
        UnmapVolumeRequest, WatchRequest, admin_client::AdminClient, cluster_client::ClusterClient,
        discovery_client::DiscoveryClient, map_client::MapClient, placement_client::PlacementClient,
        sessions_client::SessionsClient, tokens_client::TokensClient, watch_reply::Event,
    },
};
use tonic::{
    Code, Request, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB, TIMEOUT},
};

/// A gRPC codec that sends bytes unchanged, for testing malformed requests.
#[derive(Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// Calls a gRPC method of the MDM with arbitrary bytes as the request.
pub(crate) async fn raw_call(api: &Endpoint, path: &'static str, message: &'static [u8]) -> Result<Bytes, Status> {
    let mut grpc = Grpc::new(api.channel(&TlsContext::plaintext()));
    grpc.ready().await.unwrap();
    let request = Request::new(Bytes::from_static(message));
    grpc.unary(request, path.parse().unwrap(), RawCodec).await.map(tonic::Response::into_inner)
}

/// Returns the full cluster map, ignoring its revision.
async fn map_of(cluster: &Cluster) -> ClusterMap {
    let api = cluster.members.lock().unwrap()[0].api();
    let mut stream = MapClient::new(api.channel(&TlsContext::plaintext()))
        .watch(WatchRequest::default())
        .await
        .unwrap()
        .into_inner();
    let Some(Event::Full(map)) = stream.message().await.unwrap().unwrap().event else { panic!("no full map") };
    ClusterMap { revision: 0, ..map }
}

/// Sends a request in a session, as the command line does: `write!(cluster, create_pool(CreatePoolRequest { .. }))`.
macro_rules! write {
    ($cluster:expr, $method:ident ($request:expr)) => {{
        let message = $request;
        let written = $cluster.client.write(TIMEOUT, |connection, request| {
            let mut message = message.clone();
            message.request = Some(request);
            async move { AdminClient::new(connection).$method(message).await }
        });
        written.await.map(drop)
    }};
}

fn name(name: &str) -> DeleteRequest {
    DeleteRequest { name: name.into(), ..Default::default() }
}

/// Starts a cluster with a pool, a mapped volume and an unmapped volume.
async fn populated_cluster() -> (Cluster, FakeSds, FakeSds) {
    let cluster = Cluster::start(1).await;
    cluster.create_pool("p", 8).await;
    let one = FakeSds::create(&cluster, 1).await;
    let two = FakeSds::create(&cluster, 2).await;
    one.wait_for_map(|map| map.pgs.len() == 8 && map.pgs.values().all(|pg| pg.in_sync.len() == 2)).await;
    cluster.create_sdc("c").await;
    cluster.create_volume("v", GIB).await.unwrap();
    cluster.create_volume("w", GIB).await.unwrap();
    cluster.map_volume("v", "c").await;
    (cluster, one, two)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_refusal_is_precise_and_changes_nothing() {
    let (cluster, one, _two) = populated_cluster().await;
    let before = map_of(&cluster).await;
    let long = "n".repeat(64);
    let pool = |name: &str, pg_count| CreatePoolRequest { name: name.into(), pg_count, ..Default::default() };
    let sds = |name: &str| CreateSdsRequest { name: name.into(), ..Default::default() };
    let map =
        |volume: &str, sdc: &str| MapVolumeRequest { volume: volume.into(), sdc: sdc.into(), ..Default::default() };
    let resize = |name: &str, size_bytes| ResizeVolumeRequest { name: name.into(), size_bytes, ..Default::default() };
    let rename = |from: &str, to: &str| RenameRequest { name: from.into(), new_name: to.into(), ..Default::default() };
    let mut cases: Vec<(&str, Result<(), MdmError>, Reason)> = vec![
        // Requests that reuse the name of an existing object are refused.
        ("domain d again", cluster.create_domain("d").await, Reason::AlreadyExists),
        ("pool p again", write!(cluster, create_pool(pool("p", 8))), Reason::AlreadyExists),
        ("sds s1 again", write!(cluster, create_sds(sds("s1"))), Reason::AlreadyExists),
        ("volume v again", cluster.create_volume("v", GIB).await.map(drop), Reason::AlreadyExists),
        ("volume v as w", write!(cluster, rename_volume(rename("v", "w"))), Reason::AlreadyExists),
        // Requests that delete an object that is in use are refused.
        ("delete a full domain", write!(cluster, delete_domain(name("d"))), Reason::InUse),
        ("delete a full pool", write!(cluster, delete_pool(name("p"))), Reason::InUse),
        ("delete a used sds", write!(cluster, delete_sds(name("s1"))), Reason::InUse),
        ("delete a used sdc", write!(cluster, delete_sdc(name("c"))), Reason::InUse),
        ("delete a mapped volume", write!(cluster, delete_volume(name("v"))), Reason::InUse),
        // Requests that name an object that does not exist are refused.
        ("delete nobody", write!(cluster, delete_volume(name("nobody"))), Reason::NotFound),
        ("resize nobody", write!(cluster, resize_volume(resize("nobody", GIB))), Reason::NotFound),
        ("rename nobody", write!(cluster, rename_volume(rename("nobody", "x"))), Reason::NotFound),
        ("map nobody", write!(cluster, map_volume(map("nobody", "c"))), Reason::NotFound),
        ("map to nobody", write!(cluster, map_volume(map("v", "nobody"))), Reason::NotFound),
        // The over-commit limit is 500 GiB: two 100 GiB devices, two copies, a factor of five.
        ("too much", cluster.create_volume("big", 600 * GIB).await.map(drop), Reason::NoCapacity),
        ("grow too much", write!(cluster, resize_volume(resize("w", 600 * GIB))), Reason::NoCapacity),
        ("beyond any", cluster.create_volume("huge", !4095).await.map(drop), Reason::Invalid),
        ("half a block", cluster.create_volume("odd", GIB + 1).await.map(drop), Reason::Invalid),
        ("shrink", write!(cluster, resize_volume(resize("w", GIB / 2))), Reason::Precondition),
        // Requests with an invalid object name are refused.
        ("64 bytes", cluster.create_domain(&long).await, Reason::Invalid),
        ("no name", cluster.create_domain("").await, Reason::Invalid),
        ("a newline", cluster.create_domain("a\nb").await, Reason::Invalid),
        ("a slash", cluster.create_domain("a/b").await, Reason::Invalid),
        ("seven PGs", write!(cluster, create_pool(pool("q", 7))), Reason::Invalid),
        ("too many PGs", write!(cluster, create_pool(pool("q", 1 << 20))), Reason::Invalid),
    ];
    let unmap = UnmapVolumeRequest { volume: "w".into(), sdc: "c".into(), ..Default::default() };
    cases.push(("unmap what is not mapped", write!(cluster, unmap_volume(unmap)), Reason::NotFound));
    for (what, outcome, expected) in cases {
        let error = match outcome {
            Err(error) => error,
            Ok(()) => panic!("{what}: accepted"),
        };
        assert_eq!(error.reason(), Some(expected), "{what}: {error}");
        assert!(!error.to_string().contains('\n'), "{what}: {error}");
    }

    // Stale epochs, unknown ids and other processes, as SDSs and SDCs would send them.
    let mut pg = before.pgs[0].clone();
    let primary = pg.in_sync.iter().find(|member| member.device_id == pg.primary_device_id).unwrap();
    let (sds_id, process_id) = match primary.sds_id == one.id {
        true => (one.id, one.process.clone()),
        false => (_two.id, _two.process.clone()),
    };
    pg.in_sync.truncate(1);
    let proposal = |expected_epoch| PgProposal {
        pg: pg.id,
        expected_epoch,
        in_sync: before.pgs[0].in_sync.clone(),
        ..Default::default()
    };
    let reconfigure = |process_id: Vec<u8>, epoch| {
        let request = ReconfigureRequest { sds_id, process_id, proposals: vec![proposal(epoch)], ..Default::default() };
        cluster.client.read(TIMEOUT, move |connection| {
            let request = request.clone();
            async move { PlacementClient::new(connection).reconfigure(request).await }
        })
    };
    let reply = reconfigure(process_id, pg.epoch - 1).await.unwrap();
    assert!(!reply.results[0].accepted, "{reply:?}");
    assert_eq!(reply.results[0].current.as_ref().unwrap().epoch, pg.epoch, "the reply has the current configuration");
    assert_eq!(reconfigure(vec![9; 16], pg.epoch).await.unwrap_err().reason(), Some(Reason::StaleEpoch));
    let issue = cluster.client.read(TIMEOUT, |connection| async move {
        let request = IssueTokensRequest { sdc_id: 99, process_id: vec![1; 16], ..Default::default() };
        TokensClient::new(connection).issue(request).await
    });
    assert_eq!(issue.await.unwrap_err().reason(), Some(Reason::NotFound));
    let register = |process_id: Vec<u8>, name: &str| {
        let request =
            RegisterRequest { kind: ComponentKind::Sdc.into(), name: name.into(), process_id, ..Default::default() };
        cluster.client.read(TIMEOUT, move |connection| {
            let request = request.clone();
            async move { DiscoveryClient::new(connection).register(request).await }
        })
    };
    assert_eq!(register(vec![1; 15], "c").await.unwrap_err().reason(), Some(Reason::Invalid));
    assert_eq!(register(vec![1; 16], "nobody").await.unwrap_err().reason(), Some(Reason::NotFound));

    assert!(map_of(&cluster).await == before, "something changed");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_service_rejects_a_caller_from_another_cluster() {
    let cluster = Cluster::start(1).await;
    let before = map_of(&cluster).await;
    let api = cluster.members.lock().unwrap()[0].api();
    let another = uuid::Uuid::new_v4();
    /// Returns the status of a call that carries another cluster's id.
    macro_rules! foreign_call {
        ($client:ident . $method:ident) => {{
            let mut request = Request::new(Default::default());
            request.metadata_mut().insert(grpc_error_status::CLUSTER_ID, another.to_string().parse().unwrap());
            (
                stringify!($client.$method),
                $client::new(api.channel(&TlsContext::plaintext())).$method(request).await.err().unwrap(),
            )
        }};
    }
    for (what, error) in [
        foreign_call!(AdminClient.create_volume),
        foreign_call!(AdminClient.list_volumes),
        foreign_call!(DiscoveryClient.register),
        foreign_call!(PlacementClient.reconfigure),
        foreign_call!(TokensClient.issue),
        foreign_call!(TokensClient.keys),
        foreign_call!(SessionsClient.open_client),
        foreign_call!(ClusterClient.status),
        foreign_call!(ClusterClient.rotate_secret),
        foreign_call!(MapClient.watch),
    ] {
        assert_eq!(
            (grpc_error_status::reason(&error), error.code()),
            (Some(Reason::WrongCluster), Code::FailedPrecondition)
        );
        let message = error.message();
        assert!(
            message.contains(&cluster.id.to_string()) && message.contains(&another.to_string()),
            "{what}: {message}"
        );
    }
    // A component whose store belongs to another cluster, although its request metadata names none.
    let foreign = RegisterRequest {
        kind: ComponentKind::Sdc.into(),
        name: "c".into(),
        process_id: vec![1; 16],
        cluster_id: another.as_bytes().to_vec(),
        ..Default::default()
    };
    let refused = DiscoveryClient::new(api.channel(&TlsContext::plaintext())).register(foreign).await.unwrap_err();
    assert_eq!(grpc_error_status::reason(&refused), Some(Reason::WrongCluster));
    let unnamed = AdminClient::new(api.channel(&TlsContext::plaintext())).list_domains(ListRequest::default()).await;
    assert!(unnamed.is_ok(), "a caller without a cluster id is accepted");
    assert!(map_of(&cluster).await == before);
    cluster.stop().await;
}
