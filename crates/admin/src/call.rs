//! Calls to the MDMs.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use pflex_common::{
    mdm::{CallTimeouts, Connection, MdmClient, MdmError, RequestId},
    net::TlsContext,
    telemetry::trace::Context,
};
use pflex_proto::{
    dry_run_path_prefix, grpc_error_status,
    pb::{ClusterStatus, ClusterStatusRequest},
    rpc::{self, Method, Raw},
};
use prost::Message;
use tonic::{
    Request, Response, Status, Streaming,
    client::Grpc,
    codegen::http::{Uri, uri::PathAndQuery},
};
use tonic_prost::ProstCodec;

/// Long enough for an election, and short enough that Kubernetes or a browser shows the cause before its own timeout.
const DEFAULT_DEADLINE: Duration = Duration::from_secs(10);
/// Timeout of one attempt of a dry run, in which the leader copies its state and may wait for storage servers.
pub const DRY_RUN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// The first timeout for each MDM in a stale read, so that a dead one does not delay trying the next.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The limit of gRPC's length field. The cluster's limits bound a list; the default of 4 MiB holds only 55,000 volumes.
const MAX_RESPONSE_BYTES: usize = u32::MAX as usize;

/// A connection to the MDMs, and how to call them. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Admin {
    /// Finds the leader, and holds the credentials.
    pub mdm: MdmClient,
    /// The timeouts of each call.
    pub timeouts: CallTimeouts,
    /// The trace that the calls belong to; by default that of the running task.
    pub trace: Option<Context>,
    /// The leader checks requests but does not execute them. Their replies are empty.
    pub is_dry_run: bool,
    /// Reads go to any MDM, even without a leader. Their requests must allow that too.
    pub is_stale: bool,
}

impl Admin {
    /// Calls the leader, with the default timeouts.
    pub const fn new(mdm: MdmClient) -> Self {
        Self { mdm, timeouts: CallTimeouts::within(DEFAULT_DEADLINE), trace: None, is_dry_run: false, is_stale: false }
    }

    /// Returns a copy with other timeouts.
    #[must_use]
    pub fn with_timeouts(&self, timeouts: CallTimeouts) -> Self {
        Self { timeouts, ..self.clone() }
    }

    /// Returns a copy whose reads go to any MDM.
    #[must_use]
    pub fn stale(&self) -> Self {
        Self { is_stale: true, ..self.clone() }
    }

    /// Returns a copy whose requests the leader only checks.
    pub(crate) fn dry_run(&self) -> Self {
        Self {
            is_dry_run: true,
            ..self.with_timeouts(CallTimeouts { attempt: DRY_RUN_ATTEMPT_TIMEOUT, ..self.timeouts })
        }
    }

    /// Returns the cluster's status. Guards need it in a dry run too, where only changing methods are served.
    pub(crate) async fn status(&self) -> Result<ClusterStatus, MdmError> {
        let reader = Self { is_dry_run: false, ..self.clone() };
        reader.read(rpc::Cluster::status, ClusterStatusRequest { stale: self.is_stale }).await
    }

    /// Returns the TLS context of the connections.
    pub fn tls(&self) -> &TlsContext {
        self.mdm.tls()
    }

    /// See [`mdm_read!`](crate::mdm_read).
    pub async fn read<In: Message, Out: Message + Default>(
        &self,
        method: Method<In, Out>,
        request: In,
    ) -> Result<Out, MdmError> {
        rpc::decode(self.read_encoded(method.path, request.encode_to_vec().into()).await?).map_err(refused)
    }

    /// Serves `write_once!`. Private to the crate, so that no front end can bypass an operation.
    pub(crate) async fn write<In: Message + Clone, Out: Message + Default>(
        &self,
        method: Method<In, Out>,
        request: In,
        id_field: fn(&mut In) -> &mut Option<RequestId>,
    ) -> Result<Out, MdmError> {
        let encode = |id| {
            let mut request = request.clone();
            *id_field(&mut request) = Some(id);
            request.encode_to_vec().into()
        };
        // The change was made, so a reply that does not decode is no refusal.
        rpc::decode(self.write_encoded(method.path, &encode).await?)
            .map_err(|last| MdmError::Unknown { waited: Duration::ZERO, last: last.into() })
    }

