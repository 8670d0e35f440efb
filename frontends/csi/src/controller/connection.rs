//! The controller's connection to the cluster. It is recreated when the credentials in the Secret change.

use pflex_admin::{Admin, mdm_read};
use pflex_common::tls_pem_files::CA_CERTIFICATE;
use pflex_proto::{grpc_error_status::Reason, ids::ClusterId, pb::IdentifyRequest};
use tokio::sync::Mutex;
use tonic::Status;
use uuid::Uuid;

use super::error::to_status;
use crate::cluster::ClusterOptions;

/// The cluster that one call works on. MDMs of any other cluster refuse its requests.
#[derive(Clone)]
pub(super) struct Cluster {
    pub(super) mdm: Admin,
    pub(super) id: Uuid,
}

/// The content of the API key file and of the CA file.
type Credentials = [Option<Vec<u8>>; 2];

/// Keeps one MDM client for as long as the credentials stay the same.
pub(super) struct Connector {
    options: ClusterOptions,
    current: Mutex<Option<(Credentials, Admin)>>,
}

impl Connector {
    pub(super) fn new(options: ClusterOptions) -> Self {
        Self { options, current: Mutex::default() }
    }

    /// Fails with UNAVAILABLE while the credentials are missing or no MDM answers.
    pub(super) async fn connect(&self) -> Result<Cluster, Status> {
        let mdm = self.client().await?;
        let identity = mdm_read!(mdm, Cluster.identify(IdentifyRequest {}));
        if identity.as_ref().is_err_and(|error| error.reason() == Some(Reason::WrongCluster)) {
            // The cluster was reinstalled. The next call connects to the new one.
            *self.current.lock().await = None;
        }
        let id = ClusterId::from_slice(&identity.map_err(to_status)?.cluster_id)
            .map_err(|error| Status::internal(format!("the MDM sent an invalid cluster id: {error}")))?;
        mdm.mdm.set_cluster(id);
        Ok(Cluster { mdm, id: id.0 })
    }

    async fn client(&self) -> Result<Admin, Status> {
        let files = [self.options.key_file.clone(), self.options.tls.as_ref().map(|dir| dir.join(CA_CERTIFICATE))];
        let credentials = files.map(|file| std::fs::read(file?).ok());
        let mut current = self.current.lock().await;
        if let Some((_, mdm)) = current.as_ref().filter(|(used, _)| *used == credentials) {
            return Ok(mdm.clone());
        }
        let mdm = self.options.client("CSI controller").await.map_err(|why| {
            Status::unavailable(format!(
                "the driver has no usable credentials for the pflex cluster: {why}; its Secret is filled in shortly \
                 after the installation, so if this persists, check the Secret and the operator's log"
            ))
        })?;
        *current = Some((credentials, mdm.clone()));
        Ok(mdm)
    }
}
