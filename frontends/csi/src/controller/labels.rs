//! The labels in which the controller keeps what the cluster does not record about a volume.

use std::collections::BTreeMap;

use pflex_proto::id_in_place_of_name::by_id;
use pflex_proto::pb::{EntityKind, ListPropertiesRequest, SetLabelsRequest, properties_client::PropertiesClient};
use tonic::Status;

use super::{connection::Cluster, error::to_status};
use crate::cluster::{mdm_read, mdm_write};

/// What a volume was created from: `none`, `volume:N` or `snapshot:N`. Setting it is the last step of a creation.
pub(super) const SOURCE: &str = "csi.source";
/// The limits for a volume's mappings. The cluster keeps limits only while a mapping exists.
pub(super) const IOPS_LIMIT: &str = "csi.iops-limit";
pub(super) const BANDWIDTH_LIMIT: &str = "csi.bandwidth-limit";
/// Present while servers may still accept IO for a removed mapping; see [`super::fence`].
pub(super) const FENCE: &str = "csi.fence";

pub(super) type Labels = BTreeMap<String, String>;

impl Cluster {
    pub(super) async fn labels(&self, volume: u64) -> Result<Labels, Status> {
        let request = ListPropertiesRequest { stale: false, kind: EntityKind::Volume.into(), name: by_id(volume) };
        let reply = mdm_read!(self.mdm, PropertiesClient.list(request)).map_err(to_status)?;
        Ok(reply.rows.into_iter().flat_map(|row| row.labels).collect())
    }

    /// Sets all of these labels or none. An empty value removes its label.
    pub(super) async fn set_labels(&self, volume: u64, labels: Labels) -> Result<(), Status> {
        if labels.is_empty() {
            return Ok(());
        }
        let (kind, labels) = (EntityKind::Volume.into(), labels.into_iter().collect());
        let request = SetLabelsRequest { request: None, kind, name: by_id(volume), labels };
        mdm_write!(self.mdm, PropertiesClient.set_labels(request)).map(drop).map_err(to_status)
    }
}
