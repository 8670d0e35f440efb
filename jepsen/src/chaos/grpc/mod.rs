//! A blocking client of the MDMs' public gRPC API.

pub(super) mod messages;

use std::{io, net::SocketAddr, time::Duration};

use prost::Message;
use tokio::{runtime::Runtime, time::timeout};
use tonic::{
    Status,
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint},
};
use tonic_prost::ProstCodec;

use crate::cluster::{Access, Credentials, Process};

/// The bound on the MDMs' process indexes: five voters, and spares for membership changes.
pub(super) const MAX_MDMS: u32 = 7;

/// Returns the MDM with this process index and its address, if the cluster has it now.
pub(super) fn find_mdm(access: &Access, index: u32) -> Option<(Process, SocketAddr)> {
    access.mdms().into_iter().find(|(mdm, _)| mdm.index == index)
}

/// One thread's connection to one MDM at a time.
pub(super) struct MdmClient {
    connection: Option<(SocketAddr, Channel)>,
    credentials: Option<Credentials>,
    /// Has no threads of its own, so sockets are opened in the calling thread's network namespace.
    runtime: Runtime,
}

/// Why a call has no reply message.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum CallError {
    /// The request was not sent, or the MDM promises that it did not and will not execute it.
    #[error("{why}")]
    NotExecuted { why: String, leader: Option<SocketAddr> },
    /// The request may have been executed, or may be later.
    #[error("{0}")]
    Unknown(String),
    /// The MDM's final answer, with its `pflex-reason`.
    #[error("{reason}: {message}")]
    Rejected { reason: String, message: String },
}

impl MdmClient {
    /// Creates a client for the calling thread, and moves that thread to the admin host.
    pub(super) fn new(access: &Access) -> io::Result<Self> {
        access.enter_network()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { connection: None, credentials: access.credentials().cloned(), runtime })
    }

    /// Calls `method`, such as `Admin/ListVolumes`, once. The MDM is not told the timeout, so it may execute the
    /// request arbitrarily late.
    pub(super) fn call<Reply: Message + Default + 'static>(
        &mut self,
        mdm: SocketAddr,
        method: &str,
        request: impl Message + 'static,
        limit: Duration,
    ) -> Result<Reply, CallError> {
        let channel = match self.connection.take() {
            Some((address, channel)) if address == mdm => channel,
            Some(_) | None => self.connect(mdm, limit)?,
        };
        let path = PathAndQuery::try_from(format!("/pflex.v1.{method}")).expect("method names are valid paths");
        let mut grpc = Grpc::new(channel.clone());
        let mut request = tonic::Request::new(request);
        if let Some(Credentials { api_key, .. }) = &self.credentials {
            request
                .metadata_mut()
                .insert("authorization", format!("Bearer {api_key}").parse().expect("keys are ASCII"));
        }
        let call = async {
            grpc.ready().await.map_err(|error| CallError::Unknown(error.to_string()))?;
            let reply = grpc.unary(request, path, ProstCodec::default()).await;
            reply.map(tonic::Response::into_inner).map_err(|status| classify(&status))
        };
        let result = self.runtime.block_on(async { timeout(limit, call).await });
        let result = result.unwrap_or_else(|_| Err(CallError::Unknown("no reply in time".to_owned())));
        // After a partition a new connection works at once, whereas the old one waits for TCP's backoff.
        if !matches!(result, Err(CallError::Unknown(_))) {
            self.connection = Some((mdm, channel));
        }
        result
    }

    fn connect(&self, mdm: SocketAddr, limit: Duration) -> Result<Channel, CallError> {
        let at = |scheme| Endpoint::from_shared(format!("{scheme}://{mdm}")).expect("an address is a valid authority");
        let endpoint = match &self.credentials {
            None => at("http"),
            Some(Credentials { ca_pem, .. }) => at("https")
                .tls_config(ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca_pem)))
                .map_err(|error| CallError::NotExecuted { why: error.to_string(), leader: None })?,
        };
        let connected = self.runtime.block_on(async { timeout(limit, endpoint.connect()).await });
        let channel = connected.ok().and_then(Result::ok);
        channel.ok_or_else(|| CallError::NotExecuted { why: "cannot connect".to_owned(), leader: None })
    }
}

/// Interprets an error as the API documents it in `proto/src/grpc_error_status.rs`.
fn classify(status: &Status) -> CallError {
    let metadata = |key: &str| status.metadata().get(key)?.to_str().ok();
    match metadata("pflex-reason") {
        Some(reason @ ("not-leader" | "overloaded" | "deadline-passed" | "removed")) => CallError::NotExecuted {
            why: reason.to_owned(),
            leader: metadata("pflex-leader-address").and_then(|address| address.parse().ok()),
        },
        Some("unknown-outcome" | "no-quorum" | "behind") | None => CallError::Unknown(status.message().to_owned()),
        Some(reason) => CallError::Rejected { reason: reason.to_owned(), message: status.message().to_owned() },
    }
}
