//! The command line's MDM client: authentication, timeouts, and errors as [`Failure`]s.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use pflex_common::{
    mdm::{CallTimeouts, Connection, MdmClient, MdmError, RequestId},
    net::{Endpoint, TlsContext},
};
use pflex_proto::{
    auth::bearer::Bearer,
    dry_run_path_prefix,
    grpc_error_status::{self, Reason},
};
use tokio::sync::Mutex;
use tonic::{Code, Response, Status, transport::Uri};

use crate::{
    error::{Exit, Failure},
    mdm_address_cache::{self, Members},
    saved_logins,
    trace_context::Trace,
    units::format_duration,
};

/// Default command timeout: longer than a Raft election plus one lost attempt, yet tolerable interactively.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for each MDM in a read that any MDM may answer, so that a dead one does not delay trying the next.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Timeout of one attempt of a dry run, in which the leader copies its state and may wait for storage servers.
const DRY_RUN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum response size: the limit of gRPC's length field. Lists are not paginated and are bounded by the cluster's
/// limits (half a million volumes, thousands of pools with thousands of PGs each); the default of 4 MiB holds only
/// 55,000 volumes.
pub(crate) const MAX_RESPONSE_BYTES: usize = u32::MAX as usize;

/// Maximum characters in a caller's `user@host` name.
const MAX_CALLER_CHARS: usize = 128;

/// The consistency level of a command's read from the MDMs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Freshness {
    /// The MDM leader answers, with the latest committed state.
    Linearizable,
    /// Any MDM answers, even without a leader; the result may be out of date.
    Stale,
}

impl Freshness {
    pub(crate) fn is_stale(self) -> bool {
        self == Self::Stale
    }
}

/// Returns `user@host`, which names the caller in the audit log when there is no login.
fn caller() -> String {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let user = variable("USER").or_else(|| variable("LOGNAME")).unwrap_or_else(|| "somebody".to_owned());
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = format!("{user}@{}", host.trim());
    name.chars().filter(|c| !c.is_control()).take(MAX_CALLER_CHARS).collect()
}

/// The MDM connection, timeout and credentials that every subcommand uses.
#[derive(Clone, Debug)]
pub(crate) struct Session {
    mdm: MdmClient,
    timeout: Duration,
    trace: Trace,
    login: Arc<Mutex<Login>>,
    is_dry_run: bool,
}

/// The cached result of looking up the user's saved login, which authenticates MDM calls.
#[derive(Debug, Default)]
struct Login {
    token: Option<Bearer>,
    /// When to look up the login again: a token renewal that waited for an absent MDM leader is not repeated at once.
    next_lookup: Option<Instant>,
}

impl Session {
    pub(crate) fn new(members: Vec<Endpoint>, timeout: Duration, trace: Trace, tls: &TlsContext) -> Self {
        Self { mdm: MdmClient::new(caller(), members, tls), timeout, trace, login: Arc::default(), is_dry_run: false }
    }

    /// Creates a client for the MDMs in `members`. If their cluster id is known, MDMs of other clusters reject it.
    pub(crate) fn for_members(members: Members, timeout: Duration, trace: Trace, tls: &TlsContext) -> Self {
        let session = Self::new(members.mdm, timeout, trace, tls);
        if let Some(cluster) = members.cluster {
            session.mdm.set_cluster(cluster);
        }
        session
    }

    pub(crate) fn tls(&self) -> &TlsContext {
        self.mdm.tls()
    }

    /// Returns the trace context that `mdm_read!` and `mdm_write!` attach to every call.
    pub(crate) const fn trace(&self) -> Trace {
        self.trace
    }

    pub(crate) const fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns a copy of this MDM client with another timeout.
    #[must_use]
    pub(crate) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns an MDM client whose requests the leader checks but does not execute. Their replies are empty.
    #[must_use]
    pub(crate) fn dry_run(&self) -> Self {
        Self { is_dry_run: true, ..self.clone() }
    }

    /// Returns the URI prefix of every gRPC method.
    pub(crate) fn origin(&self) -> Uri {
        Uri::from_static(if self.is_dry_run { dry_run_path_prefix::PREFIX } else { "/" })
    }

    /// Attaches the user's API key or login token for this cluster, if any.
    ///
    /// Runs before every call: an import or a `--watch` outlives its access token, and any other command may replace
    /// that.
    async fn log_in(&self) -> Result<(), Failure> {
        let mut login = self.login.lock().await;
        let started = Instant::now();
        if login.next_lookup.is_some_and(|next| started < next) {
            return Ok(());
        }
        let token = saved_logins::token(&self.mdm, self.call_timeouts()).await?;
        if token.is_some() && token != login.token {
            self.mdm.set_token(token.as_ref()).await;
        }
        *login = Login { token, next_lookup: Some(Instant::now() + started.elapsed()) };
        Ok(())
    }

