//! What every call to an MDM says of its caller.

use std::{sync::Arc, time::Duration};

use pflex_proto::{
    bearer::AUTHORIZATION,
    followed::Followed,
    ids::{ClusterGeneration, ClusterId},
    status,
};
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
};

use super::secrets::SecretGuard;
use crate::telemetry::rpc::Calling;

/// A channel that names the client's cluster in every call, and is measured.
pub type Connection = InterceptedService<Calling<SecretGuard>, NameCluster>;

/// Adds the metadata by which a server refuses clients of another cluster, of a newer generation of it (S19), or who have
/// followed it further than the server has ever been (S18), and tells it how long the answer is waited for: what nobody waits
/// for any more is not proposed.
#[derive(Clone, Debug)]
pub struct NameCluster {
    pub(super) cluster: Option<ClusterId>,
    pub(super) generation: ClusterGeneration,
    pub(super) timeout: Option<Duration>,
    /// How far the client has followed the cluster, and its name.
    pub(super) followed: Option<(Followed, Arc<str>)>,
    /// Who calls: a login's token, or a key.
    pub(super) token: Option<MetadataValue<Ascii>>,
}

impl Interceptor for NameCluster {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(timeout) = self.timeout {
            request.set_timeout(timeout);
        }
        if let Some(cluster) = self.cluster {
            let value = MetadataValue::try_from(cluster.to_string()).expect("a uuid is ASCII");
            request.metadata_mut().insert(status::CLUSTER_ID, value);
        }
        if self.generation != ClusterGeneration(0) {
            request.metadata_mut().insert(status::CLUSTER_GENERATION, self.generation.0.into());
        }
        if let Some(token) = &self.token {
            request.metadata_mut().insert(AUTHORIZATION, token.clone());
        }
        if let Some((followed, name)) = &self.followed {
            let value = MetadataValue::try_from(followed.to_string()).expect("numbers and dots are ASCII");
            request.metadata_mut().insert(status::FOLLOWED, value);
            // Only for people; one that is not ASCII is left out.
            if let Ok(name) = MetadataValue::try_from(&**name) {
                request.metadata_mut().insert(status::CALLER, name);
            }
        }
        Ok(request)
    }
}
