//! A change takes one gRPC call without `OpenClient`, as `grpcurl` makes it.

use std::collections::BTreeSet;

use pflex_common::net::{Dial as _, Endpoint, TlsContext};
use pflex_proto::{
    auth::bearer::{AUTHORIZATION, Bearer},
    grpc_error_status::{self, Reason},
    pb::{
        self, admin_client::AdminClient, insight_client::InsightClient, snapshots_client::SnapshotsClient,
        users_client::UsersClient,
    },
};
use tokio::runtime::Runtime;
use tonic::{Request, transport::Channel};

use crate::kit::{Cluster, io::eventually};

#[test]
fn a_change_needs_no_session_and_is_not_deduplicated() {
    let cluster = Cluster::start();
    let runtime = Runtime::new().unwrap();
    let channel = runtime.block_on(async {
        cluster.at(8001).to_string().parse::<Endpoint>().unwrap().channel(&TlsContext::plaintext())
    });
    let sessions = || {
        let reply = runtime.block_on(InsightClient::new(channel.clone()).limits(pb::LimitsRequest::default()));
        reply.unwrap().into_inner().limits.iter().find(|limit| limit.name == "sessions").unwrap().used
    };
    let before = sessions();
    runtime.block_on(make_changes(channel.clone()));
    eventually("the calls leave no session behind", || (sessions() == before).then_some(()));

    let events = cluster.json("event list -o json");
    let who = |object: &str| {
        let event = events.as_array().unwrap().iter().find(|event| event["object"] == object).expect(object);
        event["who"].as_str().unwrap().to_owned()
    };
    assert!(who("volume local").starts_with("a gRPC client from 127.0.0.1"), "{events}");
    assert!(who("volume keyed").contains("robot"), "{events}");
}

async fn make_changes(channel: Channel) {
    let volume = |name: &str| pb::CreateVolumeRequest { name: name.into(), size_bytes: 1 << 30, ..Default::default() };
    let mut admin = AdminClient::new(channel.clone());
    assert_eq!(admin.create_volume(volume("local")).await.unwrap().into_inner().name, "local");
    let again = admin.create_volume(volume("local")).await.unwrap_err();
    assert_eq!(grpc_error_status::reason(&again), Some(Reason::AlreadyExists));

    // A snapshot's result arrives after its command, when the servers have taken it.
    let targets = vec![pb::SnapshotTarget { volume: "local".into(), name: "now".into() }];
    let snapshots = pb::CreateSnapshotsRequest { targets, ..Default::default() };
    let taken = SnapshotsClient::new(channel.clone()).create(snapshots).await.unwrap().into_inner();
    assert_eq!(taken.snapshots[0].name, "local@now");

    // With a request id, a secret is derived from it.
    let mut hashes = BTreeSet::new();
    let mut key = String::new();
    for name in ["other", "robot"] {
        let role = pb::UserRole::Operator.into();
        let request = pb::CreateKeyRequest { name: name.into(), role, ..Default::default() };
        key = format!("Bearer {}", UsersClient::new(channel.clone()).create_key(request).await.unwrap().get_ref().key);
        assert!(hashes.insert(Bearer::from_header(&key).unwrap().hash()), "two keys have the same secret");
    }
    let mut keyed = Request::new(volume("keyed"));
    keyed.metadata_mut().insert(AUTHORIZATION, key.parse().unwrap());
    admin.create_volume(keyed).await.unwrap();
}