    /// Returns the underlying MDM client, for logging in and out.
    pub(crate) const fn mdm(&self) -> &MdmClient {
        &self.mdm
    }

    /// Sends a read-only call to the MDMs. `what` names it in an error: "list volumes".
    pub(crate) async fn read<T, F, Fut>(&self, what: &str, freshness: Freshness, call: F) -> Result<T, Failure>
    where
        T: Send,
        F: Fn(Connection) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
    {
        self.log_in().await?;
        match freshness {
            Freshness::Linearizable => {
                self.mdm.read(self.call_timeouts(), call).await.map_err(|error| self.failure(what, "", error))
            }
            Freshness::Stale => self.read_any(what, call).await,
        }
    }

    /// Sends a mutating call to the MDM leader, which executes it exactly once even if it is retried.
    pub(crate) async fn write<T, F, Fut>(&self, what: &str, call: F) -> Result<T, Failure>
    where
        T: Send,
        F: Fn(Connection, RequestId) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
    {
        self.log_in().await?;
        let outcome = match self.is_dry_run {
            true => self.mdm.read(self.call_timeouts(), |connection| call(connection, RequestId::default())).await,
            false => self.mdm.write(self.call_timeouts(), call).await,
        };
        outcome.map_err(|error| self.failure(what, "; nothing was changed", error))
    }

    async fn read_any<T, F, Fut>(&self, what: &str, call: F) -> Result<T, Failure>
    where
        F: Fn(Connection) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let mut last = Status::unavailable("no MDM answered");
        let members = self.mdm.members().len();
        let mut timed_out = false;
        // Try each MDM briefly, then each again with more time, which a long list may need.
        for one in [MEMBER_TIMEOUT, self.timeout / u32::try_from(members.max(1)).unwrap_or(u32::MAX)] {
            for _ in 0..members {
                let (endpoint, connection) = self.mdm.any_member();
                match tokio::time::timeout(one.min(self.timeout), call(connection)).await {
                    Ok(Ok(answer)) => return Ok(answer.into_inner()),
                    Ok(Err(error)) => last = error,
                    Err(_) => {
                        timed_out = true;
                        last = Status::unavailable(format!("{endpoint} did not answer"));
                    }
                }
            }
            if !timed_out {
                break;
            }
        }
        match self.tls().certificate_problem(&self.mdm.members()).filter(|_| grpc_error_status::reason(&last).is_none())
        {
            Some(problem) => Err(Failure::new(Exit::Unreachable, format!("{what}: {problem}")).cause(last)),
            None => Err(Failure::status(what, last)),
        }
    }

    pub(crate) const fn call_timeouts(&self) -> CallTimeouts {
        let usual = CallTimeouts::within(self.timeout);
        if self.is_dry_run { CallTimeouts { attempt: DRY_RUN_ATTEMPT_TIMEOUT, ..usual } } else { usual }
    }

    /// Converts an MDM error. `assurance` is appended when the request was certainly not executed.
    fn failure(&self, what: &str, assurance: &str, error: MdmError) -> Failure {
        if error.certificate_problem().is_some() {
            return Failure::new(Exit::Unreachable, format!("{what}: {error}{assurance}")).cause(error);
        }
        let waited = format_duration(self.timeout);
        match error {
            MdmError::Refused(status) if self.is_dry_run && status.code() == Code::Unimplemented => {
                let why = match status.message() {
                    "" => "the MDM leader runs an older release, which has no dry runs",
                    why => why,
                };
                Failure::new(Exit::Failed, format!("{what}: {why}")).cause(*status)
            }
            MdmError::Refused(status) => {
                if grpc_error_status::reason(&status) == Some(Reason::WrongCluster) {
                    // An MDM address now belongs to another cluster: drop the cached addresses, so that the next
                    // command uses only those in the context file.
                    mdm_address_cache::forget(&self.mdm.members());
                }
                Failure::status(what, *status)
            }
            MdmError::NoLeader { ref members, .. } => Failure::new(
                Exit::Unreachable,
                format!("{what}: no MDM leader among {members} within {waited}{assurance}"),
            )
            .remedy("start a majority of the MDMs; `pflex cluster status --stale` shows their last known state")
            .cause(error),
            MdmError::Unknown { ref last, .. } => {
                // Distinguish a timeout from an MDM that answered "no quorum".
                let timed_out = matches!(last.code(), Code::DeadlineExceeded | Code::Cancelled);
                let exit = if timed_out { Exit::TimedOut } else { Exit::Unreachable };
                Failure::new(
                    exit,
                    format!("{what}: no answer within {waited}; the change may or may not have been applied"),
                )
                .remedy("check with the matching `list` command before you retry")
                .cause(error)
            }
        }
    }
}

