//! Removes the member of an MDM that has lost its volume, so that the new MDM in its pod can be added.
//!
//! A removal is permanent, so a pod's status, which may be outdated, is not enough. The proof is that another MDM of
//! this cluster answers at the member's address.

use std::time::Duration;

use pflex_admin::{Admin, members::MembershipChange};
use pflex_common::{
    certificate::ProcessRole,
    net::{Dial as _, Endpoint, ExpectedPeer},
};
use pflex_proto::pb::{ClusterMember, IdentifyRequest, Identity, RemoveNodeRequest, cluster_client::ClusterClient};

use super::{
    error::{Error, Warnings},
    view::{View, api_address, pod_of},
};

const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether `found`, which answered at the address of `member`, has taken its place.
fn is_replaced(view: &View, member: &ClusterMember, found: &Identity) -> bool {
    // An outdated DNS record can lead to another pod, so the MDM must also claim the address.
    let has_address = found.addresses.as_ref().is_some_and(|addresses| addresses.api == api_address(member));
    let is_new = found.standing == "waiting" && found.id > member.id;
    found.cluster_id == view.status.cluster_id && has_address && is_new
}

pub(super) async fn reconcile(mdm: &Admin, view: &View) -> Result<Warnings, Error> {
    for member in &view.status.members {
        // An MDM that waits to be added fails its readiness probe.
        let is_unready = view.pod(pod_of(member)).and_then(|pod| pod.daemon()).is_some_and(|daemon| !daemon.ready);
        if is_unready && identify(mdm, member).await.is_some_and(|found| is_replaced(view, member, &found)) {
            // The leader refuses unless a majority of the remaining MDMs is reachable.
            let removal = MembershipChange::Remove(RemoveNodeRequest { id: member.id, force: false, shrink: false });
            if mdm.change_members(&removal).await?.done {
                tracing::warn!("removed mdm{}: pod {} lost its volume and has a new MDM", member.id, pod_of(member));
            }
            break;
        }
    }
    Ok(Warnings::new())
}

async fn identify(mdm: &Admin, member: &ClusterMember) -> Option<Identity> {
    let endpoint: Endpoint = api_address(member).parse().ok()?;
    let mut client = ClusterClient::new(endpoint.channel_to(ExpectedPeer::role(ProcessRole::Mdm), mdm.tls()));
    Some(tokio::time::timeout(IDENTIFY_TIMEOUT, client.identify(IdentifyRequest {})).await.ok()?.ok()?.into_inner())
}

#[cfg(test)]
mod tests {
    use super::{super::testing::healthy, *};

    #[test]
    fn only_a_newer_waiting_mdm_of_this_cluster_at_the_same_address_replaces_a_member() {
        let view = healthy();
        let replaces = |change: fn(&mut Identity)| {
            let member = &view.status.members[1];
            let addresses = member.addresses.clone();
            let standing = "waiting".to_owned();
            let mut found = Identity { id: 4, addresses, standing, ..Identity::default() };
            change(&mut found);
            is_replaced(&view, member, &found)
        };
        assert!(replaces(|_| {}));
        assert!(!replaces(|found| found.id = 2), "the member itself");
        assert!(!replaces(|found| found.id = 1), "an older copy of the volume");
        assert!(!replaces(|found| found.standing = "removed".into()));
        assert!(!replaces(|found| found.cluster_id = vec![9]));
        assert!(!replaces(|found| found.addresses = Some(Default::default())));
    }
}
