//! A read-only credential that uses up all it can get of a table locks out no one, and is named.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use pflex_common::mdm::MdmClient;
use pflex_mdm::daemon::Limits;
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{
        ClusterStatusRequest, CreateKeyRequest, CreateLoginCodeRequest, DeleteKeyRequest, LimitsRequest,
        OpenClientRequest, UserRole, WatchRequest, cluster_client::ClusterClient, map_client::MapClient,
        sessions_client::SessionsClient, users_client::UsersClient,
    },
    rpc,
};
use tonic::Status;

use crate::testing::mdm_cluster::{Cluster, TIMEOUT};

async fn create_key(cluster: &Cluster, name: &str, role: UserRole) -> String {
    let created = cluster.client.write(TIMEOUT, |connection, request| {
        let request = CreateKeyRequest {
            request: Some(request),
            name: name.into(),
            role: role.into(),
            valid_ms: 0,
            ..Default::default()
        };
        async move { UsersClient::new(connection).create_key(request).await }
    });
    created.await.unwrap().key
}

async fn with_key(cluster: &Cluster, name: &str, role: UserRole) -> MdmClient {
    cluster.with_token(&create_key(cluster, name, role).await).await
}

async fn delete_key(admin: &MdmClient, name: &str) {
    let deleted = admin.write(TIMEOUT, |connection, request| {
        let request = DeleteKeyRequest { request: Some(request), name: name.into() };
        async move { UsersClient::new(connection).delete_key(request).await }
    });
    deleted.await.unwrap();
}

async fn open_session(client: &MdmClient) -> Result<(), Status> {
    SessionsClient::new(client.leader_guess().1).open_client(OpenClientRequest::default()).await.map(drop)
}

/// Opens sessions until one is refused, and returns their number.
async fn open_all(client: &MdmClient) -> usize {
    let mut opened = 0;
    while opened < 1_000 {
        match open_session(client).await {
            Ok(()) => opened += 1,
            Err(refusal) if grpc_error_status::reason(&refusal) == Some(Reason::Overloaded) => break,
            Err(other) => panic!("{other:?}"),
        }
    }
    opened
}

/// Returns the severity and object of each `share-reached` finding.
async fn named(cluster: &Cluster) -> Vec<String> {
    let reasons = cluster.status().await.reasons.into_iter().filter(|reason| reason.code == "share-reached");
    reasons.map(|reason| format!("{} {}", reason.severity, reason.object)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_gets_its_share_of_the_sessions_and_can_be_deleted() {
    let cluster = Cluster::start_with_limits(1, Limits { shared_rows: 64, ..Limits::default() }).await;
    let monitor = with_key(&cluster, "dashboard", UserRole::Monitor).await;
    let admin = with_key(&cluster, "root", UserRole::Admin).await;
    assert_eq!(open_all(&monitor).await, 16);
    assert_eq!(named(&cluster).await, ["warning key dashboard"]);
    assert_eq!(cluster.status().await.health, "degraded");
    open_session(&with_key(&cluster, "other", UserRole::Monitor).await).await.unwrap();
    delete_key(&admin, "dashboard").await;
    cluster.stop().await;
}

/// As after an upgrade, the table is full of sessions whose callers the leader does not know.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_makes_room_in_a_full_table_of_sessions() {
    let cluster = Cluster::start(1).await;
    let admin = with_key(&cluster, "root", UserRole::Admin).await;
    for _ in 0..64 {
        open_session(&cluster.client).await.unwrap();
    }
    let at = cluster.stop_leader().await;
    cluster.members.lock().unwrap()[at].file.limits.shared_rows = 64;
    cluster.restart(at);
    delete_key(&admin, "root").await;
    // The oldest session was this client's, which opens another.
    cluster.create_domain("later").await.unwrap();
    let limits = cluster.client.call(TIMEOUT, rpc::Insight::limits, &LimitsRequest::default()).await.unwrap().limits;
    let used = limits.iter().find(|limit| limit.name == "sessions").unwrap().used;
    assert!((48..64).contains(&used), "{used}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_leaves_room_for_the_proposals_of_others() {
    let cluster = Cluster::start_with_limits(1, Limits { proposals: 16, ..Limits::default() }).await;
    let monitor = with_key(&cluster, "dashboard", UserRole::Monitor).await;
    let faults = cluster.members.lock().unwrap()[0].fault_injector.clone();
    faults.delay_syncs(Duration::from_millis(500));
    let mut flood = stream::iter(0..64).map(|_| open_session(&monitor)).buffer_unordered(64);
    let refusal = loop {
        if let Err(refusal) = flood.next().await.expect("a proposal is refused") {
            break refusal;
        }
    };
    assert!(refusal.message().contains("key dashboard has reached its share of the changes"), "{refusal:?}");
    open_session(&cluster.client).await.unwrap();
    faults.delay_syncs(Duration::ZERO);
    drop(flood);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_connections_of_a_key_beyond_its_share_make_way() {
    let cluster = Cluster::start_with_limits(1, Limits { connections: 16, ..Limits::default() }).await;
    let key = create_key(&cluster, "dashboard", UserRole::Monitor).await;
    let mut leaked = Vec::new();
    for _ in 0..32 {
        let client = cluster.with_token(&key).await;
        ClusterClient::new(client.leader_guess().1).status(ClusterStatusRequest { stale: true }).await.unwrap();
        leaked.push(client);
    }
    assert_eq!(named(&cluster).await, ["info key dashboard"]);
    delete_key(&with_key(&cluster, "root", UserRole::Admin).await, "dashboard").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_gets_its_share_of_the_map_watches() {
    let cluster = Cluster::start_with_limits(1, Limits { shared_rows: 64, ..Limits::default() }).await;
    let monitor = with_key(&cluster, "dashboard", UserRole::Monitor).await;
    let watch = async |client: &MdmClient| MapClient::new(client.leader_guess().1).watch(WatchRequest::default()).await;
    let mut watches = Vec::new();
    for _ in 0..16 {
        watches.push(watch(&monitor).await.unwrap());
    }
    assert_eq!(watch(&monitor).await.err().as_ref().and_then(grpc_error_status::reason), Some(Reason::Overloaded));
    assert_eq!(named(&cluster).await, ["warning key dashboard"]);
    assert!(watch(&cluster.client).await.unwrap().get_mut().message().await.unwrap().is_some());
    drop(watches);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_gets_a_share_of_the_login_codes() {
    let cluster = Cluster::start_with_limits(1, Limits { shared_rows: 64, ..Limits::default() }).await;
    cluster.create_user("mona", UserRole::Monitor).await;
    let mona = cluster.with_token(&cluster.login_as("mona").await.access_token).await;
    let create = async || mona.call(TIMEOUT, rpc::Users::create_login_code, &CreateLoginCodeRequest {}).await;
    // With the login, these fill the share.
    for _ in 1..16 {
        create().await.unwrap();
    }
    assert_eq!(create().await.unwrap_err().reason(), Some(Reason::LimitReached));
    assert_eq!(named(&cluster).await, ["warning user mona"]);
    cluster.login_as("mona").await;
    cluster.stop().await;
}
