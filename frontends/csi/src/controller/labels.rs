//! A volume's attributes, and the labels that name its Kubernetes object.

use std::collections::BTreeMap;

use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{Attributes, EntityKind, SetLabelsRequest},
};
use tonic::Status;

use super::{connection::Cluster, error::to_status};

pub(super) type Labels = BTreeMap<String, String>;

impl Cluster {
    pub(super) async fn attributes(&self, volume: u64) -> Result<Attributes, Status> {
        self.mdm.attributes(EntityKind::Volume, volume).await.map_err(to_status)
    }

    pub(super) async fn set_attributes(&self, volume: u64, change: Attributes) -> Result<(), Status> {
        self.mdm.set_attributes(EntityKind::Volume, volume, change).await.map_err(to_status)
    }

    /// Sets all of these labels or none. An empty value removes its label.
    pub(super) async fn set_labels(&self, volume: u64, labels: Labels) -> Result<(), Status> {
        if labels.is_empty() {
            return Ok(());
        }
        let kind = EntityKind::Volume.into();
        let labels = labels.into_iter().collect();
        let request = SetLabelsRequest { request: None, kind, name: by_id(volume), labels };
        self.mdm.set_labels(request).await.map(drop).map_err(to_status)
    }
}
