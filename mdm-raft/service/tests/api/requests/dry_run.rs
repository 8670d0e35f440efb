//! Dry runs make the real checks and change nothing, including for membership changes.

use std::time::{Duration, Instant};

use pflex_common::mdm::MdmError;
use pflex_proto::{
    dry_run_path_prefix::PREFIX,
    grpc_error_status::Reason,
    pb::{
        AddNodeRequest, DeleteRequest, RemoveNodeRequest, ReplaceNodeRequest, TransferLeaderRequest,
        admin_client::AdminClient, cluster_client::ClusterClient,
    },
};
use tonic::{Code, transport::Uri};

use crate::testing::mdm_cluster::{Cluster, TIMEOUT};

macro_rules! dry {
    ($cluster:expr, $client:ident . $method:ident ($request:expr)) => {{
        let request = $request;
        let call = $cluster.client.read(TIMEOUT, |connection| {
            let mut client = $client::with_origin(connection, Uri::from_static(PREFIX));
            let request = request.clone();
            async move { client.$method(request).await }
        });
        call.await.map(drop)
    }};
}

fn reason(outcome: Result<(), MdmError>) -> Option<Reason> {
    outcome.unwrap_err().reason()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_is_checked_and_not_applied() {
    let cluster = Cluster::start(1).await;
    let delete = |name: &str| DeleteRequest { request: None, name: name.to_owned() };
    for _ in 0..2 {
        dry!(cluster, AdminClient.delete_domain(delete("d"))).unwrap();
    }
    cluster.create_pool("p", 8).await;
    assert_eq!(reason(dry!(cluster, AdminClient.delete_domain(delete("d")))), Some(Reason::InUse));
    assert_eq!(reason(dry!(cluster, AdminClient.delete_domain(delete("x")))), Some(Reason::NotFound));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_changes_neither_members_nor_leader() {
    let cluster = Cluster::start(3).await;
    let new = AddNodeRequest { id: 4, api_address: cluster.join(4).to_string(), ..Default::default() };
    let deadline = Instant::now() + TIMEOUT.deadline;
    while let Err(error) = dry!(cluster, ClusterClient.add_node(new.clone())) {
        assert!(Instant::now() < deadline, "the new node does not start: {error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for id in 1..=3 {
        dry!(cluster, ClusterClient.remove_node(RemoveNodeRequest { id, force: false, shrink: false })).unwrap();
        dry!(cluster, ClusterClient.replace_node(ReplaceNodeRequest { old: id, new: Some(new.clone()) })).unwrap();
    }
    let misnamed = AddNodeRequest { id: 5, ..new };
    assert_eq!(reason(dry!(cluster, ClusterClient.add_node(misnamed))), Some(Reason::Precondition));
    let transfer = dry!(cluster, ClusterClient.transfer_leader(TransferLeaderRequest { to: 0 }));
    assert_eq!(transfer.unwrap_err().code(), Some(Code::Unimplemented));
    assert_eq!(cluster.status().await.members.len(), 3);
    assert_eq!(cluster.voters().await, [1, 2, 3].into());
    cluster.stop().await;
}
