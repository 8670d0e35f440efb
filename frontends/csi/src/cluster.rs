//! The connection to the MDMs, for the controller and the operator.

use std::path::PathBuf;

use pflex_admin::Admin;
use pflex_common::mdm::MdmClient;
use pflex_common::net::{Endpoint, TlsContext, tls_context::TlsMode};
use pflex_common::tls_pem_files::SERVER_KEY;
use pflex_proto::auth::bearer::Bearer;

/// How to reach and authenticate to the MDMs.
#[derive(clap::Args, Clone, Debug)]
pub struct ClusterOptions {
    /// The MDMs' API addresses, separated by commas.
    #[arg(long, env = "PFLEX_MDM", value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    pub mdm: Vec<Endpoint>,
    /// A directory with the cluster's `ca-cert.pem`, or an MDM's own `tls` directory.
    #[arg(long, env = "PFLEX_TLS", value_name = "DIR")]
    pub tls: Option<PathBuf>,
    /// A file with an API key.
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}

impl ClusterOptions {
    /// Creates a client from the current content of the files. `caller` appears in the audit log.
    pub(crate) async fn client(&self, caller: &str) -> Result<Admin, String> {
        let mut tls = TlsContext::plaintext();
        if let Some(dir) = &self.tls {
            if self.key_file.is_none() && dir.join(SERVER_KEY).exists() {
                tls.install(dir, TlsMode::Require).map_err(|error| error.to_string())?;
                tls = tls.presenting_certificate();
            } else {
                tls.trust_ca(dir).map_err(|error| error.to_string())?;
            }
        }
        let client = MdmClient::new(caller, self.mdm.clone(), &tls);
        if let Some(file) = &self.key_file {
            let unusable = |why: String| format!("cannot use the API key in {}: {why}", file.display());
            let text = std::fs::read_to_string(file).map_err(|error| unusable(error.to_string()))?;
            let key: Bearer = text.trim().parse().map_err(|_| unusable("it is not an API key".to_owned()))?;
            client.set_token(Some(&key)).await;
        }
        Ok(Admin::new(client))
    }
}
