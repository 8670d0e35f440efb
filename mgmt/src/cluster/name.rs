//! How pages and notifications name the cluster.

use pflex_proto::{ids::ClusterId, pb::ClusterStatus};

use crate::store::{Store, StoreError};

/// Leading characters of the id that stand for a cluster without a name.
const SHORT_ID_CHARS: usize = 8;
/// The settings key of the id and the name, as a JSON array.
const SETTING: &str = "cluster";

/// Both fields are empty until the cluster has answered once.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct ClusterName {
    pub(crate) id: String,
    /// The cluster's name, or the start of its id if it has none.
    pub(crate) name: String,
}

impl ClusterName {
    pub(crate) fn of(status: &ClusterStatus) -> Self {
        let id = ClusterId::from_slice(&status.cluster_id).map(|id| id.to_string()).unwrap_or_default();
        let name = if status.name.is_empty() { id.chars().take(SHORT_ID_CHARS).collect() } else { status.name.clone() };
        Self { id, name }
    }
}

impl Store {
    /// A failure to read it must not hold a notification back.
    pub(crate) async fn cluster_name(&self) -> ClusterName {
        let json = self.setting(SETTING).await.ok().flatten().unwrap_or_default();
        let (id, name) = serde_json::from_str(&json).unwrap_or_default();
        ClusterName { id, name }
    }

    pub(crate) async fn put_cluster_name(&self, cluster: &ClusterName) -> Result<(), StoreError> {
        self.put_setting(SETTING, serde_json::json!([cluster.id, cluster.name]).to_string()).await
    }
}
