//! Loads an MDM's configuration file for the commands that create or modify its store offline.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use pflex_common::{
    certificate::ProcessRole,
    net::{Dial as _, Endpoint, ExpectedPeer, TlsContext},
};
use pflex_mdm::daemon::{ConfigError, MdmConfig, MdmConfigFile};
use pflex_proto::pb::{ClusterStatusRequest, cluster_client::ClusterClient};

use crate::{
    base::error::{Exit, Failure},
    daemon::{Certificates, Settings},
};

/// Timeout for asking one MDM whether it knows a Raft leader.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// An MDM's configuration, as written and as resolved, and the addresses of the MDMs that it lists.
pub(super) struct MdmFile {
    pub(super) resolved: MdmConfig,
    pub(super) file: MdmConfigFile,
    /// The certificate directory named in the MDM's configuration file; `None` without TLS.
    pub(super) tls: Option<PathBuf>,
    peers: Vec<Endpoint>,
}

impl MdmFile {
    pub(super) fn load(path: &Path) -> Result<Self, Failure> {
        let settings = Settings::read("mdm", path)?;
        let file = settings.parse::<MdmConfigFile>()?;
        let tls = settings.tls_dir().map(Path::to_owned);
        Self::new(path, file, tls)
    }

    /// Wraps an MDM configuration that is yet to be written to `path`. Its certificates are in its data directory.
    pub(super) fn from_unsaved(path: &Path, file: MdmConfigFile) -> Result<Self, Failure> {
        let tls = Certificates::in_data_dir(&file.data_dir).dir().to_owned();
        Self::new(path, file, Some(tls))
    }

    fn new(path: &Path, file: MdmConfigFile, tls: Option<PathBuf>) -> Result<Self, Failure> {
        let peers = match &file.join {
            Some(join) => join.mdm.clone(),
            None => file.members.iter().map(|member| member.api.clone()).collect(),
        };
        let refuse = |error: ConfigError| {
            Failure::new(Exit::Usage, format!("configuration {}: {error}", path.display())).cause(error)
        };
        Ok(Self { resolved: MdmConfig::try_from(file.clone()).map_err(refuse)?, file, tls, peers })
    }

    /// Returns an MDM from the configuration that knows a Raft leader, which proves that the cluster is running.
    pub(super) async fn find_member_with_leader(&self) -> Option<&Endpoint> {
        let tls = TlsContext::plaintext();
        // Best effort: the certificates may be lost, and then MDMs that require TLS do not answer.
        drop(self.tls.as_deref().map(|dir| tls.trust_ca(dir)));
        for mdm in &self.peers {
            let mut client = ClusterClient::new(mdm.channel_to(ExpectedPeer::role(ProcessRole::Mdm), &tls));
            let call = client.status(ClusterStatusRequest { stale: true });
            let answer = tokio::time::timeout(STATUS_TIMEOUT, call).await;
            if answer.is_ok_and(|answer| answer.is_ok_and(|status| status.into_inner().leader != 0)) {
                return Some(mdm);
            }
        }
        None
    }
}
