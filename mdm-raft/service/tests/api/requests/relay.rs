//! A follower relays the calls of a caller that cannot reach the leader.

use pflex_common::net::{Dial as _, TlsContext};
use pflex_proto::{
    auth::bearer::Bearer,
    grpc_error_status::{self, RELAYED, RELAYED_FOR, Reason, UNREACHABLE},
    pb::{CreateDomainRequest, UserRole, admin_client::AdminClient},
};

use crate::testing::mdm_cluster::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_relays_only_if_asked_and_the_caller_keeps_its_role() {
    let cluster = Cluster::start(3).await;
    cluster.create_user("mona", UserRole::Monitor).await;
    let token: Bearer = cluster.login_as("mona").await.access_token.parse().unwrap();
    let apis = cluster.client.members();
    let leader = cluster.client.leader_guess().0;
    let follower = apis.iter().find(|api| **api != leader).unwrap().channel(&TlsContext::plaintext());
    // All are named, so that an election changes nothing.
    let all = apis.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let create = async |name: &str, metadata: &[(&'static str, &str)]| {
        let mut request = tonic::Request::new(CreateDomainRequest { name: name.into(), ..Default::default() });
        metadata.iter().for_each(|(key, value)| drop(request.metadata_mut().insert(*key, value.parse().unwrap())));
        let reply = AdminClient::new(follower.clone()).create_domain(request).await;
        reply.map(|reply| reply.metadata().contains_key(RELAYED)).map_err(|error| grpc_error_status::reason(&error))
    };
    let relayed = async |name, metadata| loop {
        // A follower relays nothing while it has not heard the leader lately.
        match create(name, metadata).await {
            Err(Some(Reason::NotLeader)) => tokio::task::yield_now().await,
            result => break result,
        }
    };
    assert_eq!(create("a", &[]).await, Err(Some(Reason::NotLeader)));
    assert_eq!(create("a", &[(UNREACHABLE, "192.0.2.1:8001")]).await, Err(Some(Reason::NotLeader)));
    let header = token.header();
    let claim = "127.0.0.1:1 127.0.0.1:2 true";
    let as_owner = [(UNREACHABLE, &*all)];
    let as_monitor = [(UNREACHABLE, &*all), ("authorization", &header), (RELAYED_FOR, claim)];
    assert_eq!(relayed("a", &as_owner[..]).await, Ok(true));
    assert_eq!(relayed("a", &as_owner[..]).await, Err(Some(Reason::AlreadyExists)));
    assert_eq!(relayed("b", &as_monitor[..]).await, Err(Some(Reason::NotAllowed)));
    cluster.stop().await;
}
