//! The first start of a joining MDM: creates an empty store if the id is free.
//!
//! The store's uuid is random, so a directory that was lost and recreated is a different store and cannot vote under
//! the old id (safety rule S18). Safety does not depend on the check here, which only gives the operator a clear error.

use std::time::Duration;

use pflex_common::{
    certificate::ProcessRole,
    net::{Dial as _, Endpoint, ExpectedPeer, TlsContext},
};
use pflex_mdm_raft::{RaftGroup, StoreIdentity};
use pflex_proto::{
    ids::StoreUuid,
    pb::{ClusterStatusRequest, cluster_client::ClusterClient},
};
use uuid::Uuid;

use super::{DaemonError, MdmConfig};

/// How long a joining MDM waits for an existing MDM to return the list of Raft members.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Creates this MDM's empty store, unless the cluster already has a member with this id.
pub(super) async fn make_store(config: &MdmConfig, tls: &TlsContext) -> Result<(), DaemonError> {
    let query =
        futures::future::join_all(config.apis.iter().map(|member| is_member(member, config.id.get(), tls))).await;
    if query.into_iter().any(|is| is == Some(true)) {
        return Err(DaemonError::IdTaken { id: config.id, dir: config.dir.display().to_string() });
    }
    let store = config.expected_store.unwrap_or_else(|| StoreUuid(Uuid::new_v4()));
    RaftGroup::create_store(&config.dir, StoreIdentity { cluster: config.cluster, node: config.id, store })?;
    tracing::info!(mdm = %config.id, %store, "created an empty store for this MDM; waiting to be added to the cluster");
    Ok(())
}

/// Returns whether the cluster has a member with this id, or `None` if `peer` cannot answer linearizably. A stale read
/// would not do: a removed MDM still lists itself.
async fn is_member(peer: &Endpoint, id: u64, tls: &TlsContext) -> Option<bool> {
    let mut client = ClusterClient::new(peer.channel_to(ExpectedPeer::role(ProcessRole::Mdm), tls));
    let query = client.status(ClusterStatusRequest { stale: false });
    let status = tokio::time::timeout(QUERY_TIMEOUT, query).await.ok()?.ok()?.into_inner();
    Some(status.members.iter().any(|member| member.id == id))
}
