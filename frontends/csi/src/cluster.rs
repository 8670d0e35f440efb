//! The connection to the MDMs, for the controller and the operator.

use std::{path::PathBuf, time::Duration};

use pflex_common::mdm::{CallTimeouts, MdmClient};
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
    pub(crate) async fn client(&self, caller: &str) -> Result<MdmClient, String> {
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
        Ok(client)
    }
}

/// Long enough for an election, and short enough that Kubernetes shows the cause before its own timeout.
pub(crate) const TIMEOUTS: CallTimeouts = CallTimeouts::within(Duration::from_secs(10));

/// Sends a read-only RPC to the leader: `mdm_read!(mdm, AdminClient.list_pools(request))`.
macro_rules! mdm_read {
    ($mdm:expr, $client:ident . $method:ident ($request:expr)) => {{
        let request = $request;
        $mdm.read($crate::cluster::TIMEOUTS, |connection| {
            let request = Clone::clone(&request);
            async move { $client::new(connection).$method(request).await }
        })
        .await
    }};
}

/// Sends a mutating RPC with a request id, so that it takes effect at most once despite retries:
/// `mdm_write!(mdm, AdminClient.create_volume(request))`.
macro_rules! mdm_write {
    ($mdm:expr, $client:ident . $method:ident ($request:expr)) => {
        $crate::cluster::mdm_write!($mdm, $client.$method($request), $crate::cluster::TIMEOUTS)
    };
    ($mdm:expr, $client:ident . $method:ident ($request:expr), $timeouts:expr) => {{
        let request = $request;
        $mdm.write($timeouts, |connection, id| {
            let mut request = Clone::clone(&request);
            request.request = Some(id);
            async move { $client::new(connection).$method(request).await }
        })
        .await
    }};
}

/// Returns all rows of a paged list of the `Lists` service: `mdm_list!(mdm, sds(ListRequest::default()))`.
macro_rules! mdm_list {
    ($mdm:expr, $rows:ident ($request:expr)) => {{
        let request = $request;
        $mdm.read($crate::cluster::TIMEOUTS, |connection| {
            let request = Clone::clone(&request);
            async move {
                let mut lists = pflex_proto::pb::lists_client::ListsClient::new(connection);
                let (mut pages, mut rows) = (lists.$rows(request).await?.into_inner(), Vec::new());
                while let Some(page) = pages.message().await? {
                    rows.extend(page.$rows);
                }
                Ok::<_, tonic::Status>(tonic::Response::new(rows))
            }
        })
        .await
    }};
}

pub(crate) use {mdm_list, mdm_read, mdm_write};