/// Sends a read-only RPC: `mdm_read!(session, "list volumes", freshness, AdminClient.list_volumes(request))`.
macro_rules! mdm_read {
    ($session:expr, $what:expr, $freshness:expr, $client:ident . $method:ident ($request:expr)) => {{
        let request = $request;
        $session
            .read($what, $freshness, |connection| {
                let request = $session.trace().attach(request.clone());
                let client = $client::with_origin(connection, $session.origin());
                async move {
                    client.max_decoding_message_size($crate::mdm_client::MAX_RESPONSE_BYTES).$method(request).await
                }
            })
            .await
    }};
}

/// Sends a mutating RPC and fills in its request id:
/// `mdm_write!(session, "create volume demo", AdminClient.create_volume(request))`.
macro_rules! mdm_write {
    ($session:expr, $what:expr, $client:ident . $method:ident ($request:expr)) => {{
        let request = $request;
        $session
            .write($what, |connection, id| {
                let mut request = request.clone();
                request.request = Some(id);
                let request = $session.trace().attach(request);
                let mut client = $client::with_origin(connection, $session.origin());
                async move { client.$method(request).await }
            })
            .await
    }};
}

pub(crate) use {mdm_read, mdm_write};

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll};

    use pflex_proto::{
        grpc_error_status::{Reason, status},
        pb::{ListRequest, ListVolumesReply, Volume, admin_client::AdminClient},
    };
    use prost::{Message as _, bytes::BufMut as _};
    use tonic::{
        body::Body,
        codec::{EncodeBody, EncodeBuf, Encoder},
        codegen::{BoxFuture, Service, http},
    };

    use super::*;

    fn exit_status(error: MdmError) -> Exit {
        Session::new(vec![], Duration::from_secs(5), Trace::new(1, 1), &TlsContext::plaintext())
            .failure("create volume demo", "", error)
            .exit()
    }

    #[test]
    fn without_a_leader_the_status_is_6_and_without_an_answer_7() {
        let waited = Duration::from_secs(5);
        assert_eq!(exit_status(MdmError::NoLeader { members: "a:1".into(), waited, last: None }), Exit::Unreachable);
        let timed_out = Box::new(Status::deadline_exceeded("a:1 did not answer"));
        assert_eq!(exit_status(MdmError::Unknown { waited, last: timed_out }), Exit::TimedOut);
        let no_quorum = Box::new(status(Reason::NoQuorum, "1 of 3 members answer"));
        assert_eq!(exit_status(MdmError::Unknown { waited, last: no_quorum }), Exit::Unreachable);
        assert_eq!(exit_status(MdmError::Refused(Box::new(status(Reason::InUse, "mapped")))), Exit::Conflict);
    }

    /// A mock MDM that answers every admin request with the maximum number of volumes.
    #[derive(Clone)]
    struct MaxVolumesMdm(&'static [u8]);

    impl tonic::server::NamedService for MaxVolumesMdm {
        const NAME: &'static str = "pflex.v1.Admin";
    }

    impl Service<http::Request<Body>> for MaxVolumesMdm {
        type Response = http::Response<Body>;
        type Error = std::convert::Infallible;
        type Future = BoxFuture<Self::Response, Self::Error>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: http::Request<Body>) -> Self::Future {
            let message = futures::stream::iter([Ok(self.0)]);
            let body = Body::new(EncodeBody::new_server(PreEncodedCodec, message, None, Default::default(), None));
            Box::pin(async {
                Ok(http::Response::builder().header("content-type", "application/grpc").body(body).unwrap())
            })
        }
    }

    /// Sends a message that was encoded beforehand. Encoding this one takes seconds, in which no ping would be
    /// answered.
    struct PreEncodedCodec;

    impl Encoder for PreEncodedCodec {
        type Item = &'static [u8];
        type Error = Status;

        fn encode(&mut self, message: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
            buffer.put_slice(message);
            Ok(())
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn the_largest_volume_list_is_accepted() {
        let volume = |id| Volume { id, name: format!("{id:063}"), size_bytes: 1 << 50, ..Volume::default() };
        let reply = ListVolumesReply { volumes: (0..524_288).map(volume).collect() }.encode_to_vec();
        let listener = pflex_common::net::listen("test", &Endpoint::new("127.0.0.1", 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = tonic::transport::Server::builder().add_service(MaxVolumesMdm(reply.leak()));
        tokio::spawn(server.serve_with_incoming(pflex_common::net::incoming(listener, &TlsContext::plaintext())));
        let timeout = Duration::from_secs(60);
        let session =
            Session::new(vec![Endpoint::new("127.0.0.1", port)], timeout, Trace::new(1, 1), &TlsContext::plaintext());
        let request = ListRequest { stale: true, name: String::new() };
        for freshness in [Freshness::Linearizable, Freshness::Stale] {
            let listed =
                mdm_read!(session, "list volumes", freshness, AdminClient.list_volumes(request.clone())).unwrap();
            assert_eq!(listed.volumes.len(), 524_288);
        }
    }
}