    /// Calls a method that replies with a stream. A stream that breaks is not retried.
    pub async fn stream<In: Message + Clone + 'static, Out: Message + Default + 'static>(
        &self,
        method: Method<In, Streaming<Out>>,
        request: In,
    ) -> Result<Streaming<Out>, MdmError> {
        self.retry_read(|connection| self.open(connection, method.path, request.clone())).await
    }

    /// See [`mdm_list!`](crate::mdm_list).
    pub async fn list<In: Message + Clone + 'static, Page: Message + Default + 'static, Row: Send>(
        &self,
        method: Method<In, Streaming<Page>>,
        request: In,
        rows_of: fn(Page) -> Vec<Row>,
    ) -> Result<Vec<Row>, MdmError> {
        self.retry_read(|connection| async {
            let mut pages = self.open(connection, method.path, request.clone()).await?.into_inner();
            let mut rows = Vec::new();
            while let Some(page) = pages.message().await? {
                rows.extend(rows_of(page));
            }
            Ok(Response::new(rows))
        })
        .await
    }

    /// Boxed and not generic, like `write_encoded`, so that it is compiled once and callers' futures stay small.
    fn read_encoded(&self, path: &'static str, message: Bytes) -> BoxFuture<'_, Result<Bytes, MdmError>> {
        Box::pin(self.retry_read(move |connection| self.send(connection, path, message.clone())))
    }

    fn write_encoded<'a>(
        &'a self,
        path: &'static str,
        encode: &'a (dyn Fn(RequestId) -> Bytes + Sync),
    ) -> BoxFuture<'a, Result<Bytes, MdmError>> {
        if self.is_dry_run {
            return self.read_encoded(path, encode(RequestId::default()));
        }
        Box::pin(self.mdm.write(self.timeouts, move |connection, id| self.send(connection, path, encode(id))))
    }

    async fn retry_read<T: Send, Fut>(&self, call: impl Fn(Connection) -> Fut + Sync) -> Result<T, MdmError>
    where
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
    {
        if !self.is_stale {
            return self.mdm.read(self.timeouts, call).await;
        }
        let members = self.mdm.members();
        let deadline = self.timeouts.deadline;
        let mut last = Status::unavailable("no MDM is configured");
        let mut timed_out = false;
        // Try each MDM briefly, then each again with more time, which a long list may need.
        for limit in [MEMBER_TIMEOUT.min(deadline), deadline / members.len().max(1) as u32] {
            for _ in &members {
                let (endpoint, connection) = self.mdm.any_member();
                match tokio::time::timeout(limit, call(connection)).await {
                    Ok(Ok(answer)) => return Ok(answer.into_inner()),
                    Ok(Err(error)) => last = error,
                    Err(_) => (last, timed_out) = (Status::unavailable(format!("{endpoint} did not answer")), true),
                }
            }
            if !timed_out {
                break;
            }
        }
        let problem = self.tls().certificate_problem(&members).filter(|_| grpc_error_status::reason(&last).is_none());
        let Some(problem) = problem else { return Err(refused(last)) };
        last.set_source(Arc::new(problem));
        Err(MdmError::NoLeader { members: self.mdm.member_list(), waited: deadline, last: Some(last.into()) })
    }

    async fn send(
        &self,
        connection: Connection,
        path: &'static str,
        message: Bytes,
    ) -> Result<Response<Bytes>, Status> {
        self.client(connection).await?.unary(self.request(message), PathAndQuery::from_static(path), Raw).await
    }

    async fn open<In: Message + 'static, Out: Message + Default + 'static>(
        &self,
        connection: Connection,
        path: &'static str,
        message: In,
    ) -> Result<Response<Streaming<Out>>, Status> {
        let request = self.request(message);
        let path = PathAndQuery::from_static(path);
        self.client(connection).await?.server_streaming(request, path, ProstCodec::default()).await
    }

    async fn client(&self, connection: Connection) -> Result<Grpc<Connection>, Status> {
        let origin = Uri::from_static(if self.is_dry_run { dry_run_path_prefix::PREFIX } else { "/" });
        let mut client = Grpc::with_origin(connection, origin).max_decoding_message_size(MAX_RESPONSE_BYTES);
        client.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
        Ok(client)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(value) = self.trace.and_then(|trace| trace.to_string().parse().ok()) {
            request.metadata_mut().insert(Context::HEADER, value);
        }
        request
    }
}

fn refused(status: Status) -> MdmError {
    MdmError::Refused(status.into())
}
