//! The cluster's status. Reading it also refreshes the cache of the MDMs' addresses.

use pflex_admin::mdm_read;
use pflex_proto::{
    ids::ClusterId,
    pb::{ClusterStatus, ClusterStatusRequest},
};

use super::{
    address_cache,
    session::{Freshness, Session},
};
use crate::base::error::Failure;

pub(crate) async fn fetch_status(session: &Session, fresh: Freshness) -> Result<ClusterStatus, Failure> {
    let request = ClusterStatusRequest { stale: fresh.is_stale() };
    let status = mdm_read!(session, "show the cluster status", fresh, Cluster.status(request))?;
    if fresh == Freshness::Linearizable {
        let addresses = status.members.iter().filter_map(|member| member.addresses.as_ref()?.api.parse().ok());
        if let Ok(id) = ClusterId::from_slice(&status.cluster_id) {
            address_cache::remember(id, status.cluster_generation, addresses.collect());
        }
    }
    Ok(status)
}
