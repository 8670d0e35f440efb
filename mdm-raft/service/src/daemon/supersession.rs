//! Asks the other members whether the cluster has gone on without this MDM (safety rule S39). The survivor of a
//! recovery is one of them, so a former MDM that boots stops before it has served anything.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use pflex_common::{
    certificate::ProcessRole,
    net::{Dial as _, Endpoint, ExpectedPeer},
};
use pflex_mdm_raft::RaftGroup;
use pflex_proto::{
    ids::ClusterGeneration,
    pb::{IdentifyRequest, cluster_client::ClusterClient},
};

use super::MdmConfig;

const INTERVAL: Duration = Duration::from_secs(1);
/// A member that hangs delays this MDM's start by that much.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Asks all other members, and the MDMs in the configuration.
pub(super) async fn ask_all(config: &MdmConfig, group: &RaftGroup) {
    let members = group.status().members.into_values().map(|node| node.api_address);
    let mut all: BTreeSet<_> = members.chain(config.apis.iter().map(ToString::to_string)).collect();
    all.remove(&config.addresses.api);
    join_all(all.iter().map(|address| ask(group, address))).await;
}

/// Returns once this MDM is superseded. Meanwhile it asks the members from which Raft hears nothing.
pub(super) async fn wait(config: &MdmConfig, group: &RaftGroup) {
    let keep_asking = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let view = group.leader().get();
            if view.is_leader {
                let members = group.quorum().members;
                join_all(members.iter().filter(|it| !it.is_up()).map(|it| ask(group, &it.node.api_address))).await;
            } else if view.leader.is_none() || group.since_quorum_contact() > INTERVAL {
                ask_all(config, group).await;
            }
        }
    };
    let mut superseded_by = group.superseded_by().clone();
    tokio::select! {
        _ = superseded_by.wait_for(Option::is_some) => {}
        () = keep_asking => {}
    }
}

async fn ask(group: &RaftGroup, address: &str) {
    let Ok(endpoint) = address.parse::<Endpoint>() else { return };
    // With TLS even on this host, where another user could listen on the port of a member that is down.
    let channel = endpoint.channel_to(ExpectedPeer::role(ProcessRole::Mdm), &group.tls().presenting_certificate());
    let Ok(Ok(answer)) = tokio::time::timeout(TIMEOUT, ClusterClient::new(channel).identify(IdentifyRequest {})).await
    else {
        return;
    };
    let identity = answer.into_inner();
    if identity.cluster_id == group.identity().cluster.as_bytes() {
        group.hear_of_generation(ClusterGeneration(identity.cluster_generation().max(identity.superseded_by)));
    }
}
