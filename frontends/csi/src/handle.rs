//! The ids by which Kubernetes knows volumes and snapshots.

use std::fmt;

use pflex_proto::id_in_place_of_name::by_id;
use pflex_proto::ids::VolumeId;
use tonic::Status;
use uuid::Uuid;

/// A volume or snapshot, written `CLUSTER-ID:VOLUME-ID`. Unlike a name, it survives a rename. The cluster id keeps a
/// leftover PersistentVolume from using or deleting a volume of a reinstalled cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Handle {
    pub(crate) cluster: Uuid,
    pub(crate) volume: VolumeId,
}

impl Handle {
    /// Parses a request's field. `None` if the id is malformed, which callers treat as an object that does not exist.
    pub(crate) fn parse(field: &str, text: &str) -> Result<Option<Self>, Status> {
        let parts = required(field, text)?.split_once(':');
        Ok(parts.and_then(|(cluster, id)| {
            Some(Self { cluster: cluster.parse().ok()?, volume: VolumeId(id.parse().ok()?) })
        }))
    }

    /// Returns `id:N`, which stands for the volume's name in requests.
    pub(crate) fn reference(self) -> String {
        by_id(self.volume.0)
    }
}

impl fmt::Display for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.cluster, self.volume.0)
    }
}

/// Returns a request's field, or INVALID_ARGUMENT if it is empty.
pub(crate) fn required<'a>(field: &str, text: &'a str) -> Result<&'a str, Status> {
    if text.is_empty() { Err(Status::invalid_argument(format!("the request has no {field}"))) } else { Ok(text) }
}
