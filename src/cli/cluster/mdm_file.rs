//! The configuration of an MDM, for the commands that make its store before it ever ran.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use pflex_common::{
    certificate::Part,
    net::{Endpoint, Expected, identity},
};
use pflex_mdm::daemon::{ConfigError, MdmConfig, MdmConfigFile};
use pflex_proto::pb::{ClusterStatusRequest, cluster_client::ClusterClient};

use crate::{
    daemon::{Certificates, Settings},
    error::{Exit, Failure},
};

/// For one MDM to say that it has a leader.
const ASK: Duration = Duration::from_secs(1);

/// What the daemon would run with, and which MDMs its file names.
pub(super) struct MdmFile {
    pub(super) resolved: MdmConfig,
    pub(super) file: MdmConfigFile,
    /// The directory of its certificates; none: it speaks plain text.
    pub(super) tls: Option<PathBuf>,
    others: Vec<Endpoint>,
}

impl MdmFile {
    pub(super) fn load(path: &Path) -> Result<Self, Failure> {
        let settings = Settings::read("mdm", path)?;
        let (file, tls) = (settings.parse::<MdmConfigFile>()?, settings.tls_dir().map(Path::to_owned));
        Self::new(path, file, tls)
    }

    /// A configuration that is yet to be written to `path`, with its certificates in its data directory.
    pub(super) fn unwritten(path: &Path, file: MdmConfigFile) -> Result<Self, Failure> {
        let tls = Certificates::in_data_dir(&file.data_dir).dir().to_owned();
        Self::new(path, file, Some(tls))
    }

    fn new(path: &Path, file: MdmConfigFile, tls: Option<PathBuf>) -> Result<Self, Failure> {
        let others = match &file.join {
            Some(join) => join.mdm.clone(),
            None => file.members.iter().map(|member| member.api.clone()).collect(),
        };
        let refuse = |error: ConfigError| {
            Failure::new(Exit::Usage, format!("configuration {}: {error}", path.display())).cause(error)
        };
        Ok(Self { resolved: MdmConfig::try_from(file.clone()).map_err(refuse)?, file, tls, others })
    }

    /// An MDM of the file that answers and knows of a leader: then the cluster is alive.
    pub(super) async fn who_has_a_leader(&self) -> Option<&Endpoint> {
        // Without the certificates, which may be lost, MDMs that require TLS do not tell.
        drop(self.tls.as_deref().map(identity::trust));
        for mdm in &self.others {
            let mut client = ClusterClient::new(mdm.channel_to(Expected::part(Part::Mdm)));
            let asked = client.status(ClusterStatusRequest { stale: true });
            let answer = tokio::time::timeout(ASK, asked).await;
            if answer.is_ok_and(|answer| answer.is_ok_and(|status| status.into_inner().leader != 0)) {
                return Some(mdm);
            }
        }
        None
    }
}
