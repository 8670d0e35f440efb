//! The caller metadata attached to every MDM request.

use std::{sync::Arc, time::Duration};

use pflex_proto::{
    auth::bearer::AUTHORIZATION,
    grpc_error_status,
    ids::{ClusterGeneration, ClusterId},
    mdm_history_position::HistoryPosition,
};
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
};

use super::plaintext_secret_guard::SecretGuard;
use crate::telemetry::rpc::InstrumentedChannel;

/// An instrumented channel that adds the client's cluster id to every call.
pub type Connection = InterceptedService<InstrumentedChannel<SecretGuard>, CallMetadata>;

/// Adds the metadata that lets an MDM reject a caller of another cluster, or one that has seen a later restore (safety
/// rule S19) or revision (S18) than the MDM has. Also sets the request timeout, so that the MDM does not propose
/// expired requests.
#[derive(Clone, Debug)]
pub struct CallMetadata {
    pub(super) cluster: Option<ClusterId>,
    pub(super) generation: ClusterGeneration,
    pub(super) timeout: Option<Duration>,
    /// The newest cluster revision that the caller has seen, by which a rolled-back MDM is detected, and the caller's
    /// name.
    pub(super) history_position: Option<(HistoryPosition, Arc<str>)>,
    /// The caller's credential: a login token or an API key.
    pub(super) token: Option<MetadataValue<Ascii>>,
    /// The MDMs that the caller cannot reach, so that a follower relays the call if one of them leads.
    pub(super) unreachable: Option<MetadataValue<Ascii>>,
}

impl Interceptor for CallMetadata {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(timeout) = self.timeout {
            request.set_timeout(timeout);
        }
        if let Some(cluster) = self.cluster {
            let value = MetadataValue::try_from(cluster.to_string()).expect("a uuid is ASCII");
            request.metadata_mut().insert(grpc_error_status::CLUSTER_ID, value);
        }
        if self.generation != ClusterGeneration(0) {
            request.metadata_mut().insert(grpc_error_status::CLUSTER_GENERATION, self.generation.0.into());
        }
        if let Some(token) = &self.token {
            request.metadata_mut().insert(AUTHORIZATION, token.clone());
        }
        if let Some(unreachable) = &self.unreachable {
            request.metadata_mut().insert(grpc_error_status::UNREACHABLE, unreachable.clone());
        }
        if let Some((position, name)) = &self.history_position {
            let value = MetadataValue::try_from(position.to_string()).expect("numbers and dots are ASCII");
            request.metadata_mut().insert(grpc_error_status::HISTORY_POSITION, value);
            // The caller's name is only diagnostic, so it is omitted if it is not a valid header value.
            if let Ok(name) = MetadataValue::try_from(&**name) {
                request.metadata_mut().insert(grpc_error_status::CALLER, name);
            }
        }
        Ok(request)
    }
}
